/* Sending all other threads of this process into the fault handler, where poison.c suspends them.
 *
 * The signal is SIGSEGV with a value of our own.  The program cannot block it (libc.c).  The shim blocks it
 * while it holds a lock, but unblocks it before it returns to the program.  So no acknowledgement is needed.
 * The kernel may merge the signal with a real fault, which enters the same handler.
 */
#include "worker/worker.h"

#include <dirent.h>
#include <fcntl.h>
#include <linux/membarrier.h>
#include <sys/syscall.h>

static char marker;
THREAD_LOCAL volatile uint32_t suspensions;

SIGNAL_SAFE bool dsm_take_suspension(const siginfo_t *info) {
  if (info->si_code != SI_QUEUE || info->si_value.sival_ptr != &marker) return false;
  suspensions++;
  return true;
}

SIGNAL_SAFE uint32_t dsm_suspension_count(void) { return suspensions; }

SIGNAL_SAFE static uint64_t number_in(const char *name) {
  uint64_t number = 0;
  for (; *name >= '0' && *name <= '9'; name++) number = 10 * number + (uint64_t)(*name - '0');
  return number;
}

SIGNAL_SAFE static bool signal_thread(uint64_t thread) {
  siginfo_t request = {.si_signo = SIGSEGV, .si_code = SI_QUEUE};
  request.si_value.sival_ptr = &marker;
  return syscall(SYS_rt_tgsigqueueinfo, getpid(), thread, SIGSEGV, &request) == 0 || errno == ESRCH;
}

/* Returns the sum of all thread ids, or 0 after a failure.  Sets `has_own` if the calling thread is listed. */
SIGNAL_SAFE static uint64_t signal_listed(int directory, bool *has_own) {
  static _Alignas(struct dirent) char entries[4096]; /* the stack may be small */
  uint64_t sum = 0, own = dsm_thread_id();
  long length;
  lseek(directory, 0, SEEK_SET);
  while ((length = syscall(SYS_getdents64, directory, entries, sizeof entries)) > 0) {
    for (long at = 0; at < length; at += ((const struct dirent *)(entries + at))->d_reclen) {
      uint64_t thread = number_in(entries + at + offsetof(struct dirent, d_name));
      if (thread && thread != own && !signal_thread(thread)) return 0;
      *has_own |= thread == own;
      sum += thread;
    }
  }
  return length ? 0 : sum;
}

/* A running thread notices a signal only when it enters the kernel.  This call returns after all of them have. */
SIGNAL_SAFE static bool interrupt_processors(void) {
  return syscall(SYS_membarrier, MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED, 0, 0) == 0 &&
         syscall(SYS_membarrier, MEMBARRIER_CMD_PRIVATE_EXPEDITED, 0, 0) == 0;
}

SIGNAL_SAFE bool dsm_signal_other_threads(void) {
  int directory = open("/proc/self/task", O_RDONLY | O_DIRECTORY | O_CLOEXEC);
  if (directory < 0) return false;
  bool has_own = false; /* /proc may belong to another PID namespace */
  uint64_t before, sum = 0;
  do { /* a listing can miss a thread if another one starts or ends meanwhile */
    before = sum;
    sum = signal_listed(directory, &has_own);
  } while (sum && sum != before);
  close(directory);
  return sum && has_own && interrupt_processors();
}
