/* Page locks, and changing the access to locked pages.
 *
 * The page lock is the bit DSM_LOCKED in the page's applied byte.  A thread reads the wanted level only after it has
 * locked the page.  Otherwise a grant and a later revocation could be applied in the wrong order (shared.h).
 *
 * An mprotect that fails may have changed a part of its range.  The applied byte then keeps the higher of the old and
 * the new level, so that the kernel never allows more than the byte says.
 */
#include "worker/worker.h"

#include <sys/mman.h>

#define RUN_PAGES 4096 /* most pages in a locked run */

SIGNAL_SAFE uint8_t dsm_page_lock(struct dsm_region *region, uint64_t page) {
  uint8_t old;
  /* Sequentially consistent, like the load of `wanted` that follows: see shared.h. */
  while ((old = atomic_fetch_or(&region->applied[page], DSM_LOCKED)) & DSM_LOCKED) dsm_pause();
  return old;
}

SIGNAL_SAFE void dsm_page_unlock(struct dsm_region *region, uint64_t page, uint8_t applied) {
  /* Release order is enough to publish that the mprotect is over.  A manager that still reads the old byte posts an
   * unnecessary command, which does no harm. */
  store_release(&region->applied[page], applied & (uint8_t)~DSM_LOCKED);
}

SIGNAL_SAFE uint8_t dsm_wanted_level(struct dsm_region *region, uint64_t page, uint64_t now) {
  if (!dsm_gate_is_open(region->gate, page) || dsm_is_retired(region, page)) return DSM_NONE;
  uint8_t level = load_ordered(&region->wanted[page]) & DSM_LEVEL;
  if (level == DSM_READ && region->expiries && load_ordered(&region->expiries[page]) <= now) return DSM_NONE;
  return level;
}

SIGNAL_SAFE uint64_t dsm_next_mapped(struct dsm_region *region, uint64_t page, uint64_t end) {
  return dsm_next_exceeding(dsm_zones_of(region), region->applied, page, end, DSM_NONE);
}

/* ---- locking runs of pages with the same wanted level ---- */

SIGNAL_SAFE uint64_t dsm_lock_run(struct dsm_region *region, uint64_t page, uint64_t end, uint8_t level, bool lower,
                                  uint64_t now) {
  if (end - page > RUN_PAGES) end = page + RUN_PAGES;
  for (page++; page < end; page++) {
    uint8_t applied = dsm_page_lock(region, page);
    if (dsm_wanted_level(region, page, now) == level && (!lower || (applied & DSM_LEVEL) > level)) continue;
    dsm_page_unlock(region, page, applied);
    break;
  }
  return page;
}

/* ---- changing the access ---- */

/* Count the borders between two levels in [page, end) and at both its ends.  Each border costs a memory map. */
SIGNAL_SAFE int64_t dsm_borders(struct dsm_region *region, uint64_t page, uint64_t end) {
  int64_t borders = 0;
  uint32_t last = page ? dsm_map_level(region, page - 1) : dsm_map_level(region, page);
  end += end < region->pages;
  for (; page < end; page++) {
    if (last == DSM_NONE && (page = dsm_skip_unused(region, page, end)) == end) break;
    uint32_t level = dsm_map_level(region, page);
    borders += level != last;
    last = level;
  }
  return borders;
}

SIGNAL_SAFE static int protect_map(struct dsm_region *region, uint64_t page, uint64_t count, uint32_t level) {
  int protection = level == DSM_WRITE ? PROT_READ | PROT_WRITE : level == DSM_READ ? PROT_READ : PROT_NONE;
  if (load_ordered(&region->refusal)) protection &= ~PROT_WRITE;
  add_relaxed(&dsm_worker.control_block->mprotects, 1);
  void *start = (void *)(region->address + (page << region->page_shift));
  int result = mprotect(start, count << region->page_shift, protection) ? -errno : 0;
  if (result < 0) dsm_guards_distrust(region, page, page + count);
  return result;
}

SIGNAL_SAFE int dsm_protect(struct dsm_region *region, uint64_t page, uint64_t count, uint32_t level) {
  if (level != DSM_NONE && !dsm_spill_attach(region, page, page + count)) return -EAGAIN;
  int result = protect_map(region, page, count, level);
  if (result < 0 && dsm_may_map_disk(region)) store_ordered(&region->has_strays, true);
  if (result == 0 && level == DSM_NONE) dsm_spill_detach(region, page, page + count);
  return result < 0 ? result : dsm_guards_remove(region, page, page + count);
}

/* ---- scattered pages: guards instead of further memory maps ---- */

#define GUARDED_BLOCK 256   /* pages around a new one that get guards together */
#define UNGUARDED_MAPS 4096 /* a region gets its first guards when the worker uses more maps */

SIGNAL_SAFE static bool wants_guards(struct dsm_region *region, uint64_t count) {
  if (!region->guards || count > DSM_GUARDED_RUN || load_ordered(&region->refusal)) return false;
  if (dsm_may_map_disk(region)) return false;
  return load_relaxed(&region->has_guards) || load_relaxed(&dsm_worker.maps) > UNGUARDED_MAPS;
}

/* True if all these pages have exactly this applied level and guard, and no poison. */
SIGNAL_SAFE static bool all_have(struct dsm_region *region, uint64_t page, uint64_t end, uint8_t level, uint8_t guard) {
  for (; page < end; page++) {
    if ((load_relaxed(&region->applied[page]) & (DSM_LEVEL | DSM_POISONED)) != level) return false;
    if (dsm_guard_of(region, page) != guard) return false;
  }
  return true;
}

/* Try to lock an inaccessible page that has this guard. */
SIGNAL_SAFE static bool try_lock_closed(struct dsm_region *region, uint64_t page, uint8_t guard) {
  uint8_t applied = DSM_NONE;
  if (!atomic_compare_exchange_strong(&region->applied[page], &applied, DSM_LOCKED)) return false;
  if (dsm_guard_of(region, page) == guard) return true;
  dsm_page_unlock(region, page, DSM_NONE);
  return false;
}

/* If the locked pages [page, end) are inaccessible, guard them and their neighbours, and raise their map to `level`. */
SIGNAL_SAFE static void guard_block(struct dsm_region *region, uint64_t page, uint64_t end, uint8_t level) {
  uint8_t guard = dsm_guard_of(region, page);
  if (guard > DSM_READ || guard >= level || !all_have(region, page, end, DSM_NONE, guard)) return;
  uint64_t low = page, high = end;
  while (low % GUARDED_BLOCK && try_lock_closed(region, low - 1, guard)) low--;
  while (high % GUARDED_BLOCK && high < region->pages && try_lock_closed(region, high, guard)) high++;
  if (high - low == end - page) return;
  int64_t before = dsm_borders(region, low, high);
  if (dsm_guards_install(region, low, high, level) == 0) protect_map(region, low, high - low, level);
  atomic_fetch_add(&dsm_worker.maps, dsm_borders(region, low, high) - before);
  while (low < page) dsm_page_unlock(region, low++, DSM_NONE);
  while (end < high) dsm_page_unlock(region, end++, DSM_NONE);
}

/* Like dsm_protect, but only install or remove guards if that is enough. */
SIGNAL_SAFE static int set_level(struct dsm_region *region, uint64_t page, uint64_t end, uint8_t level) {
  bool is_guarded = level != DSM_NONE && all_have(region, page, end, DSM_NONE, level);
  if (is_guarded && !load_ordered(&region->refusal) && !dsm_may_map_disk(region)) {
    return dsm_guards_remove(region, page, end);
  }
  if (level == DSM_NONE && wants_guards(region, end - page)) {
    uint8_t old = dsm_map_level(region, page);
    if (old && all_have(region, page, end, old, 0) && dsm_guards_install(region, page, end, old) == 0) return 0;
  }
  return dsm_protect(region, page, end - page, level);
}

/* ---- poison, and the whole change ---- */

/* Map the page's frame over the poison.  mremap with an old size of 0 duplicates a shared map (mremap(2)). */
SIGNAL_SAFE int dsm_unpoison(struct dsm_region *region, uint64_t page) {
  uint64_t offset = page << region->page_shift, bytes = UINT64_C(1) << region->page_shift;
  void *target = (void *)(region->address + offset);
  void *source = (void *)(region->shadow + offset);
  if (mremap(source, 0, bytes, MREMAP_MAYMOVE | MREMAP_FIXED, target) == MAP_FAILED) return -errno;
  dsm_exclude(target, bytes);
  if (region->guards) store_relaxed(&region->guards[page], 0);
  atomic_fetch_sub(&region->poisoned_pages, 1);
  return 0;
}

/* Remove all poison from the locked pages [page, end).  A thread that gets access to a page must see its frame, even if
 * another thread's access to the page failed. */
SIGNAL_SAFE static int unpoison_run(struct dsm_region *region, uint64_t page, uint64_t end) {
  int result = 0;
  for (; page < end && result == 0; page++) {
    uint8_t applied = load_relaxed(&region->applied[page]);
    if (!(applied & DSM_POISONED)) continue;
    result = dsm_unpoison(region, page);
    if (result == 0) store_relaxed(&region->applied[page], applied & (DSM_PINNED | DSM_LOCKED));
  }
  return result;
}

SIGNAL_SAFE int dsm_change_access(struct dsm_region *region, uint64_t page, uint64_t end, uint8_t level, int pin) {
  if (region->logs_writes && level == DSM_WRITE && !all_have(region, page, end, DSM_WRITE, 0))
    dsm_log_write(region, page, end);
  if (wants_guards(region, end - page)) guard_block(region, page, end, level);
  int64_t before = dsm_borders(region, page, end);
  bool expires = level == DSM_READ && region->expiries;
  if (expires) dsm_expiry_note(region, page, end);
  int result = level != DSM_NONE && load_relaxed(&region->poisoned_pages) ? unpoison_run(region, page, end) : 0;
  if (result < 0) result = -EAGAIN;
  /* A pin needs an mprotect, because after a failure, the map below a guard may allow less than its record says. */
  if (result == 0)
    result = pin > 0 ? dsm_protect(region, page, end - page, level) : set_level(region, page, end, level);
  if (expires && result == 0 && dsm_expiry_passed(region, page, end)) { /* this thread was preempted for too long */
    result = dsm_protect(region, page, end - page, DSM_NONE);
    if (result == 0) level = DSM_NONE;
  }
  for (uint64_t p = page; p < end; p++) {
    uint8_t old = load_relaxed(&region->applied[p]);
    uint8_t now = result == -EAGAIN || (result < 0 && (old & DSM_LEVEL) > level) ? old & DSM_LEVEL : level;
    uint8_t kept = old & DSM_POISONED;
    kept |= pin < 0 ? old & DSM_PINNED : pin ? DSM_PINNED : 0;
    /* Store all levels before unlocking any page, so that no thread changes one while dsm_borders counts. */
    store_relaxed(&region->applied[p], now | kept | DSM_LOCKED);
  }
  atomic_fetch_add(&dsm_worker.maps, dsm_borders(region, page, end) - before);
  for (uint64_t p = page; p < end; p++) dsm_page_unlock(region, p, load_relaxed(&region->applied[p]));
  return result;
}

SIGNAL_SAFE void dsm_close_pages(struct dsm_region *region, uint64_t page, uint64_t end, uint8_t level) {
  while ((page = dsm_next_mapped(region, page, end)) < end) {
    uint64_t after = page;
    for (; after < end && after - page < RUN_PAGES; after++) {
      uint8_t applied = dsm_page_lock(region, after);
      if ((applied & DSM_LEVEL) > level && !(applied & (DSM_PINNED | DSM_POISONED))) continue;
      dsm_page_unlock(region, after, applied);
      break;
    }
    if (after > page) dsm_change_access(region, page, after, level, -1);
    page = after > page ? after : page + 1;
  }
}
