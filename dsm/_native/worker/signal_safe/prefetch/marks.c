/* Delayed marks: pages that another node may take after this worker's next read (docs/internals/plans.md).
 *
 * The manager marks such a page, and gives it the hint DSM_LEAVES.  A report from the fault handler would come before
 * the read.  So the handler only sets a timer, and the service thread then unmaps the page and reports the mark.  The
 * manager runs once, and has nothing to revoke unless another worker has mapped the page.
 *
 * Without a timer or a free entry, the handler reports the mark itself, which may cost the thread another fault.
 */
#include "worker/worker.h"

#include <sys/timerfd.h>

#define READ_NS 25000 /* for a thread to return from its fault and read one page */

void dsm_marks_open(void) { dsm_worker.mark_fd = timerfd_create(CLOCK_MONOTONIC, TFD_CLOEXEC | TFD_NONBLOCK); }

/* Clear `mark_fd` before closing it, or a child that is forked in between could close an unrelated file. */
void dsm_marks_close(void) {
  int fd = atomic_exchange(&dsm_worker.mark_fd, -1);
  if (fd >= 0) close(fd);
  for (uint32_t i = 0; i < DSM_DELAYED_MARKS; i++) store_relaxed(&dsm_worker.delayed_marks[i], 0);
}

SIGNAL_SAFE bool dsm_delay_mark(const struct dsm_region *region, uint64_t page) {
  const struct itimerspec timer = {.it_value = dsm_timespec(READ_NS)};
  uint64_t address = region->address + (page << region->page_shift);
  for (uint32_t i = 0; i < DSM_DELAYED_MARKS; i++) {
    uint64_t none = 0;
    if (!atomic_compare_exchange_strong(&dsm_worker.delayed_marks[i], &none, address)) continue;
    if (timerfd_settime(load_relaxed(&dsm_worker.mark_fd), 0, &timer, NULL) == 0) return true;
    store_ordered(&dsm_worker.delayed_marks[i], 0);
    break;
  }
  return false;
}

bool dsm_has_delayed_marks(void) {
  for (uint32_t i = 0; i < DSM_DELAYED_MARKS; i++) {
    if (load_relaxed(&dsm_worker.delayed_marks[i])) return true;
  }
  return false;
}

/* Read the timer before the entries, so that a mark that is added meanwhile gets its own expiration. */
void dsm_report_delayed_marks(void) {
  uint64_t expirations;
  if (read(load_relaxed(&dsm_worker.mark_fd), &expirations, sizeof expirations) < 0) return; /* it was set again */
  for (uint32_t i = 0; i < DSM_DELAYED_MARKS; i++) {
    _Atomic uint64_t *entry = &dsm_worker.delayed_marks[i];
    uint64_t address = load_ordered(entry) ? atomic_exchange(entry, 0) : 0;
    struct dsm_region *region = address ? dsm_registry_find(address) : NULL;
    if (!region || !dsm_region_enter(region, DSM_OPEN)) continue;
    uint64_t page = (address - region->address) >> region->page_shift;
    dsm_follow_hint(region, page);
    dsm_region_leave(region);
    dsm_report_touched(region->number, page);
  }
}
