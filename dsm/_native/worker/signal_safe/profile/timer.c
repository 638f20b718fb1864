/* Each thread's timer.  Waits nest, as with a fault inside a checkpoint, and only the outermost one is recorded. */
#include "worker/signal_safe/profile/timer.h"

#define LAP_NS 100000000
#define UNMAPPING_NS 10000 /* a quicker call has unmapped little or nothing */
#define LOCKING_CALLS (DSM_CALL(LOCK_ACQUIRE) | DSM_CALL(RW_READ) | DSM_CALL(RW_WRITE))

THREAD_LOCAL struct dsm_timer timer;

/* The answer changes only in a forked child, which starts a new generation. */
SIGNAL_SAFE static bool is_main_thread(void) {
  THREAD_LOCAL uint32_t checked_in;
  THREAD_LOCAL bool is_main;
  uint32_t generation = load_relaxed(&dsm_worker.generation);
  if (checked_in != generation) is_main = dsm_thread_id() == (uint64_t)getpid();
  checked_in = generation;
  return is_main;
}

SIGNAL_SAFE void dsm_timer_lap(void) {
  if (!timer.start || (timer.object && !timer.region)) return; /* a call is timed in parts anyway */
  uint64_t now = dsm_now();
  if (now - timer.start < LAP_NS) return;
  dsm_log_wait(&timer, now, NULL, 0);
  timer.start = now;
  timer.bytes = 0;
  timer.is_counted = true;
}

SIGNAL_SAFE bool dsm_timer_start(uint32_t kind, uint32_t object) {
  if (!dsm_is_timing()) return false;
  dsm_timer_lap();
  if (timer.start) return false;
  bool is_main = is_main_thread();
  if (is_main) {
    store_relaxed(&dsm_worker.control_block->is_main_waiting, true);
  } else if (kind == DSM_WAIT_SIGNAL || (kind == DSM_WAIT_CALL && !object)) {
    return false; /* background threads wait for work in these, which delays nothing */
  }
  timer = (struct dsm_timer){
      .start = dsm_now(), .object = object, .kind = (uint8_t)kind, .is_request = true, .is_main = is_main};
  return true;
}

SIGNAL_SAFE static void stop(const uint64_t *rows, uint64_t count) {
  if (!timer.start) return;
  dsm_log_wait(&timer, dsm_now(), rows, count);
  timer.start = timer.address = 0;
  if (timer.is_main) store_relaxed(&dsm_worker.control_block->is_main_waiting, false);
}

SIGNAL_SAFE void dsm_timer_stop(void) { stop(NULL, 0); }

/* ---- traffic ---- */

SIGNAL_SAFE void dsm_timer_claim(struct dsm_region *region) {
  if (timer.start && load_relaxed(&region->gate->unclaimed))
    timer.bytes += atomic_exchange(&region->gate->unclaimed, 0);
}

static void enter_and_claim(struct dsm_region *region) {
  sigset_t mask;
  if (!region || !dsm_block_and_enter(region, &mask)) return;
  dsm_timer_claim(region);
  dsm_leave_and_unblock(region, &mask);
}

void dsm_timer_stop_rows(const uint64_t *rows, uint64_t count) {
  enter_and_claim(timer.region);
  stop(rows, count);
}

/* ---- accesses ---- */

SIGNAL_SAFE bool dsm_time_access(uint32_t kind, struct dsm_region *region, uint64_t address, bool is_write) {
  if (!region || !dsm_timer_start(kind, region->number)) return false;
  timer.region = region;
  timer.address = address;
  timer.is_write = is_write;
  timer.is_request = !address;
  return true;
}

SIGNAL_SAFE void dsm_timer_asked(void) { timer.is_request = true; }

SIGNAL_SAFE void dsm_timer_mapped(uint64_t page, uint64_t end) {
  if (!timer.address) return; /* the fault is inside another wait */
  timer.page = page;
  timer.end = end;
}

SIGNAL_SAFE void dsm_timer_exclude(uint64_t since) {
  if (timer.address) timer.start += dsm_now() - since;
}

SIGNAL_SAFE void dsm_timer_abandon(void) {
  if (timer.address) dsm_timer_stop();
}

/* ---- calls ---- */

static uint32_t kind_of(uint32_t op) {
  if (op < DSM_OP_SYNC) return DSM_WAIT_TRANSFER;
  if (op == DSM_OP_BARRIER_WAIT) return DSM_WAIT_BARRIER;
  if (dsm_is_among(op, LOCKING_CALLS)) return DSM_WAIT_LOCK;
  return dsm_call_blocks(op) ? DSM_WAIT_SIGNAL : DSM_WAIT_CALL;
}

static struct dsm_region *recent_region(uint32_t number) {
  struct dsm_region *region = load_acquire(&dsm_worker.recent_regions[number % DSM_RECENT_REGIONS]);
  return region && region->number == number ? region : NULL;
}

bool dsm_time_call(uint32_t op, uint32_t object, const uint64_t *abc) {
  if (!dsm_timer_start(kind_of(op & ~DSM_OP_NO_REPLY), object)) return false;
  timer.is_request = abc;
  if (!abc || timer.kind != DSM_WAIT_TRANSFER) return true;
  timer.region = recent_region(object);
  timer.is_write = abc[2];
  timer.page = abc[0];
  timer.end = abc[0] + abc[1];
  return true;
}

void dsm_timer_unmapped(void) {
  uint64_t now = dsm_now();
  if (now - timer.start >= UNMAPPING_NS && dsm_log_unmapping(&timer, now)) timer.start = now;
}

void dsm_timer_answered(bool is_over) {
  if (!timer.object) return; /* the call is a part of a longer operation in Python */
  timer.is_over = is_over;
  if (timer.start && timer.kind == DSM_WAIT_TRANSFER) enter_and_claim(recent_region(timer.object));
}
