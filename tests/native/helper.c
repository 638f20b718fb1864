/* Helpers for the tests of the shim: code that must run in many threads without the interpreter's lock, and
 * replacements for functions of libc. */
#define _GNU_SOURCE
#include <aio.h>
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

struct walk {
  volatile uint8_t *start;
  uint64_t count, stride;
  int write;
  uint64_t sum;
};

static void *walk(void *given) {
  struct walk *w = given;
  for (uint64_t i = 0; i < w->count; i++) {
    volatile uint8_t *at = w->start + i * w->stride;
    if (w->write) {
      *at = (uint8_t)(i + 1);
    } else {
      w->sum += *at;
    }
  }
  return NULL;
}

/* Access `count` places from several threads: all threads the same places, or with `apart` each its share. */
uint64_t touch(uint8_t *start, uint64_t count, uint64_t stride, int write, int threads, int apart, uint64_t stack) {
  pthread_t ids[512];
  struct walk walks[512];
  pthread_attr_t attributes;
  pthread_attr_init(&attributes);
  if (stack) pthread_attr_setstacksize(&attributes, stack);
  uint64_t share = apart ? count / (uint64_t)threads : count, sum = 0;
  for (int i = 0; i < threads; i++) {
    walks[i] = (struct walk){start + (apart ? (uint64_t)i * share * stride : 0), share, stride, write, 0};
    if (pthread_create(&ids[i], &attributes, walk, &walks[i]) != 0) abort();
  }
  for (int i = 0; i < threads; i++) {
    pthread_join(ids[i], NULL);
    sum += walks[i].sum;
  }
  return sum;
}

/* Return how many of `count` places contain neither `one` nor `two`. */
uint64_t count_other(const volatile uint8_t *start, uint64_t count, uint64_t stride, int one, int two) {
  uint64_t other = 0;
  for (uint64_t i = 0; i < count; i++) {
    int value = start[i * stride];
    other += value != one && value != two;
  }
  return other;
}

/* Set errno to 77, cause a fault, and return errno. */
int errno_after(volatile uint8_t *at) {
  errno = 77;
  *at = 1;
  return errno;
}

/* Cause a fault with an alternate signal stack of `bytes`. */
void touch_on_alternate_stack(volatile uint8_t *at, size_t bytes) {
  stack_t stack = {.ss_sp = malloc(bytes), .ss_size = bytes}, old;
  sigaltstack(&stack, &old);
  *at = 1;
  sigaltstack(&old, NULL);
  free(stack.ss_sp);
}

/* Increment a word in each of `pages` pages, in random order.  Return how often the previous value was lost. */
uint64_t bounce(_Atomic uint64_t *base, uint64_t pages, uint64_t page_bytes, uint64_t word, uint64_t rounds,
                uint32_t seed, int shared) {
  uint64_t expected[64] = {0}, lost = 0; /* 0 until this call has written to the page */
  for (uint64_t i = 0; i < rounds; i++) {
    seed = seed * 1664525u + 1013904223u;
    uint64_t page = (seed >> 16) % pages;
    _Atomic uint64_t *at = base + page * page_bytes / 8 + word;
    uint64_t value = atomic_load_explicit(at, memory_order_relaxed);
    if (expected[page] && value != expected[page]) lost++;
    atomic_store_explicit(at, value + 1, memory_order_relaxed);
    expected[page] = value + 1;
    if (shared) atomic_fetch_add(base + page * page_bytes / 8, 1);
    if (i % 4 == 0) sched_yield();
  }
  return lost;
}

/* Write through a function pointer in this library's data. */
long write_through_pointer(int fd, void *buffer, int bytes) {
  static ssize_t (*volatile pointer)(int, const struct iovec *, int) = writev;
  return pointer(fd, &(struct iovec){buffer, (size_t)bytes}, 1);
}

/* Write with POSIX asynchronous I/O, which sends SIGUSR1 when it is done. */
long write_asynchronously(int fd, void *buffer, int bytes, int as_list) {
  struct aiocb request = {.aio_fildes = fd, .aio_buf = buffer, .aio_nbytes = bytes, .aio_lio_opcode = LIO_WRITE};
  request.aio_sigevent = (struct sigevent){.sigev_notify = SIGEV_SIGNAL, .sigev_signo = SIGUSR1};
  if (as_list ? lio_listio(LIO_NOWAIT, (struct aiocb *[]){&request}, 1, NULL) : aio_write(&request)) return -1;
  aio_suspend((const struct aiocb *[]){&request}, 1, NULL);
  return aio_return(&request);
}

/* SIGSEGV handlers like those of other libraries. */
static volatile uint64_t *repair;
static uint64_t repair_bytes;
static _Atomic int called;
static _Atomic int blocked; /* bits 0 and 1: SIGUSR1 and SIGSEGV were blocked */

static void repairing(int signal, siginfo_t *info, void *context) {
  (void)signal, (void)info, (void)context;
  sigset_t mask;
  pthread_sigmask(SIG_SETMASK, NULL, &mask);
  blocked = sigismember(&mask, SIGUSR1) | sigismember(&mask, SIGSEGV) << 1;
  called++;
  mprotect((void *)repair, repair_bytes, PROT_READ | PROT_WRITE);
}

/* Install a handler that makes its own page accessible when that page faults.  Return the page. */
uint64_t install_repairing(int flags, int block_usr1) {
  repair_bytes = (uint64_t)sysconf(_SC_PAGESIZE);
  if (!repair) repair = mmap(NULL, repair_bytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  struct sigaction action = {.sa_sigaction = repairing, .sa_flags = SA_SIGINFO | flags};
  if (block_usr1) sigaddset(&action.sa_mask, SIGUSR1);
  sigaction(SIGSEGV, &action, NULL);
  return (uint64_t)repair;
}

int repairs(void) { return called; }
int repair_mask(void) { return blocked; }

static void counting(int signal) {
  (void)signal;
  called++;
}

static void filter_call(uint32_t number, uint32_t action) {
  struct sock_filter code[] = {
      BPF_STMT(BPF_LD | BPF_W | BPF_ABS, 0),
      BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, number, 0, 1),
      BPF_STMT(BPF_RET | BPF_K, action),
      BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
  };
  struct sock_fprog program = {4, code};
  if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) || prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program)) abort();
}

/* Make getsid raise SIGSYS.  With `handle`, `repairs` counts the signals. */
void trap_getsid(int handle) {
  if (handle) signal(SIGSYS, counting);
  filter_call(SYS_getsid, SECCOMP_RET_TRAP);
}

void forbid_filters(void) { filter_call(SYS_seccomp, SECCOMP_RET_ERRNO | EPERM); }

/* The SIGSEGV handler that the kernel calls. */
uint64_t installed(void) {
  uint64_t action[4];
  syscall(SYS_rt_sigaction, SIGSEGV, NULL, action, 8);
  return action[0];
}

/* A handler that returns without repairing anything. */
static void useless(int signal) {
  (void)signal;
  called++;
}

void install_useless(void) {
  struct sigaction action = {.sa_handler = useless};
  sigaction(SIGSEGV, &action, NULL);
}

/* Create memory maps until the kernel refuses, then free `leave` of them.  Return half their number. */
uint64_t use_up_maps(uint64_t leave) {
  uint64_t bytes = 1 << 12, made = 0;
  uint8_t *area = mmap(NULL, bytes * 140000, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  while (made < 69000 && mprotect(area + 2 * made * bytes, bytes, PROT_READ) == 0) made++;
  for (uint64_t i = 0; i < leave / 2 && made; i++) mprotect(area + 2 * --made * bytes, bytes, PROT_NONE);
  return made;
}

/* Fork without Python.  The child reads `at` and exits with that value. */
int fork_and_read(volatile uint8_t *at) {
  pid_t child = fork();
  if (child == 0) _exit(*at);
  return child;
}

/* Write every byte of an area once, in an order that depends on `seed`, with a pause after each. */
void write_all(volatile uint8_t *area, uint64_t bytes, uint64_t seed, uint32_t pause, _Atomic uint64_t *written) {
  uint64_t at = seed % bytes;
  for (uint64_t i = 0; i < bytes; i++) {
    at = (at + 40503) % bytes; /* a prime that does not divide `bytes`, so each byte is written once */
    area[at] = (uint8_t)(area[at] + 1 + seed % 250);
    for (volatile uint32_t spin = pause; spin; spin--) continue;
    (*written)++;
  }
}

/* Increment every `step`th byte of an area, from `first` on, until `stop`.  Return how often a byte had changed. */
uint64_t count_up(volatile uint8_t *area, uint64_t bytes, uint64_t first, uint64_t step, _Atomic uint64_t *stop,
                  _Atomic uint64_t *rounds) {
  uint64_t lost = 0;
  for (; !*stop; (*rounds)++) {
    for (uint64_t at = first; at < bytes; at += step) {
      lost += area[at] != (uint8_t)*rounds;
      area[at] = (uint8_t)(*rounds + 1);
    }
  }
  return lost;
}

/* When this library is preloaded, it replaces epoll_wait, to call a function once directly before the system call. */
static void (*_Atomic before_epoll)(void);

void before_next_epoll(void (*what)(void)) { before_epoll = what; }

int epoll_wait(int epoll_fd, struct epoll_event *events, int room, int timeout) {
  void (*what)(void) = atomic_exchange(&before_epoll, NULL);
  if (what) what();
  return (int)syscall(SYS_epoll_pwait, epoll_fd, events, room, timeout, NULL, (size_t)8);
}

/* It also replaces clock_gettime: the monotonic clock stands still where it was set.  0 lets it run. */
static _Atomic uint64_t clock_ns;

void set_clock(uint64_t ns) { clock_ns = ns; }

int clock_gettime(clockid_t clock, struct timespec *now) {
  uint64_t ns = clock_ns;
  if (clock != CLOCK_MONOTONIC || !ns) return (int)syscall(SYS_clock_gettime, clock, now);
  *now = (struct timespec){(time_t)(ns / 1000000000), (long)(ns % 1000000000)};
  return 0;
}
