/* Watched pages, which another node may take after this worker's next read (docs/internals/plans.md).
 *
 * The manager marks such a page, and gives it the hint DSM_LEAVES.  A report from the fault handler would come before
 * the read.  So the handler only sets a timer, and the service thread then drops the page and reports it.  The manager
 * runs once and has nothing to revoke.
 */
#include "worker.h"

#include <sys/timerfd.h>

#define READ_NS 25000 /* for a thread to return from its fault and read one page */

/* Without a timer, all marks are reported immediately. */
void dsm_watches_open(void) { dsm_worker.watch_fd = timerfd_create(CLOCK_MONOTONIC, TFD_CLOEXEC | TFD_NONBLOCK); }

void dsm_watches_close(void) {
  if (dsm_worker.watch_fd >= 0) close(dsm_worker.watch_fd);
  dsm_worker.watch_fd = -1;
  for (uint32_t i = 0; i < DSM_WATCHES; i++) store_relaxed(&dsm_worker.watched[i], 0);
}

SIGNAL_SAFE bool dsm_watch(const struct dsm_region *region, uint64_t page) {
  const struct itimerspec timer = {.it_value = dsm_timespec(READ_NS)};
  for (uint32_t i = 0; i < DSM_WATCHES; i++) {
    uint64_t address = region->address + (page << region->page_shift), none = 0;
    if (!atomic_compare_exchange_strong(&dsm_worker.watched[i], &none, address)) continue;
    if (timerfd_settime(dsm_worker.watch_fd, 0, &timer, NULL) == 0) return true;
    store_ordered(&dsm_worker.watched[i], 0);
    break;
  }
  return false;
}

/* Reset the timer first, or it could lose a page that a thread adds meanwhile. */
void dsm_watches_expire(void) {
  uint64_t expirations;
  if (read(dsm_worker.watch_fd, &expirations, sizeof expirations) < 0) return; /* a thread has set it again */
  for (uint32_t i = 0; i < DSM_WATCHES; i++) {
    uint64_t address = load_ordered(&dsm_worker.watched[i]) ? atomic_exchange(&dsm_worker.watched[i], 0) : 0;
    struct dsm_region *region = address ? dsm_registry_find(address) : NULL;
    if (!region || !dsm_region_enter(region, DSM_OPEN)) continue;
    uint64_t page = (address - region->address) >> region->page_shift;
    dsm_follow_hint(region, page);
    dsm_region_leave(region);
    dsm_report_touched(region->number, page);
  }
}
