/* Unblocking SIGSEGV and SIGSYS in threads that already exist.
 *
 * The kernel kills a process if a thread causes one of these signals and has blocked that signal.  Many libraries block
 * all signals in their background threads.  libc.c prevents that from now on; this file repairs the older threads.
 *
 * Only a thread itself can change its mask, so it has to run a signal handler.  glibc reserves a signal for making all
 * threads change their user id, and never lets a program block it.  We send that signal with a value of our own.  The
 * handler edits the mask that the kernel restores when it returns.
 */
#include "worker/worker.h"

#include <dirent.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>

#define SIGSETXID 33
#define BIT(signal) (UINT64_C(1) << ((signal) - 1))

/* The argument of rt_sigaction.  libc's sigaction refuses the reserved signal. */
struct kernel_action {
  void (*handler)(int signal, siginfo_t *info, void *context);
  uint64_t flags, restorer, mask;
};

static struct kernel_action glibc_action;

SIGNAL_SAFE void dsm_allow_our_signals(sigset_t *mask) {
  sigdelset(mask, SIGSEGV);
  sigdelset(mask, SIGSYS);
}

SIGNAL_SAFE static void handle_request(int signal, siginfo_t *info, void *context) {
  if (info->si_code == SI_QUEUE && info->si_value.sival_ptr == &glibc_action) {
    dsm_allow_our_signals(&((ucontext_t *)context)->uc_sigmask);
  } else {
    glibc_action.handler(signal, info, context);
  }
}

/* False if libc has no handler for the signal, so it is not glibc. */
static bool install_handler(void) {
  struct kernel_action action;
  if (syscall(SYS_rt_sigaction, SIGSETXID, NULL, &action, DSM_KERNEL_MASK_BYTES) != 0) return false;
  if (action.handler == handle_request) return true;
  if (!(action.flags & SA_SIGINFO)) return false;
  glibc_action = action;
  action.handler = handle_request;
  return syscall(SYS_rt_sigaction, SIGSETXID, &action, NULL, DSM_KERNEL_MASK_BYTES) == 0;
}

static uint64_t blocked_in(int thread) {
  char text[128];
  snprintf(text, sizeof text, "/proc/self/task/%d/status", thread);
  FILE *status = fopen(text, "re");
  if (!status) return 0;
  uint64_t mask = 0;
  while (fgets(text, sizeof text, status) && sscanf(text, "SigBlk: %" SCNx64, &mask) != 1) continue;
  fclose(status);
  return mask;
}

void dsm_unblock_threads(void) {
  sigset_t own;
  pthread_sigmask(SIG_SETMASK, NULL, &own);
  dsm_allow_our_signals(&own);
  dsm_restore_signals(&own);
  DIR *threads = opendir("/proc/self/task");
  if (!threads) return;
  for (struct dirent *entry; (entry = readdir(threads));) {
    int thread = atoi(entry->d_name);
    if (!(blocked_in(thread) & (BIT(SIGSEGV) | BIT(SIGSYS))) || !install_handler()) continue;
    siginfo_t request = {.si_signo = SIGSETXID, .si_code = SI_QUEUE};
    request.si_value.sival_ptr = &glibc_action;
    syscall(SYS_rt_tgsigqueueinfo, getpid(), thread, SIGSETXID, &request);
  }
  closedir(threads);
}
