/* System calls whose buffers are in a region.
 *
 * The kernel raises no signal when a system call touches an absent page: the call fails with EFAULT.  Fetching the
 * pages first is not enough, because another node may take them back while the call waits.  So the call is made on a
 * private *bounce buffer*, and the data is copied in user space, where it faults like any other access.  seccomp.c and
 * libc.c intercept the calls and pass them to dsm_bounce, at the end of this file.
 *
 * A long call is split into pieces, in a way that depends on the descriptor (choose_pieces).  A piece that is short or
 * fails ends the call, and the caller gets the bytes moved so far, as it would from the kernel.  If a page cannot be
 * fetched, the call fails with EFAULT; poison is never copied.
 *
 * Every function in this file is async-signal-safe.
 */
#include "worker/worker.h"

#include <fcntl.h>
#include <limits.h>
#include <netinet/in.h>
#include <poll.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>

#define SMALL_BYTES (UINT64_C(128) << 10) /* a call up to this size is never split */
#define PIECE_BYTES (UINT64_C(1) << 20)   /* fits into a processor's cache */
#define WHOLE_BYTES (UINT64_C(64) << 20)  /* the limit for a call that must not be split; larger than any datagram */
#define CALL_BYTES UINT64_C(0x7ffff000)   /* the kernel moves at most this much in one call */
#define SPARES 4

/* ---- the calls ---- */

/* What arguments 1 and 2 are: a buffer and its size, an array of iovec and its length, or a msghdr. */
enum form { BUFFER, VECTOR, MESSAGE };

struct signature {
  long number;
  enum form form;
  bool input;    /* the call writes to the buffers */
  int offset_at; /* the argument with the file offset; 0: none */
  int flags_at;  /* the argument with the MSG_ flags; 0: none */
  bool no_file;  /* argument 0 is not a descriptor */
};

static const struct signature signatures[] = {
    {SYS_read, BUFFER, .input = true},
    {SYS_write, BUFFER, .input = false},
    {SYS_pread64, BUFFER, .input = true, .offset_at = 3},
    {SYS_pwrite64, BUFFER, .input = false, .offset_at = 3},
    {SYS_recvfrom, BUFFER, .input = true, .flags_at = 3},
    {SYS_sendto, BUFFER, .input = false, .flags_at = 3},
    {SYS_readv, VECTOR, .input = true},
    {SYS_writev, VECTOR, .input = false},
    {SYS_preadv, VECTOR, .input = true, .offset_at = 3},
    {SYS_pwritev, VECTOR, .input = false, .offset_at = 3},
    {SYS_preadv2, VECTOR, .input = true, .offset_at = 3},
    {SYS_pwritev2, VECTOR, .input = false, .offset_at = 3},
    {SYS_recvmsg, MESSAGE, .input = true, .flags_at = 2},
    {SYS_sendmsg, MESSAGE, .input = false, .flags_at = 2},
    {SYS_process_vm_readv, VECTOR, .input = true, .no_file = true},
    {SYS_process_vm_writev, VECTOR, .input = false, .no_file = true},
};

/* One call of the program. */
struct transfer {
  const struct signature *signature;
  const uint64_t *arguments;
  int fd, flags;
  struct msghdr message; /* as the program passed it; for the other forms, only the buffers are set */
  uint64_t total, done;

  uint64_t piece; /* the size of a piece */
  bool once;      /* the call ends after its first piece */
  bool stream;    /* a pipe or a stream socket, on which a signal ends a long call */
  bool socket;
};

SIGNAL_SAFE static int64_t invoke(long number, const uint64_t a[6]) {
  long result = syscall(number, a[0], a[1], a[2], a[3], a[4], a[5]);
  return result < 0 ? -errno : result;
}

/* Make the call on the program's own buffers. */
SIGNAL_SAFE static int64_t call_directly(const struct transfer *transfer) {
  uint64_t arguments[6];
  memcpy(arguments, transfer->arguments, sizeof arguments);
  if (transfer->signature->form == BUFFER) arguments[0] = (uint32_t)transfer->fd | (uint64_t)DSM_FILTER_PASS << 32;
  return invoke(transfer->signature->number, arguments);
}

SIGNAL_SAFE static bool has_offset(const struct transfer *transfer) {
  int at = transfer->signature->offset_at;
  return at && (int64_t)transfer->arguments[at] != -1; /* for preadv2, -1 means the file's own position */
}

/* Make the call for the next piece. */
SIGNAL_SAFE static int64_t call_piece(struct transfer *transfer, struct iovec piece) {
  const struct signature *signature = transfer->signature;
  uint64_t arguments[6];
  if (transfer->done && transfer->socket && !signature->input) {
    /* The address and the ancillary data went with the first piece.  A call that has sent data raises no SIGPIPE. */
    int flags = (transfer->flags & ~MSG_FASTOPEN) | MSG_NOSIGNAL;
    return invoke(SYS_sendto, (uint64_t[6]){transfer->fd, (uint64_t)piece.iov_base, piece.iov_len, flags});
  }
  memcpy(arguments, transfer->arguments, sizeof arguments);
  if (has_offset(transfer)) arguments[signature->offset_at] += transfer->done;
  if (signature->form != MESSAGE) {
    arguments[1] = (uint64_t)(signature->form == BUFFER ? piece.iov_base : &piece);
    arguments[2] = signature->form == BUFFER ? piece.iov_len : 1;
    return invoke(signature->number, arguments);
  }
  struct msghdr message = transfer->message, *original = (struct msghdr *)arguments[1];
  message.msg_iov = &piece;
  message.msg_iovlen = 1;
  arguments[1] = (uint64_t)&message;
  int64_t result = invoke(signature->number, arguments);
  if (signature->input && result >= 0) {
    original->msg_namelen = message.msg_namelen;
    original->msg_controllen = message.msg_controllen;
    original->msg_flags = message.msg_flags;
    if (message.msg_controllen) transfer->once = true; /* another piece would overwrite the ancillary data */
  }
  return result;
}

/* ---- how to split a call ---- */

SIGNAL_SAFE static int socket_option(int fd, int option) {
  int value = -1;
  socklen_t size = sizeof value;
  getsockopt(fd, SOL_SOCKET, option, &value, &size);
  return value;
}

SIGNAL_SAFE static bool appends(const struct transfer *transfer) {
  if (transfer->signature->number == SYS_pwritev2 && transfer->arguments[5] & RWF_APPEND) return true;
  return !transfer->signature->input && fcntl(transfer->fd, F_GETFL) & O_APPEND;
}

SIGNAL_SAFE static void choose_pieces(struct transfer *transfer) {
  transfer->piece = WHOLE_BYTES;
  transfer->once = true;
  struct stat file;
  if (transfer->total <= SMALL_BYTES || transfer->signature->no_file || fstat(transfer->fd, &file) != 0) return;
  if (transfer->flags & (MSG_PEEK | MSG_OOB | MSG_ZEROCOPY)) return;
  transfer->socket = S_ISSOCK(file.st_mode);
  transfer->stream = transfer->socket ? socket_option(transfer->fd, SO_TYPE) == SOCK_STREAM : S_ISFIFO(file.st_mode);
  if (transfer->stream) {
    /* A read returns the data that has arrived, and a second piece might block.  A write that does not block may
     * accept very little, so a large piece would be copied in vain. */
    transfer->piece = transfer->signature->input ? PIECE_BYTES : SMALL_BYTES;
    transfer->once = transfer->signature->input && !(transfer->flags & MSG_WAITALL);
  } else if (!transfer->socket) {
    /* Records that several processes append to one file must not mix. */
    transfer->piece = appends(transfer) ? WHOLE_BYTES : PIECE_BYTES;
    transfer->once = false;
  }
}

/* ---- the program's buffers ---- */

SIGNAL_SAFE bool dsm_needs_bounce(const struct iovec *buffers, uint64_t count) {
  if (!load_relaxed(&dsm_worker.bounces) || !buffers || count > IOV_MAX) return false;
  for (uint64_t i = 0; i < count; i++) {
    if (buffers[i].iov_len && dsm_registry_find((uint64_t)buffers[i].iov_base)) return true;
  }
  return false;
}

/* Return whether the bits `mask` have this value in the applied bytes of all pages of a buffer. */
SIGNAL_SAFE static bool pages_are(struct dsm_region *region, struct iovec buffer, uint8_t mask, uint8_t value) {
  uint64_t offset = (uint64_t)buffer.iov_base - region->address;
  uint64_t page = offset >> region->page_shift, last = (offset + buffer.iov_len - 1) >> region->page_shift;
  sigset_t old;
  if (last >= region->pages || !dsm_block_and_enter(region, &old)) return false;
  while (page <= last && (load_relaxed(&region->applied[page]) & mask) == value) page++;
  dsm_leave_and_unblock(region, &old);
  return page > last;
}

SIGNAL_SAFE static bool is_pinned(const struct transfer *transfer) {
  uint8_t pinned = DSM_PINNED | (transfer->signature->input ? DSM_WRITE : DSM_READ);
  for (uint64_t i = 0; i < transfer->message.msg_iovlen; i++) {
    struct iovec buffer = transfer->message.msg_iov[i];
    struct dsm_region *region = buffer.iov_len ? dsm_registry_find((uint64_t)buffer.iov_base) : NULL;
    if (region && !pages_are(region, buffer, pinned | DSM_POISONED, pinned)) return false;
  }
  return true;
}

/* A poisoned page causes no fault in a thread with an error.  So check for poison first, and repeat the copy if a page
 * of the region was poisoned in the meantime. */
SIGNAL_SAFE static bool copy_part(struct iovec part, char *bounce, bool input) {
  struct dsm_region *region = dsm_registry_find((uint64_t)part.iov_base);
  for (;;) {
    uint64_t poisonings = region ? load_ordered(&region->poisonings) : 0;
    if (region && load_ordered(&region->poisoned_pages) && !pages_are(region, part, DSM_POISONED, 0)) return false;
    if (!dsm_try_copy(input ? part.iov_base : bounce, input ? bounce : part.iov_base, part.iov_len)) return false;
    if (!region) return true;
    fence_acquire(); /* finish the copy's loads before validating them */
    if (load_ordered(&region->state) != DSM_OPEN) return false;
    if (load_ordered(&region->poisonings) == poisonings) return true;
  }
}

/* Before the next piece of a stream: return whether the kernel would end the call here, because a signal has arrived or
 * the connection has failed.  The connection's error is left for the next call. */
SIGNAL_SAFE static bool is_interrupted(const struct transfer *transfer, const sigset_t *mask) {
  struct pollfd connection = {.fd = transfer->socket ? transfer->fd : -1};
  struct timespec now = {0, 0};
  if (syscall(SYS_ppoll, &connection, 1, &now, mask, DSM_KERNEL_MASK_BYTES) < 0) return errno == EINTR;
  return (connection.revents & POLLERR) && (connection.revents & POLLHUP);
}

/* Copy a piece to or from the program's buffers.  -EFAULT if a page is unavailable.  -EINTR if the piece was copied,
 * but no further call may be made.  Signals stay pending during the copy, so that is_interrupted can see them. */
SIGNAL_SAFE static int copy_piece(const struct transfer *transfer, char *bounce, uint64_t bytes) {
  sigset_t all, old;
  sigfillset(&all);
  dsm_allow_our_signals(&all);
  pthread_sigmask(SIG_SETMASK, &all, &old);
  bool input = transfer->signature->input;
  int result = 0;
  uint64_t skip = transfer->done;
  for (const struct iovec *buffer = transfer->message.msg_iov; bytes && result == 0; buffer++) {
    uint64_t skipped = dsm_min(skip, buffer->iov_len);
    struct iovec part = {(char *)buffer->iov_base + skipped, dsm_min(buffer->iov_len - skipped, bytes)};
    if (part.iov_len && !copy_part(part, bounce, input)) result = -EFAULT;
    skip -= skipped;
    bounce += part.iov_len;
    bytes -= part.iov_len;
  }
  if (result == 0 && transfer->stream && !transfer->once && is_interrupted(transfer, &old)) result = -EINTR;
  dsm_restore_signals(&old);
  return result;
}

/* ---- bounce buffers ---- */

static void *_Atomic spares[SPARES]; /* of PIECE_BYTES; fresh memory would cost a fault for each page */

SIGNAL_SAFE static void *take_bounce(uint64_t bytes) {
  for (uint32_t i = 0; i < SPARES && bytes == PIECE_BYTES; i++) {
    void *spare = atomic_exchange(&spares[i], NULL);
    if (spare) return spare;
  }
  return mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
}

SIGNAL_SAFE static void return_bounce(void *bounce, uint64_t bytes, bool reuse) {
  for (uint32_t i = 0; i < SPARES && bytes == PIECE_BYTES && reuse && bounce; i++) {
    bounce = atomic_exchange(&spares[i], bounce);
  }
  if (bounce) munmap(bounce, bytes);
}

/* ---- the transfer ---- */

/* Returns the number of bytes moved, or a negative errno. */
SIGNAL_SAFE static int64_t move_piece(struct transfer *transfer, struct iovec piece) {
  if (!transfer->signature->input) {
    int copied = copy_piece(transfer, piece.iov_base, piece.iov_len);
    if (copied == -EINTR && !transfer->done) { /* unlike EINTR, a short count is valid with SA_RESTART too */
      piece.iov_len = PIPE_BUF;
      copied = 0;
    }
    return copied < 0 ? copied : call_piece(transfer, piece);
  }
  int64_t count = call_piece(transfer, piece); /* with MSG_TRUNC, it can exceed the size of the piece */
  int copied = count > 0 ? copy_piece(transfer, piece.iov_base, dsm_min((uint64_t)count, piece.iov_len)) : 0;
  if (copied == -EINTR) transfer->once = true;
  if (copied != -EFAULT) return count;
  /* Fail the whole call: a short count would look like the end of the file, or hide that a stream has lost data. */
  if (!has_offset(transfer) && !transfer->signature->no_file) {
    lseek(transfer->fd, -(off_t)transfer->done - count, SEEK_CUR);
  }
  transfer->done = 0;
  return -EFAULT;
}

SIGNAL_SAFE static int64_t move_pieces(struct transfer *transfer) {
  uint64_t room = dsm_max(dsm_min(transfer->piece, transfer->total), PIECE_BYTES);
  struct iovec piece = {.iov_base = take_bounce(room)};
  int64_t count = -ENOMEM;
  if (piece.iov_base != MAP_FAILED) {
    do {
      piece.iov_len = dsm_min(transfer->piece, transfer->total - transfer->done);
      count = move_piece(transfer, piece);
      if (count > 0) transfer->done += (uint64_t)count;
    } while (count == (int64_t)piece.iov_len && transfer->done < transfer->total && !transfer->once);
    /* With MSG_ZEROCOPY, the kernel reads the memory after the call has returned. */
    return_bounce(piece.iov_base, room, !(transfer->flags & MSG_ZEROCOPY));
  }
  return transfer->done ? (int64_t)transfer->done : count;
}

SIGNAL_SAFE static int64_t carry_out(struct transfer *transfer) {
  if (!dsm_needs_bounce(transfer->message.msg_iov, transfer->message.msg_iovlen)) return call_directly(transfer);
  for (uint64_t i = 0; i < transfer->message.msg_iovlen; i++) {
    uint64_t bytes = transfer->message.msg_iov[i].iov_len;
    if (bytes > SSIZE_MAX) return call_directly(transfer); /* the kernel refuses it */
    transfer->total = dsm_min(transfer->total + bytes, CALL_BYTES);
  }
  bool truncates = transfer->signature->input && transfer->flags & MSG_TRUNC;
  if (truncates && socket_option(transfer->fd, SO_PROTOCOL) == IPPROTO_TCP) {
    return call_directly(transfer); /* TCP discards the data and leaves the buffers alone */
  }
  choose_pieces(transfer);
  /* Pinned pages need no copy.  But the pin may belong to another thread and end during the call.  A file or a stream
   * then continues in pieces.  A datagram would be lost, so it is always copied. */
  if ((transfer->stream || !transfer->once) && is_pinned(transfer)) {
    int64_t count = call_directly(transfer);
    bool incomplete = count == -EFAULT || (count > 0 && (uint64_t)count < transfer->total && !transfer->once);
    if (!incomplete || is_pinned(transfer)) return count;
    if (count > 0) transfer->done = (uint64_t)count;
  }
  return move_pieces(transfer);
}

SIGNAL_SAFE int64_t dsm_bounce(long number, const uint64_t arguments[6]) {
  const struct signature *signature = signatures;
  while (signature->number != number) signature++;
  struct transfer transfer = {.signature = signature, .arguments = arguments, .fd = (int)arguments[0]};
  if (signature->flags_at) transfer.flags = (int)arguments[signature->flags_at];
  struct iovec single = {(void *)arguments[1], arguments[2]};
  if (signature->form == MESSAGE) {
    transfer.message = *(const struct msghdr *)arguments[1];
  } else {
    transfer.message.msg_iov = signature->form == BUFFER ? &single : (struct iovec *)arguments[1];
    transfer.message.msg_iovlen = signature->form == BUFFER ? 1 : arguments[2];
  }
  int saved = errno;
  int64_t result = carry_out(&transfer);
  errno = saved;
  return result;
}
