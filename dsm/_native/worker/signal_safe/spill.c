/* Maps the pages of a region from its spill file (docs/internals/eviction.md).
 *
 * With a spill directory, each slab is either in the region's memory file or in its spill file.  The manager moves a
 * slab only while no worker has access to it.  So inaccessible pages always map the memory file, and a page maps the
 * spill file only while it is accessible.  Both maps are duplicated from a shadow, which needs no descriptor.
 *
 * A failed system call can leave an inaccessible page that maps the spill file.  From then on the region *has strays*,
 * and every page gets a new map before it becomes accessible.
 */
#include "worker/worker.h"

#include <sys/mman.h>

#define SCAN_BYTES (UINT64_C(128) << 10) /* the shortest run that counts as a part of a scan */

int dsm_spill_open(struct dsm_region *region, int spill_fd) {
  uint64_t bytes = region->end - region->address;
  void *shadow = mmap(NULL, bytes, PROT_NONE, MAP_SHARED | MAP_NORESERVE, spill_fd, 0);
  if (shadow == MAP_FAILED) return -errno;
  dsm_exclude(shadow, bytes);
  /* By default, the kernel must read only the page that is accessed.  Reading more makes random updates thrash. */
  madvise(shadow, bytes, MADV_RANDOM);
  madvise(shadow, bytes, MADV_NOHUGEPAGE);
  region->spill_shadow = (uint64_t)shadow;
  atomic_fetch_add(&dsm_worker.maps, 1);
  return 0;
}

void dsm_spill_close(struct dsm_region *region) {
  if (!region->spill_shadow) return;
  munmap((void *)region->spill_shadow, region->end - region->address);
  atomic_fetch_sub(&dsm_worker.maps, 1);
  region->spill_shadow = 0;
}

SIGNAL_SAFE bool dsm_is_on_disk(const struct dsm_region *region, uint64_t page) {
  uint64_t slab = (page << region->page_shift) / DSM_SLAB_BYTES;
  return region->spill_shadow && load_ordered(&dsm_disk_flags(region->gate, region->pages)[slab]);
}

SIGNAL_SAFE bool dsm_may_map_disk(const struct dsm_region *region) {
  if (!region->spill_shadow) return false;
  return dsm_is_off(region->gate, DSM_PATH_CLOSED_SECTIONS) || load_ordered(&region->has_strays);
}

/* The end of the pages from `page` on that are in the same file. */
SIGNAL_SAFE static uint64_t same_file_end(const struct dsm_region *region, uint64_t page, uint64_t end) {
  uint64_t slab_pages = DSM_SLAB_BYTES >> region->page_shift, next = page - page % slab_pages + slab_pages;
  while (next < end && dsm_is_on_disk(region, next) == dsm_is_on_disk(region, page)) next += slab_pages;
  return next < end ? next : end;
}

SIGNAL_SAFE static bool remap(struct dsm_region *region, uint64_t page, uint64_t end, uint64_t shadow) {
  uint64_t offset = page << region->page_shift, bytes = (end - page) << region->page_shift;
  void *target = (void *)(region->address + offset);
  if (mremap((void *)(shadow + offset), 0, bytes, MREMAP_MAYMOVE | MREMAP_FIXED, target) == MAP_FAILED) {
    store_ordered(&region->has_strays, true);
    return false;
  }
  dsm_guards_distrust(region, page, end); /* the new map has no guards */
  return true;
}

/* Tell the kernel if new pages on the disk continue a scan.  A failure does no harm. */
SIGNAL_SAFE static void advise_scan(struct dsm_region *region, uint64_t page, uint64_t end) {
  uint64_t offset = page << region->page_shift, bytes = (end - page) << region->page_shift;
  void *start = (void *)(region->address + offset);
  bool is_next_mapped = end < region->pages && dsm_map_level(region, end);
  if (bytes >= SCAN_BYTES && (!page || dsm_map_level(region, page - 1))) {
    madvise(start, bytes, MADV_SEQUENTIAL);
    madvise(start, bytes, MADV_HUGEPAGE);                  /* the kernel then reads and maps 2 MiB at a time */
  } else if (is_next_mapped && offset % SCAN_BYTES == 0) { /* a backward scan, which the kernel does not detect */
    if (bytes == DSM_SLAB_BYTES && madvise(start, bytes, MADV_HUGEPAGE) == 0) return;
    madvise(start, bytes, MADV_WILLNEED);
  }
}

SIGNAL_SAFE static bool is_inaccessible(const struct dsm_region *region, uint64_t page) {
  return !(load_relaxed(&region->applied[page]) & DSM_LEVEL);
}

SIGNAL_SAFE bool dsm_spill_attach(struct dsm_region *region, uint64_t page, uint64_t end) {
  if (!dsm_may_map_disk(region)) return true;
  for (uint64_t stop; page < end; page = stop) {
    uint64_t limit = same_file_end(region, page, end);
    for (stop = page + 1; stop < limit && is_inaccessible(region, stop) == is_inaccessible(region, page);) stop++;
    bool is_on_disk = dsm_is_on_disk(region, page);
    if (!is_inaccessible(region, page) || !(is_on_disk || load_ordered(&region->has_strays))) continue;
    if (!remap(region, page, stop, is_on_disk ? region->spill_shadow : region->shadow)) return false;
    if (is_on_disk) advise_scan(region, page, stop);
  }
  return true;
}

SIGNAL_SAFE void dsm_spill_detach(struct dsm_region *region, uint64_t page, uint64_t end) {
  if (!dsm_may_map_disk(region)) return;
  for (uint64_t stop; page < end; page = stop) {
    stop = same_file_end(region, page, end);
    if (dsm_is_on_disk(region, page)) remap(region, page, stop, region->shadow);
  }
}
