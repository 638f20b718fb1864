/* Staying below the kernel's limit of memory maps (vm.max_map_count).
 *
 * Each border between two access levels costs a map.  When too many are in use, a cursor moves through the regions,
 * like the hand of a clock, and makes fragmented ranges of pages inaccessible.  The kernel then merges their maps into
 * one.  The next access to such a page faults, and the wanted table grants it without the manager.  Pinned pages stay
 * mapped.
 *
 * A few maps are kept in reserve, as pages with alternating protection.  They are freed when a page must be poisoned
 * and the process has no map left.  So an error can always be reported.
 */
#include "worker/worker.h"

#include <sys/mman.h>

#define PART_PAGES 1024    /* most pages locked at the same time */
#define LONG_RUN 64        /* a run of one level that is longer stays mapped: it costs only one map */
#define RETRY_NS 10000000u /* after a search that freed too little, wait this long for the next one */
#define FIRST_TARGET 64    /* maps to free after the first -ENOMEM; twice as many after each further one */
#define RESERVE_PAGES 128

SIGNAL_SAFE static uint8_t applied_to(struct dsm_region *region, uint64_t page) {
  return load_relaxed(&region->applied[page]);
}

SIGNAL_SAFE static uint64_t run_end(struct dsm_region *region, uint64_t page, uint64_t end) {
  uint32_t level = dsm_map_level(region, page);
  while (page < end && dsm_map_level(region, page) == level) {
    page = level == DSM_NONE ? dsm_skip_unused(region, page + 1, end) : page + 1;
  }
  return page;
}

/* Return the end of the range from `page` that can be merged: runs of up to `longest` pages, none of them pinned. */
SIGNAL_SAFE static uint64_t range_end(struct dsm_region *region, uint64_t page, uint64_t longest) {
  uint64_t limit = region->pages - page > PART_PAGES ? page + PART_PAGES : region->pages;
  uint64_t end = page;
  while (end < limit) {
    uint64_t after = run_end(region, end, region->pages - end > longest ? end + longest + 1 : region->pages);
    if (after - end > longest || after > limit) break;
    for (uint64_t p = end; p < after; p++) {
      if (applied_to(region, p) & DSM_PINNED) return end;
    }
    end = after;
  }
  return end;
}

/* Make the pages [page, end) inaccessible and return the number of borders that this removed. */
SIGNAL_SAFE static int64_t merge_pages(struct dsm_region *region, uint64_t page, uint64_t end) {
  uint64_t locked = page;
  for (; locked < end; locked++) {
    uint8_t applied = dsm_page_lock(region, locked);
    if (!(applied & DSM_PINNED)) continue;
    dsm_page_unlock(region, locked, applied); /* pinned since range_end checked it */
    break;
  }
  if (locked == page) return 0;
  int64_t before = dsm_borders(region, page, locked);
  if (dsm_protect(region, page, locked - page, DSM_NONE) == 0) {
    for (uint64_t p = page; p < locked; p++) {
      uint8_t kept = applied_to(region, p) & DSM_POISONED;
      store_relaxed(&region->applied[p], DSM_NONE | kept | DSM_LOCKED);
    }
  }
  int64_t saved = before - dsm_borders(region, page, locked);
  for (uint64_t p = page; p < locked; p++) dsm_page_unlock(region, p, applied_to(region, p));
  return saved;
}

/* Merge one range and return the page after it. */
SIGNAL_SAFE static uint64_t merge_range(struct dsm_region *region, uint64_t page, uint64_t longest, int64_t *saved) {
  if (!load_relaxed(&region->has_guards)) page = dsm_next_mapped(region, page, region->pages);
  if (page == region->pages) return page;
  uint64_t end = range_end(region, page, longest);
  if (end == page) { /* a long run, or pinned */
    end = run_end(region, page, region->pages);
    for (uint64_t p = page; (p = dsm_skip_unused(region, p, end)) < end; p++) {
      if (!(applied_to(region, p) & DSM_PINNED)) continue;
      return p + 1;
    }
    return end;
  }
  *saved += merge_pages(region, page, end);
  return end;
}

/* Move the cursor through all regions, at most once. */
SIGNAL_SAFE static int64_t merge_ranges(int64_t target, uint64_t longest) {
  int64_t saved = 0;
  uint64_t start = dsm_worker.merge_cursor;
  for (bool wrapped = false; saved < target;) {
    struct dsm_region *region = dsm_registry_next(dsm_worker.merge_cursor);
    if (!region || (wrapped && region->address >= start)) {
      if (wrapped) break;
      wrapped = true;
      dsm_worker.merge_cursor = 0;
      continue;
    }
    uint64_t next = region->end, cursor = dsm_worker.merge_cursor;
    if (dsm_region_enter(region, DSM_OPEN)) {
      uint64_t page = cursor > region->address ? (cursor - region->address) >> region->page_shift : 0;
      next = region->address + (merge_range(region, page, longest, &saved) << region->page_shift);
      dsm_region_leave(region);
    }
    dsm_worker.merge_cursor = next;
    if (wrapped && next >= start) break;
  }
  return saved;
}

/* Correct the estimate.  It drifts when two threads change the pages on both sides of a border. */
SIGNAL_SAFE static void recount(void) {
  int64_t maps = 0;
  for (struct dsm_region *region = dsm_registry_next(0); region; region = dsm_registry_next(region->end)) {
    if (!dsm_region_enter(region, DSM_OPEN)) continue;
    maps += DSM_MAPS_OF_A_REGION + region->has_tail + dsm_borders(region, 0, region->pages);
    dsm_region_leave(region);
  }
  store_relaxed(&dsm_worker.maps, maps);
}

/* Free about `target` maps, or wait for the thread that is doing so. */
SIGNAL_SAFE static void merge(int64_t target) {
  if (atomic_exchange(&dsm_worker.merging, 1)) {
    while (load_acquire(&dsm_worker.merging)) dsm_pause();
    return;
  }
  int64_t saved = merge_ranges(target, LONG_RUN);
  if (saved == 0) saved = merge_ranges(target, UINT64_MAX / 2);
  if (saved < target) {
    recount();
    store_relaxed(&dsm_worker.no_merge_until, dsm_now() + RETRY_NS);
  } else {
    atomic_fetch_sub(&dsm_worker.maps, saved);
  }
  add_relaxed(&dsm_worker.control_block->merges, (uint64_t)saved);
  store_release(&dsm_worker.merging, 0);
}

SIGNAL_SAFE void dsm_maps_free(uint32_t attempt) { merge((int64_t)FIRST_TARGET << attempt); }

SIGNAL_SAFE void dsm_maps_check(void) {
  int64_t limit = (int64_t)dsm_worker.options.map_limit;
  if (load_relaxed(&dsm_worker.maps) + 2 <= limit) return;
  if (dsm_now() >= load_relaxed(&dsm_worker.no_merge_until)) merge(limit / 32 + 8);
}

int dsm_maps_reserve(void) {
  uint64_t os_page = dsm_worker.os_page;
  if (!dsm_worker.reserve) {
    void *map = mmap(NULL, RESERVE_PAGES * os_page, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (map == MAP_FAILED) return -errno;
    dsm_worker.reserve = map;
  } else if (!load_relaxed(&dsm_worker.reserve_used)) {
    return 0;
  }
  for (uint64_t i = 1; i < RESERVE_PAGES; i += 2) mprotect(dsm_worker.reserve + i * os_page, os_page, PROT_READ);
  store_release(&dsm_worker.reserve_used, 0);
  return 0;
}

SIGNAL_SAFE bool dsm_maps_use_reserve(void) {
  if (!dsm_worker.reserve || atomic_exchange(&dsm_worker.reserve_used, 1)) return false;
  return mprotect(dsm_worker.reserve, RESERVE_PAGES * dsm_worker.os_page, PROT_NONE) == 0;
}
