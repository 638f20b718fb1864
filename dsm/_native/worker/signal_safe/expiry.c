/* When the service thread must look for expired pages.  Copies expire only under bounded consistency.
 *
 * `next_expiry` is the earliest expiry of a page that is mapped or about to be.  A thread that maps a page locks it,
 * notes its expiry there, and only then maps it.  The service thread first resets `next_expiry` and then reads the
 * applied tables (service.c).  If a page was locked before the reset, the service thread waits for the lock and finds
 * the page.  If it is locked later, its expiry is noted again.
 */
#include "worker/worker.h"

#define LOOKS_PER_GUARD 8 /* pages that expire within an eighth of the guard time are revoked together */

/* The service thread runs dsm_expiry_may_sleep.  Both threads store before they load, so either this thread wakes the
 * service thread, or the service thread sees the new expiry. */
SIGNAL_SAFE static void note(uint64_t time) {
  uint64_t old = load_ordered(&dsm_worker.next_expiry);
  while (time < old) {
    if (!atomic_compare_exchange_weak(&dsm_worker.next_expiry, &old, time)) continue;
    if (time < load_ordered(&dsm_worker.service_sleeps_until)) dsm_notify(dsm_worker.options.nudge_fd);
    return;
  }
}

SIGNAL_SAFE static uint64_t first_expiry(struct dsm_region *region, uint64_t page, uint64_t end) {
  uint64_t first = DSM_NEVER;
  for (; page < end; page++) first = dsm_min(first, load_ordered(&region->expiries[page]));
  return first;
}

SIGNAL_SAFE uint64_t dsm_expiry_now(const struct dsm_region *region) { return region->expiries ? dsm_now() : 0; }

SIGNAL_SAFE void dsm_expiry_note(struct dsm_region *region, uint64_t page, uint64_t end) {
  note(first_expiry(region, page, end));
}

SIGNAL_SAFE bool dsm_expiry_passed(struct dsm_region *region, uint64_t page, uint64_t end) {
  return first_expiry(region, page, end) <= dsm_now();
}

uint64_t dsm_expiry_check(uint64_t (*expire)(struct dsm_region *region, uint64_t time)) {
  uint64_t next = load_ordered(&dsm_worker.next_expiry);
  if (next == DSM_NEVER) return DSM_NEVER;
  uint64_t now = dsm_now();
  if (next > now) return next;
  store_ordered(&dsm_worker.next_expiry, DSM_NEVER);
  for (struct dsm_region *region = dsm_registry_next(0); region; region = dsm_registry_next(region->end)) {
    if (!dsm_region_enter(region, DSM_OPEN)) continue;
    if (region->expiries) note(expire(region, now + region->expiry_guard_ns / LOOKS_PER_GUARD));
    dsm_region_leave(region);
  }
  return load_ordered(&dsm_worker.next_expiry);
}

bool dsm_expiry_may_sleep(uint64_t until) {
  store_ordered(&dsm_worker.service_sleeps_until, until);
  fence_ordered();
  return load_ordered(&dsm_worker.next_expiry) >= until;
}

void dsm_expiry_awake(void) { store_ordered(&dsm_worker.service_sleeps_until, 0); }

/* Pages are revoked in time only if the service thread gets a processor in time.  With real-time priority, it gets one
 * immediately.  The system must allow that (CAP_SYS_NICE or RLIMIT_RTPRIO). */
void dsm_expiry_raise_priority(void) {
  struct sched_param first = {.sched_priority = 1};
  if (!dsm_worker.service_runs || load_relaxed(&dsm_worker.service_realtime)) return;
  if (pthread_setschedparam(dsm_worker.service, SCHED_FIFO, &first) == 0)
    store_ordered(&dsm_worker.service_realtime, 1);
}
