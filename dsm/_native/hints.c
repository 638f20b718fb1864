/* The worker's part in prefetch plans (plans.c).  All of it is optional: it only saves time.
 *
 *   - The worker reports its first use of pages that were fetched, so that the manager can learn what it needs.
 *   - When a thread is done with pages that another node will probably take next, it drops its access to them in
 *     advance.  The manager then finds nothing to revoke, and wakes no thread.  The wanted level stays as it is, so
 *     after a wrong guess, the next access maps the pages again without the manager.
 */
#include "worker.h"

#define SHORT_RUN 16
#define KEPT_RELEASES 8

SIGNAL_SAFE void dsm_report_use(const struct dsm_region *region, uint64_t page, uint64_t end, bool write) {
  struct dsm_worker_board *board = dsm_worker.board;
  struct dsm_use *use = &board->uses[atomic_fetch_add(&board->uses_posted, 1) % DSM_USES];
  store_relaxed(&use->page, page);
  store_relaxed(&use->region, region->number);
  store_release(&use->count, (uint32_t)(end - page) << 1 | write);
}

SIGNAL_SAFE void dsm_remember_passing(struct dsm_region *region, uint64_t page, uint64_t end) {
  if (atomic_exchange(&dsm_worker.passing_locked, 1)) return;
  struct dsm_passing *run = dsm_worker.passing, *last = run + load_relaxed(&dsm_worker.passing_count);
  while (run < last && (run->region != region || run->page > end || page > run->end)) run++;
  if (run < last) {
    *run = (struct dsm_passing){region, page < run->page ? page : run->page, end > run->end ? end : run->end, 0};
  } else if (load_relaxed(&dsm_worker.passing_count) < DSM_PASSING_RUNS) {
    *run = (struct dsm_passing){region, page, end, 0};
    add_relaxed(&dsm_worker.passing_count, 1);
  }
  store_release(&dsm_worker.passing_locked, 0);
}

/* The level that a page's hint suggests; the level of its locked byte `applied` if there is nothing to drop. */
static uint8_t suggested(struct dsm_region *region, uint64_t page, uint8_t applied) {
  uint8_t hint = applied & (DSM_PINNED | DSM_POISONED) ? 0 : load_relaxed(&region->wanted[page]) & DSM_RELEASE_HINTS;
  return applied & (hint & DSM_LEAVES ? DSM_NONE : hint ? DSM_READ : DSM_LEVEL);
}

static void drop_access(struct dsm_region *region, uint64_t page, uint64_t end) {
  while (page < end) {
    uint64_t first = page++;
    uint8_t applied = dsm_page_lock(region, first), level = suggested(region, first, applied);
    if (level == (applied & DSM_LEVEL)) {
      dsm_page_unlock(region, first, applied);
      continue;
    }
    for (; page < end; page++) {
      uint8_t next = dsm_page_lock(region, page);
      if (next == applied && suggested(region, page, next) == level) continue;
      dsm_page_unlock(region, page, next);
      break;
    }
    /* Only once, or a program that keeps using the pages would pay for each of its calls. */
    for (uint64_t p = first; p < page; p++) atomic_fetch_and(&region->wanted[p], (uint8_t)~DSM_RELEASE_HINTS);
    dsm_change_access(region, first, page, level, -1);
  }
}

static bool has_access_to_drop(struct dsm_region *region, uint64_t page, uint64_t end) {
  for (; page < end; page++) {
    uint8_t applied = load_relaxed(&region->applied[page]);
    if (suggested(region, page, applied) != (applied & DSM_LEVEL)) return true;
  }
  return false;
}

/* A short run stays in the list for some releases, because the manager may give it a new hint.  Signals are
 * blocked only to lock pages: a handler that faults before that skips the list, and can enter the region too. */
void dsm_drop_passing(void) {
  if (!load_relaxed(&dsm_worker.passing_count) || atomic_exchange(&dsm_worker.passing_locked, 1)) return;
  sigset_t mask;
  bool is_blocked = false;
  uint32_t kept = 0;
  for (uint32_t i = 0; i < load_relaxed(&dsm_worker.passing_count); i++) {
    struct dsm_passing run = dsm_worker.passing[i];
    if (!dsm_region_enter(run.region, DSM_OPEN)) continue;
    if (has_access_to_drop(run.region, run.page, run.end)) {
      if (!is_blocked) dsm_block_signals(&mask);
      is_blocked = true;
      drop_access(run.region, run.page, run.end);
    }
    dsm_region_leave(run.region);
    bool is_kept = run.end - run.page <= SHORT_RUN && ++run.releases < KEPT_RELEASES && kept < DSM_PASSING_RUNS / 2;
    if (is_kept) dsm_worker.passing[kept++] = run;
  }
  store_relaxed(&dsm_worker.passing_count, kept);
  store_release(&dsm_worker.passing_locked, 0);
  if (is_blocked) dsm_restore_signals(&mask);
}
