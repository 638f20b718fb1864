/* Installs or removes the guards of many scattered pages with one system call.
 *
 * A batch keeps its pages locked until it is flushed, and never waits for a lock.  It takes only pages that need
 * nothing but a change of their guard.  Its caller then deals with the others in the usual way.
 */
#include "worker/worker.h"

/* True if changing its guard takes a locked page to its wanted level. */
SIGNAL_SAFE static bool is_suitable(const struct dsm_batch *batch, uint64_t page, uint8_t applied) {
  struct dsm_region *region = batch->region;
  uint8_t level = dsm_wanted_level(region, page, 0), guard = dsm_guard_of(region, page);
  if (level != batch->level || load_ordered(&region->refusal) || dsm_may_map_disk(region)) return false;
  if (level == DSM_NONE) return applied && !guard;
  if (level == DSM_WRITE && region->logs_writes) return false;
  return !applied && guard == level;
}

SIGNAL_SAFE void dsm_batch_add(struct dsm_batch *batch, uint64_t page, uint64_t end) {
  struct dsm_region *region = batch->region;
  if (!region->batches_guards || !load_relaxed(&region->has_guards) || end - page > DSM_GUARDED_RUN) return;
  for (; page < end && page < region->pages; page++) {
    uint8_t applied = load_relaxed(&region->applied[page]) & DSM_LEVEL; /* not pinned, poisoned or locked */
    if (!atomic_compare_exchange_strong(&region->applied[page], &applied, applied | DSM_LOCKED)) continue;
    if (!is_suitable(batch, page, applied)) {
      dsm_page_unlock(region, page, applied);
      continue;
    }
    batch->pages[batch->count++] = page;
    if (batch->count == DSM_BATCH_PAGES) dsm_batch_flush(batch);
  }
}

SIGNAL_SAFE void dsm_batch_flush(struct dsm_batch *batch) {
  bool is_done = batch->count && dsm_guards_change(batch) == 0;
  for (uint64_t *page = batch->pages; page < batch->pages + batch->count; page++) {
    if (is_done) {
      dsm_page_unlock(batch->region, *page, batch->level);
    } else {
      dsm_change_access(batch->region, *page, *page + 1, batch->level, -1);
    }
  }
  batch->count = 0;
}
