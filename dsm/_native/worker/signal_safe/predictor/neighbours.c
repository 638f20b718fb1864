/* Guesses which other pages a fault should map together with its own, and tells the manager which ones are used.
 *
 * The node already has these pages, so mapping them early only spares the thread their signals:
 *
 *   - A fault maps the following pages that have the same level, and the preceding ones in a backward scan or a plan.
 *   - A write that continues a scan also gets their frames, as huge pages if possible.
 *   - If the manager *probes* a page, the fault maps only its piece, and reports the use of that.
 */
#include "common/signal_safe/huge.h"
#include "worker/signal_safe/profile/timer.h"
#include "worker/signal_safe/races/sampler.h"
#include "worker/worker.h"

#include <sys/mman.h>

#define NEIGHBOUR_PAGES 1024                /* a fault maps at most this many pages ... */
#define NEIGHBOUR_BYTES (UINT64_C(4) << 20) /* ... and bytes, in one mprotect */
#define CACHED_BYTES (UINT64_C(512) << 10)  /* the limit for new frames, whose zeros should stay in the cache */
#define RESIDENT_PAGES 16                   /* this many resident OS pages in a row indicate a scan */

/* ---- probes ---- */

SIGNAL_SAFE void dsm_report_use(const struct dsm_region *region, uint64_t page, uint64_t end, bool write) {
  struct dsm_worker_control_block *control_block = dsm_worker.control_block;
  struct dsm_use *use = &control_block->uses[atomic_fetch_add(&control_block->uses_posted, 1) % DSM_USES];
  store_relaxed(&use->page, page);
  store_relaxed(&use->region, region->number);
  store_release(&use->count, (uint32_t)(end - page) << 1 | write);
}

/* A piece that was fetched for writing is mapped for reading, and keeps its probe, until it is written. */
SIGNAL_SAFE static void use_piece(struct dsm_region *region, struct dsm_mapping *piece, uint32_t need) {
  bool keeps_probe = need == DSM_READ && piece->level == DSM_WRITE;
  if (keeps_probe) piece->level = DSM_READ;
  dsm_report_use(region, piece->first, piece->end, piece->level == DSM_WRITE);
  for (uint64_t page = piece->first; page < piece->end && !keeps_probe; page++) {
    atomic_fetch_and(&region->wanted[page], (uint8_t)~DSM_PROBE);
  }
}

/* ---- locking neighbours ---- */

/* Try to lock another page with this byte in the wanted table, to raise it together with those that this thread has
 * locked.  A page with another probe does not join, because its first use must fault. */
SIGNAL_SAFE static bool try_join(struct dsm_region *region, uint64_t page, uint8_t wanted, uint64_t now) {
  uint8_t applied = load_relaxed(&region->applied[page]), level = wanted & DSM_LEVEL;
  if ((applied & DSM_LOCKED) || (applied & DSM_LEVEL) >= level) return false;
  if (load_relaxed(&region->wanted[page]) != wanted) return false;
  if (!atomic_compare_exchange_strong(&region->applied[page], &applied, applied | DSM_LOCKED)) return false;
  if (load_ordered(&region->wanted[page]) == wanted && dsm_wanted_level(region, page, now) == level) return true;
  dsm_page_unlock(region, page, applied);
  return false;
}

/* Lock the next page in the direction `step`, which comes at most `room` pages after `last`.  Random reads leave single
 * mapped pages among those that arrive later, so a page may be skipped.  Returns how many pages were locked. */
SIGNAL_SAFE static uint64_t join_next(struct dsm_region *region, uint64_t last, uint64_t step, uint64_t room,
                                      uint8_t wanted, uint64_t now) {
  if (room && try_join(region, last + step, wanted, now)) return 1;
  if (room < 2 || (wanted & DSM_LEVEL) != DSM_READ || !try_join(region, last + 2 * step, wanted, now)) return 0;
  uint8_t applied = DSM_READ;
  if (atomic_compare_exchange_strong(&region->applied[last + step], &applied, DSM_READ | DSM_LOCKED)) {
    if (dsm_wanted_level(region, last + step, now) == DSM_READ) return 2;
    dsm_page_unlock(region, last + step, DSM_READ);
  }
  dsm_page_unlock(region, last + 2 * step, load_relaxed(&region->applied[last + 2 * step]));
  return 0;
}

/* How many pages before `page` a fault may map: none, unless they were planned or it continues a backward scan. */
SIGNAL_SAFE static uint64_t reach_back(struct dsm_region *region, uint64_t page, uint8_t wanted, uint64_t most) {
  uint8_t next = page + 1 < region->pages ? load_relaxed(&region->applied[page + 1]) & DSM_LEVEL : DSM_NONE;
  bool is_scan = next && next >= (wanted & DSM_LEVEL);
  if (!is_scan && !(wanted & DSM_SELF_BITS)) return 0;
  if (dsm_is_on_disk(region, page)) return (page << region->page_shift) % DSM_SLAB_BYTES >> region->page_shift;
  return page < most ? page : most - 1;
}

/* Extend the locked page [first, end) by pages whose bytes in the wanted table equal `wanted`.  Without a probe, the
 * run grows by at most `most_bytes` in each direction. */
SIGNAL_SAFE static void lock_neighbours(struct dsm_region *region, uint64_t *first, uint64_t *end, uint8_t wanted,
                                        uint64_t most_bytes, uint64_t now) {
  uint64_t page = *first, most = dsm_min(((most_bytes - 1) >> region->page_shift) + 1, NEIGHBOUR_PAGES);
  uint8_t probe = wanted >> DSM_PROBE_SHIFT;
  if (probe) most = UINT64_C(1) << (probe - 1);
  uint64_t low = page - (probe ? page % most : reach_back(region, page, wanted, most));
  uint64_t high = dsm_min((probe ? low : page) + most, region->pages);
  for (uint64_t count; (count = join_next(region, *end - 1, 1, high - *end, wanted, now));) *end += count;
  for (uint64_t count; (count = join_next(region, *first, UINT64_MAX, *first - low, wanted, now));) *first -= count;
}

/* ---- scans that write ---- */

/* Find out whether a write to an unmapped page continues a scan.  The pages before it must have frames, and enough
 * pages after it must be granted for prepare_writes to help. */
SIGNAL_SAFE static enum dsm_scan scan_at(const struct dsm_region *region, uint64_t page) {
  uint64_t offset = page << region->page_shift, behind = RESIDENT_PAGES * dsm_worker.os_page;
  uint64_t ahead = page + (behind >> region->page_shift);
  if (dsm_is_on_disk(region, page) || offset < behind || ahead >= region->pages) return NO_SCAN;
  if ((load_relaxed(&region->wanted[ahead]) & DSM_LEVEL) != DSM_WRITE) return NO_SCAN;
  unsigned char is_resident[RESIDENT_PAGES + 1];
  if (mincore((void *)(region->address + offset - behind), behind + dsm_worker.os_page, is_resident)) return NO_SCAN;
  for (size_t i = 0; i < RESIDENT_PAGES; i++) {
    if (!(is_resident[i] & 1)) return NO_SCAN;
  }
  return is_resident[RESIDENT_PAGES] & 1 ? SCAN_OF_FRAMES : SCAN_OF_HOLES;
}

/* The caller holds the page's lock.  That can delay a revocation, but keeps the manager from splitting the slab. */
SIGNAL_SAFE static bool try_huge(const struct dsm_region *region, uint64_t page) {
  _Atomic uint8_t *flags = dsm_slab_flags(region->gate, region->pages);
  uint64_t slab = (page << region->page_shift) / DSM_SLAB_BYTES;
  return flags && dsm_fill_slab(flags, region->shadow, region->end - region->address, slab);
}

/* A scan that got its access to a huge page in parts has mapped it in small pages.  After the last part, map it whole.
 * While `page` is locked and accessible, the manager cannot split the slab. */
SIGNAL_SAFE static bool complete_huge(struct dsm_region *region, uint64_t page, uint64_t end) {
  _Atomic uint8_t *flags = dsm_slab_flags(region->gate, region->pages);
  uint64_t offset = page << region->page_shift, slab = offset / DSM_SLAB_BYTES;
  if (!flags || offset % DSM_SLAB_BYTES == 0 || end << region->page_shift != (slab + 1) * DSM_SLAB_BYTES) return false;
  uint8_t applied = dsm_page_lock(region, page);
  bool is_huge = applied & DSM_LEVEL && load_ordered(&flags[slab]) && !load_relaxed(&region->has_guards) &&
                 dsm_map_whole(region->address + slab * DSM_SLAB_BYTES);
  dsm_page_unlock(region, page, applied);
  return is_huge;
}

/* A scan stops at the end of each slab that may get a huge page, so that the next slab is still empty. */
SIGNAL_SAFE static uint64_t most_bytes_for(const struct dsm_region *region, uint64_t page, enum dsm_scan scan) {
  uint64_t most = scan == SCAN_OF_HOLES ? CACHED_BYTES : NEIGHBOUR_BYTES;
  uint64_t rest = DSM_SLAB_BYTES - (page << region->page_shift) % DSM_SLAB_BYTES;
  return scan != NO_SCAN && rest < most && dsm_slab_flags(region->gate, region->pages) ? rest : most;
}

/* The kernel maps the neighbours of a page that is read, but faults on each page that is written.  Spare a scan these
 * faults, except on the last pages: only real accesses to them show that the scan continues. */
SIGNAL_SAFE static void prepare_writes(const struct dsm_region *region, uint64_t page, uint64_t end,
                                       enum dsm_scan scan) {
  uint64_t bytes = (end - page) << region->page_shift, tail = RESIDENT_PAGES * dsm_worker.os_page;
  if (bytes <= tail) return;
  void *start = (void *)(region->address + (page << region->page_shift));
  if (scan == SCAN_OF_HOLES) {
    dsm_fill_small(start, bytes - tail);
  } else {
    dsm_populate(start, bytes - tail, false);
  }
}

/* ---- for the fault handler ---- */

SIGNAL_SAFE void dsm_add_neighbours(struct dsm_region *region, struct dsm_mapping *mapping, uint32_t need,
                                    uint64_t now) {
  uint64_t page = mapping->page;
  uint8_t level = mapping->level, applied = load_relaxed(&region->applied[page]) & DSM_LEVEL;
  uint8_t bits = load_relaxed(&region->wanted[page]) & (DSM_PROBE | DSM_SELF_BITS);
  if (level == DSM_WRITE && !applied && !(bits & DSM_SELF_BITS)) mapping->scan = scan_at(region, page);
  if (mapping->scan == SCAN_OF_HOLES && dsm_is_timing()) mapping->allocating_since = dsm_now();
  if (mapping->scan == SCAN_OF_HOLES && try_huge(region, page)) mapping->scan = SCAN_OF_FRAMES;
  bool is_logged = region->logs_writes && need == DSM_WRITE;
  uint64_t most = is_logged ? dsm_logged_fault_bytes(region) : most_bytes_for(region, page, mapping->scan);
  bool is_armed = dsm_is_armed(region); /* the race check wants a fault for any other access */
  if (!is_armed) lock_neighbours(region, &mapping->first, &mapping->end, level | bits, most, now);
  if (bits & DSM_PROBE) use_piece(region, mapping, need);
  if (is_armed) mapping->level &= need;
  if (bits & DSM_SELF_BITS) dsm_drop_later(region, mapping->first, mapping->end);
}

SIGNAL_SAFE void dsm_prepare_neighbours(struct dsm_region *region, const struct dsm_mapping *mapping) {
  if (mapping->scan != NO_SCAN && mapping->level == DSM_WRITE) {
    bool is_huge = mapping->scan == SCAN_OF_FRAMES && complete_huge(region, mapping->page, mapping->end);
    if (!is_huge) prepare_writes(region, mapping->page, mapping->end, mapping->scan);
  }
  if (dsm_is_timing()) dsm_timer_claim(region);
  if (mapping->allocating_since) dsm_timer_exclude(mapping->allocating_since); /* private memory costs this too */
}
