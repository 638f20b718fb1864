/* Limits the extra faults that give the write log (write_log.c) its source lines.
 *
 * A fault for each page gives exact lines, but is slow.  So a worker earns one such fault in each period, and can save
 * a limited number of them.  Other faults map several pages.
 */
#include "worker/worker.h"

#define EXACT_PERIOD_NS UINT64_C(2000000)
#define EXACT_FAULTS 2048
#define INEXACT_BYTES (UINT64_C(256) << 10)
#define CLOSING_PAUSE 10 /* taking write access away delays these faults by this multiple of its time */

static _Atomic uint64_t repaid_at; /* a race between threads only grants an extra fault */

SIGNAL_SAFE static bool has_saved(uint64_t faults, uint64_t now) {
  return load_relaxed(&repaid_at) <= now + (EXACT_FAULTS - faults) * EXACT_PERIOD_NS;
}

SIGNAL_SAFE static void borrow(uint64_t ns, uint64_t now) {
  store_relaxed(&repaid_at, dsm_max(load_relaxed(&repaid_at), now) + ns);
}

SIGNAL_SAFE uint64_t dsm_logged_fault_bytes(void) {
  uint64_t now = dsm_now();
  if (!has_saved(0, now)) return INEXACT_BYTES;
  borrow(EXACT_PERIOD_NS, now);
  return 1;
}

/* The manager lets pages stay writable across a release, so a later write would get the line of an earlier one. */
void dsm_log_release(void) {
  if (!load_relaxed(&dsm_worker.has_writable_pages)) return;
  uint64_t start = dsm_now();
  if (!has_saved(EXACT_FAULTS / 2, start)) return;
  store_relaxed(&dsm_worker.has_writable_pages, false);
  sigset_t mask;
  dsm_block_signals(&mask);
  for (struct dsm_region *region = dsm_registry_next(0); region; region = dsm_registry_next(region->end)) {
    if (!region->logs_writes || !dsm_region_enter(region, DSM_OPEN)) continue;
    dsm_close_pages(region, 0, region->pages, DSM_READ);
    dsm_region_leave(region);
  }
  dsm_restore_signals(&mask);
  borrow(CLOSING_PAUSE * (dsm_now() - start), start);
}
