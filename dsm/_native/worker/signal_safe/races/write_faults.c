/* Limits the extra faults that give the write log (write_log.c) its source lines.
 *
 * A fault for each page gives exact lines, but is slow.  So a region earns one such fault in each period, and can save
 * a limited number of them.  Other faults map several pages.
 *
 * Pages can stay writable across a release, and a later write would then get the line of an earlier one.  So the
 * worker write-protects a region before it releases.  A second budget pays for the faults that this causes, and the
 * region stays writable while that is spent.
 */
#include "worker/worker.h"

#define PERIOD_NS UINT64_C(2000000)
#define SAVED_NS (2048 * PERIOD_NS)
#define INEXACT_BYTES (UINT64_C(256) << 10)
#define PROTECTION_COST 10 /* times the time that protecting takes */

/* A budget is the time at which its debt is repaid.  A race between threads only grants an extra fault. */
SIGNAL_SAFE static void borrow(_Atomic uint64_t *repaid_at, uint64_t ns, uint64_t now) {
  store_relaxed(repaid_at, dsm_max(load_relaxed(repaid_at), now) + ns);
}

SIGNAL_SAFE uint64_t dsm_logged_fault_bytes(struct dsm_region *region) {
  uint64_t now = dsm_now();
  if (load_relaxed(&region->faults_repaid_at) > now + SAVED_NS) return INEXACT_BYTES;
  borrow(&region->faults_repaid_at, PERIOD_NS, now);
  return 1;
}

/* Returns false if the region must stay writable. */
static bool try_protect(struct dsm_region *region) {
  uint64_t start = dsm_now();
  bool protects = load_relaxed(&region->protection_repaid_at) <= start + SAVED_NS / 2;
  dsm_log_release(region, protects);
  if (!protects) return false;
  uint64_t faults = atomic_exchange(&region->logged_runs, 0);
  dsm_close_pages(region, 0, region->pages, DSM_READ);
  borrow(&region->protection_repaid_at, dsm_min(faults * PERIOD_NS, SAVED_NS) + PROTECTION_COST * (dsm_now() - start),
         start);
  return true;
}

void dsm_protect_logged(void) {
  if (!load_relaxed(&dsm_worker.has_writable_pages)) return;
  store_relaxed(&dsm_worker.has_writable_pages, false);
  sigset_t mask;
  dsm_block_signals(&mask);
  for (struct dsm_region *region = dsm_registry_next(0); region; region = dsm_registry_next(region->end)) {
    if (!load_relaxed(&region->logged_runs) || !dsm_region_enter(region, DSM_OPEN)) continue;
    if (!try_protect(region)) store_relaxed(&dsm_worker.has_writable_pages, true);
    dsm_region_leave(region);
  }
  dsm_restore_signals(&mask);
}
