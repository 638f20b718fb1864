/* The functions of libc that the shim replaces in a worker (redirect.c).  They have four purposes:
 *
 *   - Our handlers for SIGSEGV and SIGSYS stay installed when the program installs its own (signal_chain.c).
 *   - No thread blocks these two signals, because the kernel would kill the process at the thread's first fault.
 *   - After a failed access, suspended threads finish their transfers, and new threads cannot read poison (poison.c).
 *   - Vectored and asynchronous I/O works on regions (bounce.c), although the seccomp filter cannot handle it.
 *
 * In every other case, a replacement calls the original.
 */
#include "worker/worker.h"

#include <aio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/syscall.h>

/* ---- signals ---- */

SIGNAL_SAFE static bool is_ours(int number) { return number == SIGSEGV || number == SIGSYS; }

SIGNAL_SAFE static int our_sigaction(int number, const struct sigaction *action, struct sigaction *previous) {
  struct sigaction copy;
  if (action) {
    copy = *action;
    action = &copy;
    if (number != SIGSEGV) dsm_allow_our_signals(&copy.sa_mask); /* a crash handler that crashes must not recurse */
  }
  return is_ours(number) ? dsm_chain_sigaction(number, action, previous) : sigaction(number, action, previous);
}

SIGNAL_SAFE static sighandler_t set_handler(int number, sighandler_t handler, int flags) {
  struct sigaction action = {.sa_handler = handler, .sa_flags = flags}, previous;
  return our_sigaction(number, &action, &previous) == 0 ? previous.sa_handler : SIG_ERR;
}

SIGNAL_SAFE static sighandler_t our_signal(int number, sighandler_t handler) {
  return is_ours(number) ? set_handler(number, handler, SA_RESTART) : signal(number, handler);
}

#ifdef __GLIBC__
/* In code that was compiled as strict ISO C, `signal` means this function. */
SIGNAL_SAFE static sighandler_t our_sysv_signal(int number, sighandler_t handler) {
  return set_handler(number, handler, SA_RESETHAND | SA_NODEFER);
}
#endif

SIGNAL_SAFE static const sigset_t *without_ours(int how, const sigset_t *mask, sigset_t *copy) {
  if (!mask || how == SIG_UNBLOCK) return mask;
  sigemptyset(copy);
  memcpy(copy, mask, DSM_KERNEL_MASK_BYTES);
  dsm_allow_our_signals(copy);
  return copy;
}

SIGNAL_SAFE static int our_pthread_sigmask(int how, const sigset_t *mask, sigset_t *previous) {
  sigset_t copy;
  return pthread_sigmask(how, without_ours(how, mask, &copy), previous);
}

SIGNAL_SAFE static int our_sigprocmask(int how, const sigset_t *mask, sigset_t *previous) {
  sigset_t copy;
  return sigprocmask(how, without_ours(how, mask, &copy), previous);
}

/* ---- other threads during a failed access ---- */

/* A new thread inherits its parent's rights.  If the parent needs the key again, it faults. */
static int our_pthread_create(pthread_t *thread, const pthread_attr_t *attributes, void *(*run)(void *),
                              void *argument) {
  dsm_pkey_revoke();
  return pthread_create(thread, attributes, run, argument);
}

enum transfer { WRITE, SEND, RECEIVE };

SIGNAL_SAFE static bool waits_for_all(int fd, int flags) {
  int type = 0;
  return flags == MSG_WAITALL && !getsockopt(fd, SOL_SOCKET, SO_TYPE, &type, &(socklen_t){sizeof type}) &&
         type == SOCK_STREAM;
}

/* Many callers ignore a short count, as Python does for unbuffered output.  So continue after a suspension. */
SIGNAL_SAFE static ssize_t transfer(enum transfer kind, int fd, char *buffer, size_t bytes, int flags) {
  for (ssize_t done = 0, count;; done += count) {
    uint32_t suspensions = dsm_suspension_count();
    size_t left = bytes - (size_t)done;
    count = kind == WRITE  ? write(fd, buffer + done, left)
            : kind == SEND ? send(fd, buffer + done, left, flags)
                           : recv(fd, buffer + done, left, flags);
    if (count <= 0) return done ? done : count;
    bool was_cut_short = (size_t)count < left && suspensions != dsm_suspension_count();
    if (!was_cut_short || (kind == RECEIVE && !waits_for_all(fd, flags))) return done + count;
  }
}

SIGNAL_SAFE static ssize_t our_write(int fd, const void *buffer, size_t bytes) {
  return transfer(WRITE, fd, (void *)buffer, bytes, 0);
}

SIGNAL_SAFE static ssize_t our_send(int fd, const void *buffer, size_t bytes, int flags) {
  return transfer(SEND, fd, (void *)buffer, bytes, flags);
}

SIGNAL_SAFE static ssize_t our_recv(int fd, void *buffer, size_t bytes, int flags) {
  return transfer(RECEIVE, fd, buffer, bytes, flags);
}

/* ---- vectored system calls ---- */

static ssize_t with_errno(int64_t result) {
  if (result >= 0) return result;
  errno = (int)-result;
  return -1;
}

#define BOUNCE(call, fd, buffers, ...) with_errno(dsm_bounce(call, (uint64_t[6]){fd, (uint64_t)buffers, __VA_ARGS__}))

static ssize_t our_readv(int fd, const struct iovec *buffers, int count) {
  if (!dsm_needs_bounce(buffers, count)) return readv(fd, buffers, count);
  return BOUNCE(SYS_readv, fd, buffers, count);
}

static ssize_t our_writev(int fd, const struct iovec *buffers, int count) {
  if (!dsm_needs_bounce(buffers, count)) return writev(fd, buffers, count);
  return BOUNCE(SYS_writev, fd, buffers, count);
}

static ssize_t our_preadv(int fd, const struct iovec *buffers, int count, off_t offset) {
  if (!dsm_needs_bounce(buffers, count)) return preadv(fd, buffers, count, offset);
  return BOUNCE(SYS_preadv, fd, buffers, count, offset);
}

static ssize_t our_pwritev(int fd, const struct iovec *buffers, int count, off_t offset) {
  if (!dsm_needs_bounce(buffers, count)) return pwritev(fd, buffers, count, offset);
  return BOUNCE(SYS_pwritev, fd, buffers, count, offset);
}

static ssize_t our_preadv2(int fd, const struct iovec *buffers, int count, off_t offset, int flags) {
  if (!dsm_needs_bounce(buffers, count)) return preadv2(fd, buffers, count, offset, flags);
  return BOUNCE(SYS_preadv2, fd, buffers, count, offset, 0, flags);
}

static ssize_t our_pwritev2(int fd, const struct iovec *buffers, int count, off_t offset, int flags) {
  if (!dsm_needs_bounce(buffers, count)) return pwritev2(fd, buffers, count, offset, flags);
  return BOUNCE(SYS_pwritev2, fd, buffers, count, offset, 0, flags);
}

static ssize_t our_recvmsg(int fd, struct msghdr *message, int flags) {
  if (!message || !dsm_needs_bounce(message->msg_iov, message->msg_iovlen)) return recvmsg(fd, message, flags);
  return BOUNCE(SYS_recvmsg, fd, message, flags);
}

static ssize_t our_sendmsg(int fd, const struct msghdr *message, int flags) {
  if (!message || !dsm_needs_bounce(message->msg_iov, message->msg_iovlen)) return sendmsg(fd, message, flags);
  return BOUNCE(SYS_sendmsg, fd, message, flags);
}

/* MPI libraries use these two between the ranks of one host. */
static ssize_t our_process_vm_readv(pid_t pid, const struct iovec *buffers, size_t count, const struct iovec *remote,
                                    size_t remote_count, unsigned long flags) {
  if (!dsm_needs_bounce(buffers, count)) return process_vm_readv(pid, buffers, count, remote, remote_count, flags);
  return BOUNCE(SYS_process_vm_readv, pid, buffers, count, (uint64_t)remote, remote_count, flags);
}

static ssize_t our_process_vm_writev(pid_t pid, const struct iovec *buffers, size_t count, const struct iovec *remote,
                                     size_t remote_count, unsigned long flags) {
  if (!dsm_needs_bounce(buffers, count)) return process_vm_writev(pid, buffers, count, remote, remote_count, flags);
  return BOUNCE(SYS_process_vm_writev, pid, buffers, count, (uint64_t)remote, remote_count, flags);
}

/* ---- POSIX asynchronous I/O ---- */

#ifdef __GLIBC__

/* glibc serves these requests in threads that block all signals, where a trap would kill the process.  So complete a
 * request on a region immediately.  Returns false for any other request. */
static bool complete_now(struct aiocb *request, int operation) {
  struct iovec buffer = {(void *)request->aio_buf, request->aio_nbytes}, first_byte = {buffer.iov_base, 1};
  if ((operation != LIO_READ && operation != LIO_WRITE) || !dsm_needs_bounce(&first_byte, 1)) return false;
  uint64_t arguments[6] = {request->aio_fildes, (uint64_t)&buffer, 1, request->aio_offset};
  int64_t result;
  do {
    result = dsm_bounce(operation == LIO_READ ? SYS_preadv : SYS_pwritev, arguments);
    if (result == -ESPIPE) result = dsm_bounce(operation == LIO_READ ? SYS_readv : SYS_writev, arguments);
  } while (result == -EINTR);
  request->__return_value = result < 0 ? -1 : result;
  request->__error_code = result < 0 ? (int)-result : 0;
  lio_listio(LIO_NOWAIT, (struct aiocb *[]){NULL}, 1, &request->aio_sigevent); /* sends only the notification */
  return true;
}

static int our_aio_read(struct aiocb *request) { return complete_now(request, LIO_READ) ? 0 : aio_read(request); }

static int our_aio_write(struct aiocb *request) { return complete_now(request, LIO_WRITE) ? 0 : aio_write(request); }

static int our_lio_listio(int mode, struct aiocb *const requests[], int count, struct sigevent *event) {
  struct aiocb **rest = calloc(count > 0 ? (size_t)count : 1, sizeof *rest);
  if (!rest) return (int)with_errno(-EAGAIN);
  bool failed = false;
  for (int i = 0; i < count; i++) {
    if (requests[i] && complete_now(requests[i], requests[i]->aio_lio_opcode)) {
      failed |= requests[i]->__error_code != 0;
    } else {
      rest[i] = requests[i];
    }
  }
  int result = lio_listio(mode, rest, count, event);
  free(rest);
  return failed && mode == LIO_WAIT ? (int)with_errno(-EIO) : result;
}

#endif

const struct dsm_redirection dsm_libc_replacements[] = {
    {sigaction, our_sigaction},
    {signal, our_signal},
#ifdef __GLIBC__
    {sysv_signal, our_sysv_signal},
    {aio_read, our_aio_read},
    {aio_write, our_aio_write},
    {lio_listio, our_lio_listio},
#endif
    {pthread_sigmask, our_pthread_sigmask},
    {sigprocmask, our_sigprocmask},
    {pthread_create, our_pthread_create},
    {write, our_write},
    {send, our_send},
    {recv, our_recv},
    {readv, our_readv},
    {writev, our_writev},
    {preadv, our_preadv},
    {pwritev, our_pwritev},
    {preadv2, our_preadv2},
    {pwritev2, our_pwritev2},
    {recvmsg, our_recvmsg},
    {sendmsg, our_sendmsg},
    {process_vm_readv, our_process_vm_readv},
    {process_vm_writev, our_process_vm_writev},
    {NULL, NULL},
};
