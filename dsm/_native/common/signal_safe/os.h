/* The operating system and the processor: atomics, time, waiting, signals and memory maps.
 *
 * Every other file uses this one.  Functions that can fail return 0 (or a count) or a negative errno.
 */
#ifndef DSM_OS_H
#define DSM_OS_H

#ifndef _GNU_SOURCE
#define _GNU_SOURCE
#endif

#include <errno.h>
#include <sched.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>
#include <time.h>
#include <ucontext.h>
#include <unistd.h>

/* Marks a function as async-signal-safe: the SIGSEGV handler may call it.  Such a function allocates no memory and
 * takes no lock that a thread can hold while it faults.  It calls only other marked functions, system calls, and
 * functions listed in signal-safety(7); tests/native/test_layers.py checks this. */
#define SIGNAL_SAFE

/* With this model, the first access to thread-local data allocates nothing, so a signal handler may use it. */
#define THREAD_LOCAL static __thread __attribute__((tls_model("initial-exec")))

/* Atomic accesses, named after their memory order.  `ordered` is sequentially consistent. */
#define load_relaxed(p) atomic_load_explicit((p), memory_order_relaxed)
#define load_acquire(p) atomic_load_explicit((p), memory_order_acquire)
#define load_ordered(p) atomic_load_explicit((p), memory_order_seq_cst)
#define store_relaxed(p, v) atomic_store_explicit((p), (v), memory_order_relaxed)
#define store_release(p, v) atomic_store_explicit((p), (v), memory_order_release)
#define store_ordered(p, v) atomic_store_explicit((p), (v), memory_order_seq_cst)
#define add_relaxed(p, v) atomic_fetch_add_explicit((p), (v), memory_order_relaxed)
/* These two need no instruction on x86-64. */
#define fence_acquire() atomic_thread_fence(memory_order_acquire)
#define fence_release() atomic_thread_fence(memory_order_release)
#define fence_ordered() atomic_thread_fence(memory_order_seq_cst)

SIGNAL_SAFE uint64_t dsm_now(void); /* CLOCK_MONOTONIC in ns */
SIGNAL_SAFE struct timespec dsm_timespec(uint64_t ns);
SIGNAL_SAFE uint64_t dsm_thread_id(void);
/* Called while spinning on a lock: let its holder run. */
SIGNAL_SAFE void dsm_pause(void);
SIGNAL_SAFE static inline void dsm_spin_lock(_Atomic uint32_t *lock) {
  while (atomic_exchange(lock, 1)) dsm_pause();
}
SIGNAL_SAFE static inline void dsm_spin_unlock(_Atomic uint32_t *lock) { store_release(lock, 0); }
/* Called between two polls of a wait.  Yields, updates `*now` and returns true.  Returns false if the thread should
 * sleep instead, because `until` has passed or it competes with a computing thread. */
SIGNAL_SAFE bool dsm_poll_again(uint64_t *now, uint64_t until);
/* Sleep while `*word` is `value`; the word may be shared with other processes.  -EAGAIN if it has another value,
 * -ETIMEDOUT, -EINTR. */
SIGNAL_SAFE int dsm_futex_wait(_Atomic uint32_t *word, uint32_t value, uint64_t timeout_ns);
SIGNAL_SAFE void dsm_futex_wake(_Atomic uint32_t *word);
/* Make an eventfd readable. */
SIGNAL_SAFE void dsm_notify(int eventfd);

#define DSM_KERNEL_MASK_BYTES 8 /* the kernel uses only these bytes of a sigset_t */
/* The address of the instruction at which a signal handler returns. */
SIGNAL_SAFE uint64_t dsm_instruction(const ucontext_t *context);
/* Block every signal of this thread, and restore the mask. */
SIGNAL_SAFE void dsm_block_signals(sigset_t *old);
SIGNAL_SAFE void dsm_restore_signals(const sigset_t *old);

SIGNAL_SAFE void dsm_print(const char *message); /* to standard error */
/* Print the message and end the process with SIGBUS, because it would continue with wrong data. */
SIGNAL_SAFE void dsm_die(const char *message);

/* mmap at exactly this address.  -EEXIST if other memory is mapped there, unless `flags` has MAP_FIXED. */
SIGNAL_SAFE int dsm_map_at(uint64_t address, uint64_t bytes, int protection, int flags, int fd);
/* Map inaccessible memory at these addresses, so that nothing else is mapped there.  `replace` removes what is mapped
 * there now; otherwise the result is -EEXIST. */
SIGNAL_SAFE int dsm_reserve(uint64_t address, uint64_t bytes, bool replace);
/* Exclude a map from forked children and from core dumps.  A dump would allocate every page of a memory file. */
SIGNAL_SAFE void dsm_exclude(void *map, uint64_t bytes);
/* Enter shared memory into the page tables, for writing too if it is writable.  This costs less than a page fault of
 * the kernel for each page, but allocates the untouched ones.  A wrong `is_untouched` costs only time.  Returns
 * false on failure, as always before Linux 5.14. */
SIGNAL_SAFE bool dsm_populate(void *start, uint64_t bytes, bool is_untouched);
/* Map the first `bytes` of a shared file, with dsm_exclude.  NULL with errno on failure. */
void *dsm_map_file(int fd, uint64_t bytes, bool writable);

#define LENGTH(array) (sizeof(array) / sizeof *(array))

static inline uint64_t dsm_min(uint64_t a, uint64_t b) { return a < b ? a : b; }
static inline uint64_t dsm_max(uint64_t a, uint64_t b) { return a > b ? a : b; }
/* The earlier of two deadlines, where 0 means never. */
static inline uint64_t dsm_earlier(uint64_t a, uint64_t b) { return !a || (b && b < a) ? b : a; }

#endif
