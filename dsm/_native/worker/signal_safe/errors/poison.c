/* Poisoned pages: what a thread gets when a page cannot be served, and the error that Python raises for it.
 *
 * A signal handler cannot raise a Python exception, and the instruction that faulted must complete.  So the page is
 * poisoned: it is covered with private memory in which every byte is 0xFF, which floats read as NaN.  The thread
 * continues with that until Python raises the exception in it (dsm/worker/runtime/fault_errors.py).  Then the page is
 * restored, and the next access to it faults again.  An error goes through these states:
 *
 *   QUEUED    the thread waits for its exception
 *   TAKEN     a Python thread has taken the error (dsm_error_take)
 *   PENDING   the exception is pending in the thread, which continues (dsm_error_pending)
 *   RAISED    the exception was raised, or cannot be; the pages are being restored (dsm_error_raised)
 *
 * Until its exception is raised, everything that the thread computes is void.  So further pages are poisoned for it
 * without another error and without a wait, even if they could be served.  Otherwise an operation on a thousand lost
 * pages would wait for each of them.  Once a thread has RUNS poisoned runs, its next failed access restores them
 * all.  So a loop over a terabyte of closed memory needs little memory and few memory maps.
 *
 * If the thread that faulted holds the interpreter's lock, no other Python thread can run, so waiting for one is
 * useless.  The same is true of the main thread while Python shuts down.  Such a thread makes its own exception
 * pending (pending.c).
 *
 * Other threads must not use the poison unnoticed.  If possible, a protection key makes them fault on it (pkey.c).
 * Otherwise, every thread without an error is *suspended* in the fault handler.  The failed thread may need a lock that
 * one of them holds, so after SUSPENSION_NS, a suspended thread restores all pages, and all threads continue.
 *
 * An operation on a huge array can run for minutes after it has failed, so its error is printed early.
 */
#include "worker/worker.h"

#include <sys/mman.h>
#include <sys/syscall.h>

#define ERRORS 256
#define RUNS 32        /* more pages than one instruction can access */
#define LONGEST_RUN 64 /* OS pages poisoned together, only in closed regions */
#define SLICE_NS 5000000u
#define SUSPENSION_NS 4000000u
#define RESPITE_NS 1000000u               /* after a whole suspension, the other threads run for this long */
#define DELIVERY_NS UINT64_C(60000000000) /* the longest wait of a Python thread for its exception */
#define LEAVE_NS 1000000000u              /* wait at most this long for a thread to leave the handler */
#define GRACE_NS 20000u                   /* then allow it this long to execute its instruction */
#define REPEAT_NS 10000000u    /* if a thread faults again after this long, C code may have dropped its exception */
#define OVERDUE_NS 3000000000u /* longer than _OVERDUE_S in fault_errors.py, whose message is better */

#define NO_MAPS "dsm: cannot report that a page is unavailable: no memory map is left. Raise vm.max_map_count\n"

enum state { FREE, QUEUED, TAKEN, PENDING, RAISED };

struct run {
  struct dsm_region *region;
  uint64_t first, end; /* OS pages of the region */
  int key;             /* the protection key of the poison; 0: none */
};

struct error {
  _Atomic uint32_t state;
  _Atomic uint32_t left; /* the thread has left the handler */
  struct dsm_error report;
  uint64_t pending_since;
  uint64_t print_at; /* when to print the error if Python has not taken it by then */
  uint32_t runs;
  struct run run[RUNS];
};

static struct error errors[ERRORS];
static _Atomic uint32_t open_errors; /* number of errors that are not FREE */
static _Atomic uint32_t locked;      /* held to poison or restore pages, never to wait for a thread */

static struct {
  _Atomic uint32_t is_on;   /* true whenever there is poison without a key */
  _Atomic uint64_t ends_at; /* UINT64_MAX while a thread begins or ends it */
  uint64_t respite_until;
} suspension;

/* ---- poisoning ---- */

/* Poison a run.  Returns 1 or a negative errno.  The memory is filled before it is moved into place, so
 * no thread sees anything but 0xFF. */
SIGNAL_SAFE static int cover(const struct run *run) {
  uint64_t address = run->region->address + run->first * dsm_worker.os_page;
  uint64_t bytes = (run->end - run->first) * dsm_worker.os_page;
  void *memory = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (memory == MAP_FAILED) return -errno;
  memset(memory, 0xff, bytes);
  bool is_ready = !run->key || syscall(SYS_pkey_mprotect, memory, bytes, PROT_READ | PROT_WRITE, run->key) == 0;
  if (is_ready && mremap(memory, bytes, bytes, MREMAP_MAYMOVE | MREMAP_FIXED, (void *)address) != MAP_FAILED) return 1;
  int result = -errno;
  munmap(memory, bytes);
  return result;
}

SIGNAL_SAFE static bool is_served(uint8_t applied, uint32_t need) {
  return need && (applied & (need | DSM_POISONED)) == need;
}

/* Poison one OS page of an open region.  Returns 0 if the page is mapped by now with the access that failed. */
SIGNAL_SAFE static int cover_open(const struct run *run, uint32_t need) {
  struct dsm_region *region = run->region;
  uint64_t page = run->first * dsm_worker.os_page >> region->page_shift;
  uint8_t applied = dsm_page_lock(region, page);
  bool poisoned = applied & DSM_POISONED;
  int result = 0;
  if (!is_served(applied, need)) {
    /* Both counters must change before the page does: see dsm_region_poison_count. */
    atomic_fetch_add(&region->poisoned_pages, !poisoned);
    atomic_fetch_add(&region->poisonings, 1);
    result = cover(run);
    if (result == 1) {
      applied |= DSM_POISONED;
    } else {
      atomic_fetch_sub(&region->poisoned_pages, !poisoned);
    }
  }
  dsm_page_unlock(region, page, applied);
  return result;
}

/* Returns 1 if the pages were poisoned, 0 if the instruction may now succeed, or a negative errno. */
SIGNAL_SAFE static int poison_run(const struct run *run, uint32_t state, uint32_t need) {
  if (!dsm_region_enter(run->region, state)) return 0;
  int result = state == DSM_OPEN ? cover_open(run, need) : cover(run);
  dsm_region_leave(run->region);
  return result;
}

/* Callers compare the results of two calls.  If a thread reads poison between them, both counters changed before.  So
 * either the first call finds a poisoned page, or the second one returns another count.  A region that replaces a
 * closed one continues its count. */
int64_t dsm_region_poison_count(uint64_t address) {
  fence_acquire(); /* finish the loads that the caller wants to validate */
  struct dsm_region *region = dsm_registry_find(address);
  if (!region) return -1;
  uint64_t poisonings = load_ordered(&region->poisonings);
  if (load_ordered(&region->poisoned_pages) || load_ordered(&region->state) != DSM_OPEN) return -1;
  return (int64_t)poisonings;
}

/* ---- restoring ---- */

/* No memory map is left to restore OS pages [first, end): note them for dsm_poison_retry. */
SIGNAL_SAFE static void restore_later(struct dsm_region *region, uint64_t first, uint64_t end) {
  uint64_t old = load_relaxed(&region->unrestored), new;
  do {
    new = (old ? dsm_min(old & UINT32_MAX, first) : first) | dsm_max(old >> 32, end) << 32;
  } while (!atomic_compare_exchange_weak(&region->unrestored, &old, new));
}

/* Make poison inaccessible if it cannot be removed.  This needs no further memory map. */
SIGNAL_SAFE static void hide(uint64_t address, uint64_t bytes) {
  if (mprotect((void *)address, bytes, PROT_NONE) != 0) dsm_die(NO_MAPS);
}

/* Does nothing if the page was served since it was poisoned. */
SIGNAL_SAFE static int restore_page(struct dsm_region *region, uint64_t page) {
  uint8_t applied = dsm_page_lock(region, page);
  int result = applied & DSM_POISONED ? dsm_unpoison(region, page) : 0;
  if (result < 0) hide(region->address + (page << region->page_shift), UINT64_C(1) << region->page_shift);
  if (result == 0 && applied & DSM_POISONED) {
    applied &= DSM_PINNED | DSM_LEVEL;
    store_relaxed(&region->applied[page], (applied & DSM_PINNED) | DSM_LOCKED); /* the new map has no access */
    bool stays = applied & DSM_PINNED && dsm_protect(region, page, 1, applied & DSM_LEVEL) == 0;
    if (!stays) applied &= DSM_PINNED;
  }
  dsm_page_unlock(region, page, applied);
  return result;
}

SIGNAL_SAFE static int restore_entered(struct dsm_region *region, uint32_t state, uint64_t first, uint64_t end) {
  uint64_t low = first * dsm_worker.os_page, high = end * dsm_worker.os_page;
  int result = 0;
  if (state == DSM_CLOSED) {
    result = dsm_reserve(region->address + low, high - low, true);
    if (result < 0) hide(region->address + low, high - low);
    return result;
  }
  for (uint64_t page = low >> region->page_shift; page <= (high - 1) >> region->page_shift && result == 0; page++) {
    result = restore_page(region, page);
  }
  return result;
}

/* Restore OS pages [first, end): map the frames of an open region, or reserve the addresses of a closed one. */
SIGNAL_SAFE static void restore(struct dsm_region *region, uint64_t first, uint64_t end) {
  for (;;) {
    uint32_t state = load_ordered(&region->state);
    if (state == DSM_REPLACED) return;
    if (state == DSM_CLOSING || !dsm_region_enter(region, state)) { /* it will be closed in a moment */
      dsm_pause();
      continue;
    }
    if (restore_entered(region, state, first, end) < 0) restore_later(region, first, end);
    dsm_region_leave(region);
    return;
  }
}

SIGNAL_SAFE static void restore_runs(struct error *error) {
  for (const struct run *run = error->run; run < error->run + error->runs; run++)
    restore(run->region, run->first, run->end);
  error->runs = 0;
}

/* ---- suspending the other threads ---- */

SIGNAL_SAFE static void begin_suspension(void) {
  if (load_relaxed(&suspension.is_on)) return;
  uint64_t start = dsm_now();
  store_ordered(&suspension.ends_at, UINT64_MAX);
  store_ordered(&suspension.is_on, 1);
  if (!dsm_signal_other_threads()) {
    dsm_die(
        "dsm: cannot report that a page is unavailable: the other threads cannot be suspended. Mount /proc, allow "
        "membarrier, or raise `ulimit -n`\n");
  }
  uint64_t now = dsm_now(); /* with many threads, leave the failed one as much time as the signals took */
  store_ordered(&suspension.ends_at, now + (now - start) + SUSPENSION_NS);
}

/* Remove all poison, and end the suspension.  Threads that still need poison fault again. */
SIGNAL_SAFE static void restore_all(void) {
  for (struct error *error = errors; error < errors + ERRORS; error++) restore_runs(error);
  store_ordered(&suspension.is_on, 0);
  dsm_futex_wake(&suspension.is_on);
}

/* Wait until the other threads have had their turn, then take the lock. */
SIGNAL_SAFE static void lock_after_respite(void) {
  for (dsm_spin_lock(&locked); dsm_now() < suspension.respite_until; dsm_spin_lock(&locked)) {
    dsm_spin_unlock(&locked);
    nanosleep(&(struct timespec){.tv_nsec = RESPITE_NS}, NULL);
  }
}

/* Unlike error_of, this includes RAISED errors: their poison stays until they become FREE. */
SIGNAL_SAFE static bool may_see_poison(uint64_t thread) {
  for (const struct error *error = errors; error < errors + ERRORS; error++) {
    if (load_ordered(&error->state) != FREE && error->report.thread == thread) return true;
  }
  return false;
}

SIGNAL_SAFE void dsm_wait_while_poisoned(void) {
  for (uint64_t slice = SUSPENSION_NS; load_ordered(&suspension.is_on) && !may_see_poison(dsm_thread_id());) {
    uint64_t now = dsm_now(), end = load_ordered(&suspension.ends_at);
    if (now < end) {
      int result = dsm_futex_wait(&suspension.is_on, 1, end == UINT64_MAX ? slice : end - now);
      slice = result == -ETIMEDOUT ? 2 * slice : SUSPENSION_NS;
    } else if (atomic_compare_exchange_strong(&suspension.ends_at, &end, UINT64_MAX)) {
      dsm_spin_lock(&locked);
      restore_all();
      suspension.respite_until = dsm_now() + RESPITE_NS;
      dsm_spin_unlock(&locked);
    }
  }
}

/* ---- errors, in the handler of the thread that failed ---- */

SIGNAL_SAFE static struct error *error_of(uint64_t thread) {
  for (uint32_t i = 0; i < ERRORS; i++) {
    uint32_t state = load_acquire(&errors[i].state); /* the previous report here may have named this thread */
    if (state == FREE || state == RAISED || errors[i].report.thread != thread) continue;
    return &errors[i];
  }
  return NULL;
}

SIGNAL_SAFE uint32_t dsm_thread_error(uint32_t *peer) {
  if (!load_relaxed(&open_errors)) return 0; /* the usual case: costs one load */
  const struct error *error = error_of(dsm_thread_id());
  if (!error) return 0;
  *peer = error->report.peer;
  return error->report.status;
}

SIGNAL_SAFE static struct error *queue_error(const struct dsm_error *report) {
  for (uint32_t i = 0; i < ERRORS; i++) {
    struct error *error = &errors[i];
    if (load_relaxed(&error->state) != FREE) continue;
    store_relaxed(&error->left, 0);
    error->report = *report;
    error->print_at = dsm_now() + OVERDUE_NS;
    add_relaxed(&open_errors, 1);
    store_ordered(&error->state, QUEUED);
    return error;
  }
  return NULL;
}

SIGNAL_SAFE static void notify_python(void) {
  if (dsm_worker.options.error_fd >= 0) dsm_notify(dsm_worker.options.error_fd);
}

SIGNAL_SAFE static bool wait_until_pending(struct error *error, uint64_t timeout_ns) {
  for (uint64_t start = dsm_now();;) {
    uint32_t state = load_ordered(&error->state);
    uint64_t waited = dsm_now() - start;
    if (state != QUEUED && state != TAKEN) return true;
    if (waited >= timeout_ns) return false;
    dsm_futex_wait(&error->state, state, timeout_ns - waited < SLICE_NS ? timeout_ns - waited : SLICE_NS);
  }
}

/* Make sure that Python raises a new error before it uses a result of this thread. */
SIGNAL_SAFE static void deliver(struct error *error) {
  if (dsm_make_pending_here()) return;
  if (dsm_has_no_receiver() && error->report.status != DSM_STATUS_CLOSED) {
    dsm_die("dsm: cannot report that a page is unavailable: Python is shutting down\n");
  }
  notify_python();
  if (wait_until_pending(error, dsm_worker.options.error_pause_ns)) return;
  if (!dsm_returns_to_python()) { /* the holder of the interpreter's lock may be waiting for this thread */
    dsm_check_in_main_thread();
  } else if (!wait_until_pending(error, DELIVERY_NS) && dsm_returns_to_python()) {
    dsm_die("dsm: cannot report that a page is unavailable: another thread has blocked Python for a minute\n");
  }
}

/* While a thread walks through a closed region, poison more and more pages together. */
SIGNAL_SAFE static void lengthen_run(struct run *run, const struct error *error, uint32_t state) {
  if (state != DSM_CLOSED) return;
  uint64_t last = (run->region->end - run->region->address) / dsm_worker.os_page;
  for (uint32_t i = 0; i < error->runs; i++) {
    const struct run *old = &error->run[i];
    if (old->region != run->region || old->end != run->first) continue;
    run->end = dsm_min(run->first + dsm_min(2 * (old->end - old->first), LONGEST_RUN), last);
  }
}

/* C code may have dropped the exception.  Raise it again. */
SIGNAL_SAFE static void repeat_error(struct error *error) {
  if (dsm_make_pending_here() || load_relaxed(&error->state) != PENDING) return;
  if (dsm_now() - error->pending_since < REPEAT_NS) return;
  store_ordered(&error->state, QUEUED);
  notify_python();
}

/* Python cannot print the error while the failed operation holds the interpreter's lock. */
SIGNAL_SAFE static void print_if_overdue(struct error *error) {
  if (dsm_now() < error->print_at) return;
  error->print_at = UINT64_MAX;
  dsm_print(
      "dsm: an access to shared memory failed. Python can raise the error only when the running operation ends. Wait "
      "for it, or kill the process\n");
}

/* False if the region is closing or replaced, or if another thread has mapped the page with the access `need`. */
SIGNAL_SAFE static bool still_fails(struct dsm_region *region, uint64_t page, uint32_t need) {
  if (!dsm_region_enter(region, DSM_OPEN)) return load_ordered(&region->state) == DSM_CLOSED;
  uint8_t applied = load_ordered(&region->applied[page]);
  dsm_region_leave(region);
  return !is_served(applied, need);
}

/* If this poisons nothing, the instruction succeeds or faults again. */
SIGNAL_SAFE static void poison_locked(struct error *error, struct dsm_region *region, uint64_t address, uint32_t need,
                                      int key) {
  uint64_t first = (address - region->address) / dsm_worker.os_page;
  struct run run = {region, first, first + 1, key};
  uint32_t state = load_ordered(&region->state);
  if (state != DSM_OPEN && state != DSM_CLOSED) return;
  lengthen_run(&run, error, state);
  if (error->runs == RUNS) restore_runs(error); /* first, because the new run may be in the same large page */
  if (!key) begin_suspension();
  int result = poison_run(&run, state, need);
  if (result == -ENOMEM && dsm_maps_use_reserve()) result = poison_run(&run, state, need);
  if (result == 0) return;
  if (result < 0) dsm_die(NO_MAPS);
  add_relaxed(&dsm_worker.control_block->poisoned, 1);
  error->run[error->runs++] = run;
}

SIGNAL_SAFE void dsm_poison(struct dsm_region *region, uint64_t address, uint32_t need, uint32_t status, uint32_t peer,
                            ucontext_t *context) {
  struct dsm_error report = {.thread = dsm_thread_id(), .address = address, .region = region->number};
  report.ident = (uint64_t)pthread_self();
  report.status = status;
  report.peer = peer;
  report.page = (address - region->address) >> region->page_shift;
  if (!still_fails(region, report.page, need)) { /* let the instruction run again */
    dsm_pause();
    return;
  }
  lock_after_respite();
  struct error *error = error_of(report.thread);
  if (error) {
    repeat_error(error);
    print_if_overdue(error);
  } else {
    error = queue_error(&report);
    dsm_spin_unlock(&locked);
    if (!error) dsm_die("dsm: cannot report that a page is unavailable: too many threads wait for an exception\n");
    deliver(error); /* first, because it may need a thread that the poison would suspend */
    lock_after_respite();
  }
  if (load_relaxed(&error->state) != FREE && error->report.thread == report.thread) {
    /* Only a thread that calls dsm_error_raised itself can revoke its own access to the key. */
    poison_locked(error, region, address, need, dsm_returns_to_python() ? dsm_pkey_grant(context) : 0);
    store_ordered(&error->left, 1);
  }
  dsm_spin_unlock(&locked);
}

/* ---- errors, in the Python thread that raises them ---- */

void dsm_errors_settle(void) {
  if (!load_ordered(&open_errors)) dsm_add_safe_points(false);
}

int dsm_error_take(struct dsm_error *report) {
  for (uint32_t i = 0; i < ERRORS; i++) {
    uint32_t queued = QUEUED;
    if (load_acquire(&errors[i].state) != QUEUED) continue;
    *report = errors[i].report;
    if (atomic_compare_exchange_strong(&errors[i].state, &queued, TAKEN)) return 1;
  }
  return 0;
}

static struct error *taken_error(const struct dsm_error *report) {
  for (uint32_t i = 0; i < ERRORS; i++) {
    uint32_t state = load_ordered(&errors[i].state);
    if (state != TAKEN && state != PENDING) continue;
    if (errors[i].report.thread == report->thread && errors[i].report.address == report->address) return &errors[i];
  }
  return NULL;
}

int dsm_error_pending(const struct dsm_error *report) {
  sigset_t old;
  dsm_block_signals(&old);
  dsm_spin_lock(&locked);
  struct error *error = taken_error(report);
  if (error) {
    error->pending_since = dsm_now();
    error->print_at = UINT64_MAX;
    store_ordered(&error->state, PENDING);
    dsm_futex_wake(&error->state);
  }
  dsm_spin_unlock(&locked);
  dsm_restore_signals(&old);
  return error ? 0 : -ENOENT;
}

/* Wait until the thread has left the handler and has probably executed its instruction. */
static void wait_until_left(struct error *error) {
  uint64_t start = dsm_now();
  while (!load_ordered(&error->left) && dsm_now() - start < LEAVE_NS) sched_yield();
  for (start = dsm_now(); dsm_now() - start < GRACE_NS;) sched_yield();
}

int dsm_error_raised(const struct dsm_error *report) {
  sigset_t old;
  dsm_block_signals(&old);
  dsm_spin_lock(&locked);
  struct error *error = taken_error(report);
  if (error) store_ordered(&error->state, RAISED); /* from now on, the thread's next failure is a new error */
  dsm_spin_unlock(&locked);
  if (error) {
    dsm_futex_wake(&error->state);
    wait_until_left(error);
    dsm_spin_lock(&locked);
    restore_all();
    if (report->thread == dsm_thread_id()) dsm_pkey_revoke();
    store_ordered(&error->state, FREE);
    atomic_fetch_sub(&open_errors, 1);
    dsm_spin_unlock(&locked);
  }
  dsm_restore_signals(&old);
  return error ? 0 : -ENOENT;
}

/* ---- upkeep ---- */

bool dsm_has_errors(void) { return load_ordered(&open_errors); }

/* Call this with every signal blocked.  If a thread still needs one of the pages poisoned, it faults again. */
void dsm_poison_retry(void) {
  dsm_spin_lock(&locked);
  for (struct dsm_region *region = dsm_registry_next(0); region; region = dsm_registry_next(region->end)) {
    if (!load_relaxed(&region->unrestored)) continue;
    uint64_t range = atomic_exchange(&region->unrestored, 0);
    if (range) restore(region, range & UINT32_MAX, range >> 32);
  }
  dsm_spin_unlock(&locked);
}

/* Python cannot create the exception for one of its very last finalizers. */
__attribute__((destructor)) static void fail_if_unraised(void) {
  uint32_t peer;
  if (!dsm_thread_error(&peer) || !dsm_has_no_receiver()) return;
  dsm_print("dsm: exiting with status 1, because a memory access failed while Python was shutting down\n");
  _exit(1);
}

void dsm_poison_reset(void) {
  for (uint32_t i = 0; i < ERRORS; i++) {
    store_relaxed(&errors[i].state, FREE);
    errors[i].runs = 0;
  }
  store_relaxed(&suspension.is_on, 0);
  dsm_pkey_revoke();
  store_relaxed(&open_errors, 0);
  store_ordered(&locked, 0);
}
