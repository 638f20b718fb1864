/* The functions of libc that the shim replaces in a worker (redirect.c).  They have three purposes:
 *
 *   - Our handlers for SIGSEGV and SIGSYS stay installed when the program installs its own (chain.c).
 *   - No thread blocks these two signals, because the kernel would kill the process at the thread's first fault.
 *   - Vectored system calls work on regions (bounce.c).  The seccomp filter cannot see their buffers.
 *
 * In every other case, a replacement calls the original.
 */
#include "worker.h"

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

const struct dsm_redirection dsm_libc_replacements[] = {
    {sigaction, our_sigaction},
    {signal, our_signal},
#ifdef __GLIBC__
    {sysv_signal, our_sysv_signal},
#endif
    {pthread_sigmask, our_pthread_sigmask},
    {sigprocmask, our_sigprocmask},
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
