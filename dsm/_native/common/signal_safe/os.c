/* See os.h. */
#include "common/signal_safe/os.h"

#include <linux/futex.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>

#ifndef MAP_FIXED_NOREPLACE
#define MAP_FIXED_NOREPLACE 0x100000
#endif

#ifndef MADV_POPULATE_READ
#define MADV_POPULATE_READ 22
#define MADV_POPULATE_WRITE 23
#endif

#define SECOND UINT64_C(1000000000)
#define PAUSE_NS 20000 /* a running thread holds a lock for less time */

SIGNAL_SAFE uint64_t dsm_now(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  return (uint64_t)now.tv_sec * SECOND + (uint64_t)now.tv_nsec;
}

SIGNAL_SAFE struct timespec dsm_timespec(uint64_t ns) {
  return (struct timespec){(time_t)(ns / SECOND), (long)(ns % SECOND)};
}

SIGNAL_SAFE uint64_t dsm_thread_id(void) { return (uint64_t)syscall(SYS_gettid); }

SIGNAL_SAFE void dsm_pause(void) {
  int policy = sched_getscheduler(0);
  if (policy != SCHED_FIFO && policy != SCHED_RR) {
    sched_yield();
    return;
  }
  /* A real-time thread yields only to other real-time threads.  To let an ordinary one run, it must sleep. */
  struct timespec pause = {.tv_nsec = PAUSE_NS};
  nanosleep(&pause, NULL);
}

/* A thread that yields to a computing thread loses the processor for a whole time slice.  An answer cannot wake it,
 * because it is not asleep.  So after a slow yield, the thread stops polling for a while.  Each new attempt may cost
 * another slice, so the backoff grows as long as the attempts fail.
 *
 * A yield is also slow when a manager runs Python, which is no reason to stop.  That is rare, so the time in quick
 * yields is a credit that pays for slow ones. */
#define SLOW_YIELD_NS 700000 /* the shortest default time slice; a manager needs less for a request */
#define SHORTEST_BACKOFF_NS (SECOND / 64)
#define LONGEST_BACKOFF_NS SECOND
#define SUCCESS_NS (SECOND / 100) /* an attempt has succeeded with this much credit */
#define SLOW_YIELD_COST 2         /* a slow yield costs this multiple of its duration */

THREAD_LOCAL struct polling {
  uint64_t resume_at;  /* when the last backoff ends */
  uint64_t backoff_ns; /* length of the last backoff */
  uint64_t credit_ns;
} polling;

SIGNAL_SAFE bool dsm_poll_again(uint64_t *now, uint64_t until) {
  uint64_t before = *now;
  if (before >= until || before < polling.resume_at) return false;
  sched_yield();
  uint64_t after = *now = dsm_now();
  if (after - before < SLOW_YIELD_NS) {
    polling.credit_ns += after - before;
    if (polling.credit_ns >= SUCCESS_NS) polling = (struct polling){.credit_ns = SUCCESS_NS};
    return true;
  }
  if (polling.credit_ns >= SLOW_YIELD_COST * (after - before)) {
    polling.credit_ns -= SLOW_YIELD_COST * (after - before);
    return true;
  }
  if (!polling.backoff_ns) {
    polling.backoff_ns = SHORTEST_BACKOFF_NS;
  } else if (polling.backoff_ns < LONGEST_BACKOFF_NS) {
    polling.backoff_ns *= 8;
  }
  polling.credit_ns = 0;
  polling.resume_at = after + polling.backoff_ns;
  return true;
}

SIGNAL_SAFE int dsm_futex_wait(_Atomic uint32_t *word, uint32_t value, uint64_t timeout_ns) {
  struct timespec limit = dsm_timespec(timeout_ns);
  return syscall(SYS_futex, word, FUTEX_WAIT, value, &limit, NULL, 0) == 0 ? 0 : -errno;
}

SIGNAL_SAFE void dsm_futex_wake(_Atomic uint32_t *word) {
  syscall(SYS_futex, word, FUTEX_WAKE, INT32_MAX, NULL, NULL, 0);
}

SIGNAL_SAFE void dsm_notify(int eventfd) {
  uint64_t one = 1;
  if (write(eventfd, &one, sizeof one) < 0) { /* the counter is at its maximum, so the eventfd is readable */
  }
}

SIGNAL_SAFE uint64_t dsm_instruction(const ucontext_t *context) {
#if defined(__x86_64__)
  return (uint64_t)context->uc_mcontext.gregs[REG_RIP];
#else
  return context->uc_mcontext.pc;
#endif
}

SIGNAL_SAFE void dsm_block_signals(sigset_t *old) {
  sigset_t all;
  sigfillset(&all);
  pthread_sigmask(SIG_SETMASK, &all, old);
}

SIGNAL_SAFE void dsm_restore_signals(const sigset_t *old) { pthread_sigmask(SIG_SETMASK, old, NULL); }

SIGNAL_SAFE void dsm_print(const char *message) {
  if (write(STDERR_FILENO, message, strlen(message)) < 0) { /* there is no other place to report this */
  }
}

SIGNAL_SAFE void dsm_die(const char *message) {
  dsm_print(message);
  struct sigaction action = {.sa_handler = SIG_DFL};
  sigaction(SIGBUS, &action, NULL);
  sigset_t mask;
  sigemptyset(&mask);
  sigaddset(&mask, SIGBUS);
  pthread_sigmask(SIG_UNBLOCK, &mask, NULL);
  syscall(SYS_tgkill, getpid(), syscall(SYS_gettid), SIGBUS);
}

SIGNAL_SAFE int dsm_map_at(uint64_t address, uint64_t bytes, int protection, int flags, int fd) {
  void *map = mmap((void *)address, bytes, protection, flags & MAP_FIXED ? flags : flags | MAP_FIXED_NOREPLACE, fd, 0);
  if (map == MAP_FAILED) return -errno;
  if ((uint64_t)map == address) return 0;
  munmap(map, bytes); /* before Linux 4.17, MAP_FIXED_NOREPLACE is only a hint */
  return -EEXIST;
}

SIGNAL_SAFE int dsm_reserve(uint64_t address, uint64_t bytes, bool replace) {
  int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE | (replace ? MAP_FIXED : 0);
  return dsm_map_at(address, bytes, PROT_NONE, flags, -1);
}

SIGNAL_SAFE void dsm_exclude(void *map, uint64_t bytes) {
  madvise(map, bytes, MADV_DONTFORK);
  madvise(map, bytes, MADV_DONTDUMP);
}

/* MADV_POPULATE_READ maps many existing pages per fault.  MADV_POPULATE_WRITE maps one, but also sets its dirty bit. */
SIGNAL_SAFE bool dsm_populate(void *start, uint64_t bytes, bool is_untouched) {
  return madvise(start, bytes, is_untouched ? MADV_POPULATE_WRITE : MADV_POPULATE_READ) == 0;
}

void *dsm_map_file(int fd, uint64_t bytes, bool writable) {
  struct stat file;
  if (fstat(fd, &file) != 0) return NULL;
  if ((uint64_t)file.st_size < bytes) {
    errno = EINVAL;
    return NULL;
  }
  void *map = mmap(NULL, bytes, writable ? PROT_READ | PROT_WRITE : PROT_READ, MAP_SHARED, fd, 0);
  if (map == MAP_FAILED) return NULL;
  dsm_exclude(map, bytes);
  return map;
}
