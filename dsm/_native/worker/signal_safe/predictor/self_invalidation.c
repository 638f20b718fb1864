/* Self-invalidation: when a worker releases memory, it drops its access to the pages that another node will probably
 * take next (Lebeck and Wood, ISCA 1995).  The manager then finds nothing to revoke, and wakes no thread.
 *
 * The manager's predictor chooses the pages, with DSM_SELF_BITS.  Their wanted level stays as it is, so after a wrong
 * guess, the next access maps them again without the manager.
 */
#include "worker/worker.h"

/* If the list is full or in use, the pages simply wait for their revocation. */
SIGNAL_SAFE void dsm_drop_later(struct dsm_region *region, uint64_t page, uint64_t end) {
  if (atomic_exchange(&dsm_worker.drops_locked, 1)) return;
  struct dsm_drop *run = dsm_worker.drops, *last = run + load_relaxed(&dsm_worker.drop_count);
  while (run < last && (run->region != region || run->page > end + DSM_DROP_GAP || page > run->end + DSM_DROP_GAP))
    run++;
  if (run < last) {
    if (page < run->page) run->page = page;
    if (end > run->end) run->end = end;
  } else if (load_relaxed(&dsm_worker.drop_count) < DSM_DROP_RUNS) {
    *run = (struct dsm_drop){region, page, end};
    add_relaxed(&dsm_worker.drop_count, 1);
  }
  store_release(&dsm_worker.drops_locked, 0);
}

/* The level that a page with the byte `applied` should keep. */
static uint8_t kept_level(struct dsm_region *region, uint64_t page, uint8_t applied) {
  uint8_t level = applied & DSM_LEVEL, wanted = load_relaxed(&region->wanted[page]);
  if (applied & (DSM_PINNED | DSM_POISONED) || !(wanted & DSM_SELF_BITS)) return level;
  return wanted & DSM_SELF_INVALIDATE ? DSM_NONE : level & DSM_READ;
}

/* Lock the pages from `page` on that must drop to the same level as the first, and lower them.  Returns their end. */
static uint64_t drop_run(struct dsm_region *region, uint64_t page, uint64_t limit, uint8_t level) {
  uint64_t end = page;
  for (; end < limit; end++) {
    uint8_t applied = dsm_page_lock(region, end);
    if ((applied & DSM_LEVEL) == level || kept_level(region, end, applied) != level) {
      dsm_page_unlock(region, end, applied);
      break;
    }
    /* Only once, or a program that keeps using the page would pay for each of its calls. */
    atomic_fetch_and(&region->wanted[end], (uint8_t)~DSM_SELF_BITS);
  }
  if (end > page) dsm_change_access(region, page, end, level, -1);
  return end > page ? end : page + 1;
}

void dsm_self_invalidate(void) {
  store_relaxed(&dsm_worker.releases, load_relaxed(&dsm_worker.releases) + 1);
  if (!load_relaxed(&dsm_worker.drop_count) || atomic_exchange(&dsm_worker.drops_locked, 1)) return;
  sigset_t mask;
  dsm_block_signals(&mask);
  for (uint32_t i = 0; i < load_relaxed(&dsm_worker.drop_count); i++) {
    const struct dsm_drop run = dsm_worker.drops[i];
    if (!dsm_region_enter(run.region, DSM_OPEN)) continue;
    for (uint64_t page = run.page; page < run.end;) {
      uint8_t applied = load_relaxed(&run.region->applied[page]), level = kept_level(run.region, page, applied);
      page = level == (applied & DSM_LEVEL) ? page + 1 : drop_run(run.region, page, run.end, level);
    }
    dsm_region_leave(run.region);
  }
  dsm_restore_signals(&mask);
  store_relaxed(&dsm_worker.drop_count, 0);
  store_release(&dsm_worker.drops_locked, 0);
}

bool dsm_forget_drops(void) {
  if (atomic_exchange(&dsm_worker.drops_locked, 1)) return false;
  store_relaxed(&dsm_worker.drop_count, 0);
  store_release(&dsm_worker.drops_locked, 0);
  return true;
}
