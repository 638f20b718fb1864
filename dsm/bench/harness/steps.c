/* A preloaded library that records system calls and large copies, for the table of a fault's steps (steps.py).
 *
 * All processes append to one file, which is this library's path plus ".log".  On one processor, the records of all
 * threads form a single timeline.  Unlike a tracer, the library adds no context switches.
 */
#undef _FORTIFY_SOURCE
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define LARGE_COPY_BYTES 1024

/* As `Activity` in steps.py. */
enum activity { CODE, SWITCH, POLL, RECEIVE, SEND, STORE, PROTECT, OTHER };

/* From `time` on, the thread does `activity`.  What it did before has copied `bytes`. */
struct record {
  int64_t time, thread, activity, bytes;
};

static struct {
  _Atomic int64_t count, room; /* `room` is 0 until the measurement begins */
  struct record records[];
} *timeline;

__attribute__((constructor)) static void open_timeline(void) {
  Dl_info library;
  char path[PATH_MAX];
  if (!dladdr(&timeline, &library)) return;
  snprintf(path, sizeof path, "%s.log", library.dli_fname);
  int fd = open(path, O_RDWR);
  if (fd < 0) return;
  void *map = mmap(NULL, (size_t)lseek(fd, 0, SEEK_END), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_POPULATE, fd, 0);
  if (map != MAP_FAILED) timeline = map;
  close(fd);
}

static void record(enum activity activity, long bytes) {
  static __thread __attribute__((tls_model("initial-exec"))) pid_t thread;
  if (!timeline || !timeline->room) return;
  if (!thread) thread = gettid();
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  int64_t at = timeline->count++, time = now.tv_sec * 1000000000 + now.tv_nsec;
  if (at < timeline->room) timeline->records[at] = (struct record){time, thread, activity, bytes};
}

/* These functions take only integers and pointers, so one signature forwards them all on x86-64 and aarch64. */
#define WRAP(name, activity, copies)                                         \
  long wrap_##name(long, long, long, long, long, long, long) __asm__(#name); \
  long wrap_##name(long a, long b, long c, long d, long e, long f, long g) { \
    static long (*real)(long, ...);                                          \
    if (!real) real = dlsym(RTLD_NEXT, #name);                               \
    record(activity, 0);                                                     \
    long result = real(a, b, c, d, e, f, g);                                 \
    record(CODE, copies && result > 0 ? result : 0);                         \
    return result;                                                           \
  }

WRAP(sched_yield, SWITCH, 0)
WRAP(ppoll, SWITCH, 0)
WRAP(read, SWITCH, 0) /* during a fault, only eventfds are read and written */
WRAP(write, SWITCH, 0)
WRAP(syscall, a == SYS_futex ? SWITCH : OTHER, 0)
WRAP(epoll_wait, (int)d /* the timeout */ ? SWITCH : POLL, 0)
WRAP(recv, RECEIVE, 1)
WRAP(recvmsg, RECEIVE, 1)
WRAP(readv, RECEIVE, 1)
WRAP(send, SEND, 1)
WRAP(sendmsg, SEND, 1)
WRAP(writev, SEND, 1)
WRAP(pwrite, STORE, 1)
WRAP(pwrite64, STORE, 1)
WRAP(pread, STORE, 1)
WRAP(pread64, STORE, 1)
WRAP(mprotect, PROTECT, 0)
WRAP(madvise, PROTECT, 0)
WRAP(pthread_sigmask, OTHER, 0)

void *memcpy(void *to, const void *from, size_t bytes) {
  static void *(*volatile move)(void *, const void *, size_t) = memmove; /* or the compiler would call memcpy */
  move(to, from, bytes);
  if (bytes >= LARGE_COPY_BYTES) record(CODE, (long)bytes);
  return to;
}
