/* Continues a TLS connection whose handshake Python's `ssl` module has performed (docs/internals/links.md).
 *
 * OpenSSL encrypts and decrypts.  It writes to and reads from a BIO pair, whose other half this file connects to the
 * socket, so one system call moves many records.  To links.c, the connection behaves like a plain socket:
 *
 *   - Bytes count as sent only once the kernel has their records, so an empty queue means no pending output.
 *   - A read takes only as many bytes from the kernel as it can deliver, so no input waits here, unseen by epoll.
 *
 * The functions come from the library that `ssl` has loaded, so building dsm needs no headers of OpenSSL.
 */
#include "manager/tls.h"
#include "common/signal_safe/os.h"

#include <dlfcn.h>
#include <stdlib.h>
#include <sys/socket.h>

#define BATCH_RECORDS 8 /* in one send; the peer decrypts them while this node encrypts the next ones */
/* RFC 8446 allows 256 bytes of overhead in each record.  One more is for a key update. */
#define OUTPUT_BYTES (BATCH_RECORDS * DSM_TLS_RECORD_BYTES + (BATCH_RECORDS + 1) * 256)
#define INPUT_BYTES (256 * 1024)

typedef struct ssl_st SSL;
typedef struct bio_st BIO;
enum { CRYPTO_EX_INDEX_SSL = 0, SSL_READING = 3, SSL_KEY_UPDATE_NOT_REQUESTED = 0 };

/* These are the same in OpenSSL 1.1.1 and 3. */
/* clang-format off */
#define FUNCTIONS(each)                                                                                   \
  each(int, CRYPTO_get_ex_new_index, int, long, void *, void (*)(void *, void *, void *, int, long, void *), \
       void *, void *)                                                                                    \
  each(void, ERR_clear_error, void)                                                                       \
  each(int, BIO_new_bio_pair, BIO **, size_t, BIO **, size_t)                                             \
  each(int, BIO_up_ref, BIO *)                                                                            \
  each(int, BIO_free, BIO *)                                                                              \
  each(int, BIO_nread0, BIO *, char **)                                                                   \
  each(int, BIO_nread, BIO *, char **, int)                                                               \
  each(int, BIO_nwrite0, BIO *, char **)                                                                  \
  each(int, BIO_nwrite, BIO *, char **, int)                                                              \
  each(int, SSL_up_ref, SSL *)                                                                            \
  each(void, SSL_free, SSL *)                                                                             \
  each(int, SSL_get_fd, const SSL *)                                                                      \
  each(void, SSL_set0_rbio, SSL *, BIO *)                                                                 \
  each(void, SSL_set0_wbio, SSL *, BIO *)                                                                 \
  each(int, SSL_read, SSL *, void *, int)                                                                 \
  each(int, SSL_write, SSL *, const void *, int)                                                          \
  each(int, SSL_want, const SSL *)                                                                        \
  each(int, SSL_key_update, SSL *, int)
/* clang-format on */
#define DECLARE(result, name, ...) result (*name)(__VA_ARGS__);
#define FIND(result, name, ...) is_complete &= (*(void **)&openssl.name = dlsym(library, #name)) != NULL;

static struct {
  FUNCTIONS(DECLARE)
} openssl;

struct dsm_tls {
  SSL *session;
  BIO *inner, *outer; /* OpenSSL's half of the pair, and the socket's */
  int fd;
  bool is_reading; /* until then, Python may still read from the socket */
  bool is_broken;  /* OpenSSL has rejected a record */
  size_t sealed;   /* plain bytes whose records have not all been sent */
  uint64_t records, records_per_key;
  uint8_t record[DSM_TLS_RECORD_BYTES];
};

/* ---- finding OpenSSL and its sessions ---- */

THREAD_LOCAL void *newest_session;

static void note_session(void *session, void *data, void *all_data, int index, long number, void *context) {
  (void)data, (void)all_data, (void)index, (void)number, (void)context;
  newest_session = session;
}

bool dsm_tls_load(const char *path) {
  void *library = dlopen(path, RTLD_NOW | RTLD_NOLOAD);
  if (!library) return false;
  bool is_complete = true;
  FUNCTIONS(FIND)
  return is_complete && openssl.CRYPTO_get_ex_new_index(CRYPTO_EX_INDEX_SSL, 0, NULL, note_session, NULL, NULL) >= 0;
}

void *dsm_tls_take_session(void) {
  void *session = newest_session;
  newest_session = NULL;
  return session;
}

struct dsm_tls *dsm_tls_new(void *session, int fd, uint64_t records_per_key) {
  if (!session || openssl.SSL_get_fd(session) != fd) return NULL;
  struct dsm_tls *tls = malloc(sizeof *tls);
  if (!tls) return NULL;
  *tls = (struct dsm_tls){.session = session, .fd = fd, .records_per_key = records_per_key};
  if (!openssl.BIO_new_bio_pair(&tls->inner, OUTPUT_BYTES, &tls->outer, INPUT_BYTES)) {
    openssl.ERR_clear_error();
    free(tls);
    return NULL;
  }
  openssl.SSL_up_ref(session);
  openssl.SSL_set0_wbio(session, tls->inner);
  return tls;
}

void dsm_tls_free(struct dsm_tls *tls) {
  openssl.BIO_free(tls->outer);
  openssl.SSL_free(tls->session);
  free(tls);
}

/* ---- positions in a vector ---- */

struct cursor {
  const struct iovec *part, *end;
  size_t offset;
};

static void advance(struct cursor *at, size_t bytes) {
  for (at->offset += bytes; at->part < at->end && at->offset >= at->part->iov_len; at->part++) {
    at->offset -= at->part->iov_len;
  }
}

/* The rest of the current part, up to `most` bytes. */
static struct iovec piece_at(const struct cursor *at, size_t most) {
  size_t rest = at->part->iov_len - at->offset;
  return (struct iovec){(char *)at->part->iov_base + at->offset, rest < most ? rest : most};
}

/* ---- sending ---- */

/* Each record has a fixed cost, so short parts share one. */
static struct iovec next_record(struct dsm_tls *tls, struct cursor *at) {
  size_t bytes = 0;
  while (at->part < at->end && bytes < sizeof tls->record) {
    struct iovec piece = piece_at(at, sizeof tls->record - bytes);
    advance(at, piece.iov_len);
    if (piece.iov_len == sizeof tls->record) return piece;
    memcpy(tls->record + bytes, piece.iov_base, piece.iov_len);
    bytes += piece.iov_len;
  }
  return (struct iovec){tls->record, bytes};
}

/* Encrypt the next batch into the empty pair. */
static bool seal(struct dsm_tls *tls, struct cursor *at) {
  if (tls->records >= tls->records_per_key) {
    if (!openssl.SSL_key_update(tls->session, SSL_KEY_UPDATE_NOT_REQUESTED)) return false;
    tls->records = 0;
  }
  for (int i = 0; i < BATCH_RECORDS && at->part < at->end; i++) {
    struct iovec record = next_record(tls, at);
    if (openssl.SSL_write(tls->session, record.iov_base, (int)record.iov_len) != (int)record.iov_len) return false;
    tls->sealed += record.iov_len;
    tls->records++;
  }
  return true;
}

/* Returns false with errno if records are left in the pair. */
static bool send_sealed(struct dsm_tls *tls) {
  char *records;
  for (int bytes; (bytes = openssl.BIO_nread0(tls->outer, &records)) > 0;) {
    ssize_t sent = send(tls->fd, records, (size_t)bytes, MSG_NOSIGNAL);
    if (sent < 0) return false;
    openssl.BIO_nread(tls->outer, &records, (int)sent);
  }
  return true;
}

ssize_t dsm_tls_send(struct dsm_tls *tls, const struct iovec *vector, size_t count) {
  struct cursor at = {vector, vector + count, 0};
  advance(&at, tls->sealed);
  ssize_t sent = 0;
  while (tls->sealed || at.part < at.end) {
    if (!tls->sealed && !seal(tls, &at)) {
      openssl.ERR_clear_error();
      errno = EPROTO;
      return -1;
    }
    if (!send_sealed(tls)) return sent ? sent : -1;
    sent += (ssize_t)tls->sealed;
    tls->sealed = 0;
  }
  return sent;
}

/* ---- receiving ---- */

/* Decrypt all complete records of the pair, and return their length. */
static ssize_t open_records(struct dsm_tls *tls, struct cursor at) {
  ssize_t total = 0;
  for (advance(&at, 0); at.part < at.end;) {
    struct iovec piece = piece_at(&at, DSM_TLS_RECORD_BYTES);
    int bytes = openssl.SSL_read(tls->session, piece.iov_base, (int)piece.iov_len);
    if (bytes <= 0) break;
    advance(&at, (size_t)bytes);
    total += bytes;
  }
  if (openssl.SSL_want(tls->session) == SSL_READING) return total;
  openssl.ERR_clear_error();
  tls->is_broken = true;
  shutdown(tls->fd, SHUT_RD); /* epoll then causes the call that reports the error */
  return total;
}

ssize_t dsm_tls_receive(struct dsm_tls *tls, const struct iovec *vector, size_t count) {
  if (tls->is_broken) {
    errno = EBADMSG;
    return -1;
  }
  if (!tls->is_reading) {
    openssl.BIO_up_ref(tls->inner);
    openssl.SSL_set0_rbio(tls->session, tls->inner);
    tls->is_reading = true;
  }
  size_t room = 0;
  for (size_t i = 0; i < count; i++) room += vector[i].iov_len;
  room -= DSM_TLS_RECORD_BYTES; /* for the record that OpenSSL has begun */
  char *records;
  size_t space = (size_t)openssl.BIO_nwrite0(tls->outer, &records);
  ssize_t received = recv(tls->fd, records, room < space ? room : space, 0);
  if (received <= 0) return received;
  openssl.BIO_nwrite(tls->outer, &records, (int)received);
  ssize_t total = open_records(tls, (struct cursor){vector, vector + count, 0});
  errno = EAGAIN;
  return total ? total : -1;
}
