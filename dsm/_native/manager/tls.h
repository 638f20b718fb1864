/* The manager's TLS connections.  build_shim.py passes these declarations to cffi. */
#ifndef DSM_TLS_H
#define DSM_TLS_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/uio.h>

#define DSM_TLS_RECORD_BYTES 16384u /* the most plain bytes in a record */

struct dsm_tls;

/* ---- for dsm/system/tls/native.py ---- */

/* Find OpenSSL through a module that is already loaded (NULL: the program), and begin to note its new sessions. */
bool dsm_tls_load(const char *path);
/* Return and forget the newest `SSL` that this thread has created, or NULL. */
void *dsm_tls_take_session(void);
/* Take over the writing of a session whose handshake is complete, and later its reading.  NULL if it is not the session
 * of the socket `fd`, or if there is no memory. */
struct dsm_tls *dsm_tls_new(void *session, int fd, uint64_t records_per_key);
void dsm_tls_free(struct dsm_tls *tls);

/* ---- for links.c ---- */

/* Like sendmsg on a non-blocking socket.  The next call must begin with the bytes that this one did not accept. */
ssize_t dsm_tls_send(struct dsm_tls *tls, const struct iovec *vector, size_t count);
/* Like recvmsg on a non-blocking socket.  The vector must be longer than DSM_TLS_RECORD_BYTES, and about that much of
 * it may stay unused.  EBADMSG: a record was damaged or forged. */
ssize_t dsm_tls_receive(struct dsm_tls *tls, const struct iovec *vector, size_t count);

#endif
