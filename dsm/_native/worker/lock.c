/* A worker's side of locks: acquire and release in the lock's cell (cell.h) if it is open, otherwise through a slot.
 *
 * A thread waits here only briefly.  After that it joins the manager's queue, which provides fairness, timeouts and
 * `dsm status`.  For the same reason, a wake-up that is lost with a dying worker only delays the other threads.
 */
#include "common/cell.h"
#include "worker/signal_safe/profile/timer.h"
#include "worker/signal_safe/races/sampler.h"
#include "worker/worker.h"

#include <linux/futex.h>
#include <sys/syscall.h>

#define LOOP_NS 25000   /* a thread that takes a lock again within this time has probably done nothing else meanwhile */
#define ALIVE_NS 100000 /* a thread checks its manager at most this often, because the check is a system call */

/* This thread's latest release through a slot. */
THREAD_LOCAL struct {
  uint32_t number;
  uint64_t time;
} last_release;

THREAD_LOCAL bool must_back_off; /* the result of this thread's latest acquire through a slot (fast_sync.c) */

/* The word that names this thread as the owner; 0 if the thread cannot use cells. */
static uint64_t held_word(uint32_t number, uint64_t token) {
  uint32_t identity = load_ordered(&dsm_worker.control_block->identity);
  if (!identity || token > UINT32_MAX) return 0;
  return dsm_cell_word(number, DSM_CELL_HELD, (uint8_t)(identity - 1), (uint32_t)token);
}

static bool release_cell(uint32_t number, uint64_t held) {
  struct dsm_cell *cell = &dsm_worker.node->cells[number % DSM_CELLS];
  uint64_t old = dsm_cell_release(cell, number, held);
  if (old & DSM_CELL_SLEEPERS) syscall(SYS_futex, dsm_cell_futex(cell), FUTEX_WAKE, 1, NULL, NULL, 0);
  return old != 0;
}

static bool acquire_cell(uint32_t number, uint64_t held, uint64_t timeout_ns) {
  struct dsm_cell *cell = &dsm_worker.node->cells[number % DSM_CELLS];
  uint64_t start = 0;
  while (!dsm_cell_acquire(cell, number, held)) {
    uint64_t word = load_ordered(&cell->word);
    if (dsm_cell_state(word, number) == DSM_CELL_CLOSED) return false;
    uint64_t now = dsm_now();
    if (!start) start = now;
    if (now - start >= timeout_ns) return false;
    if (dsm_cell_state(word, number) == DSM_CELL_FREE) continue;
    if (!atomic_compare_exchange_strong(&cell->word, &word, word | DSM_CELL_SLEEPERS)) continue;
    dsm_futex_wait(dsm_cell_futex(cell), (uint32_t)word | DSM_CELL_SLEEPERS, timeout_ns - (now - start));
    held |= DSM_CELL_SLEEPERS; /* a release wakes one thread, which must wake the next */
  }
  store_relaxed(&cell->since, dsm_now());
  return true;
}

/* Once the manager is dead, the home may give the lock to another node.  Once it has removed this worker, it would not
 * notice the worker's death.  A manager that has just answered or was just checked needs no check: it could equally die
 * directly after one. */
static bool is_attached(bool has_just_answered) {
  THREAD_LOCAL uint64_t checked_at;
  uint64_t now = dsm_now();
  if (!has_just_answered && now - checked_at >= ALIVE_NS) {
    dsm_check_manager();
    checked_at = now;
  }
  return !load_ordered(&dsm_worker.lost) && load_ordered(&dsm_worker.control_block->identity);
}

static int acquire(uint32_t number, uint64_t token, int64_t timeout_ns) {
  uint64_t held = held_word(number, token), result;
  if (held && acquire_cell(number, held, (uint64_t)timeout_ns)) {
    if (dsm_is_sampling) dsm_sampler_after_call(DSM_OP_LOCK_ACQUIRE, number, 0, true);
    if (is_attached(false)) return 0;
    release_cell(number, held);
  }
  if (load_relaxed(&dsm_worker.control_block->used[1]))
    return -EAGAIN; /* Python limits the number of waiting threads */
  uint64_t start = dsm_now();
  bool is_looping = last_release.number == number && start - last_release.time < LOOP_NS;
  if (is_looping && must_back_off) { /* meanwhile, another node can borrow the lock */
    nanosleep(&(struct timespec){.tv_nsec = timeout_ns}, NULL);
    start = dsm_now();
  }
  must_back_off = false;
  int call = dsm_call_begin(DSM_OP_LOCK_ACQUIRE, number, token, is_looping, 0);
  uint32_t status;
  if (call < 0 || dsm_call_wait((uint32_t)call, timeout_ns, &status, &result) != 1) return call;
  if (status != 0 || !is_attached(dsm_now() - start < (uint64_t)timeout_ns)) return call;
  dsm_call_end((uint32_t)call);
  must_back_off = result;
  return 0;
}

int dsm_lock_acquire(uint32_t number, uint64_t token, int64_t timeout_ns) {
  if (!dsm_worker_runs()) return -ESRCH;
  bool is_timed = dsm_is_timing() && dsm_timer_start(DSM_WAIT_LOCK, number);
  int result = acquire(number, token, timeout_ns);
  if (is_timed) dsm_timer_stop();
  return result;
}

int dsm_lock_release(uint32_t number, uint64_t token) {
  if (!dsm_worker_runs() || load_ordered(&dsm_worker.node->replicated)) return 0;
  uint64_t held = held_word(number, token);
  if (dsm_is_sampling) dsm_sampler_before_call(DSM_OP_LOCK_RELEASE, number, 0);
  if (held && release_cell(number, held)) {
    if (dsm_is_sampling) dsm_sampler_after_call(DSM_OP_LOCK_RELEASE, number, 0, true);
    return 1;
  }
  if (dsm_worker_logs_writes() || dsm_call_post(DSM_OP_LOCK_RELEASE, number, token, 0, 0) != 0) return 0;
  last_release.number = number;
  last_release.time = dsm_now();
  return 1;
}
