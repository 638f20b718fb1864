/* Huge pages for frames, in workers and in the manager.
 *
 * Allocating and mapping 512 small pages of shared memory takes three times as long as one huge page.  Most systems
 * give memory files no huge pages by themselves, so a scan that fills new frames asks for them with MADV_COLLAPSE. That
 * changes no contents, so it needs no access to the pages, and a failure does no harm.
 *
 * The manager never frees only a part of a huge page (ordering rule 6).
 */
#include "common/signal_safe/huge.h"
#include "common/shared.h"
#include "shim.h"

#include <sys/mman.h>

#ifndef MADV_COLLAPSE
#define MADV_COLLAPSE 25
#endif

#define SMALL_BYTES 4096 /* the OS page of every system whose huge pages have DSM_SLAB_BYTES */
#define SMALL_PAGES (DSM_SLAB_BYTES / SMALL_BYTES)
/* A huge page looks full even if it is hardly used.  So one slab in this many keeps small pages, which only a dense
 * scan fills. */
#define SMALL_SLAB_EVERY 16
/* Small pages may be faster than a request that takes this long, as after compaction or a hypervisor's page faults. */
#define SLOW_NS 2500000
#define PAUSE_NS 250000000

/* Threads may overwrite each other's values, which only shifts a pause. */
static struct {
  _Atomic bool has_failed; /* the latest attempt has failed or was slow */
  _Atomic uint64_t paused_until;
  _Atomic uint64_t huge_ns, small_ns; /* the latest times to fill a slab; UINT64_MAX after a failure */
} attempts;

bool dsm_can_collapse(void) { return madvise(NULL, 0, MADV_COLLAPSE) == 0; }

/* The number of small pages of the slab at `address` that are in memory. */
SIGNAL_SAFE static uint64_t resident_pages(uint64_t address) {
  unsigned char flags[SMALL_PAGES];
  if (mincore((void *)address, DSM_SLAB_BYTES, flags)) return 0;
  uint64_t count = 0;
  for (size_t i = 0; i < SMALL_PAGES; i++) count += flags[i] & 1;
  return count;
}

/* The kernel needs one aligned map of the whole slab, and at least one page in it.  The temporary maps come
 * out of the reserve of maps.c. */
SIGNAL_SAFE static bool collapse(uint64_t address) {
  uint8_t *room = mmap(NULL, 2 * DSM_SLAB_BYTES, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (room == MAP_FAILED) return false;
  void *map = room + -(uintptr_t)room % DSM_SLAB_BYTES;
  bool is_huge = mremap((void *)address, 0, DSM_SLAB_BYTES, MREMAP_MAYMOVE | MREMAP_FIXED, map) == map &&
                 mprotect(map, DSM_SLAB_BYTES, PROT_READ) == 0 && dsm_populate(map, SMALL_BYTES, false) &&
                 madvise(map, DSM_SLAB_BYTES, MADV_COLLAPSE) == 0;
  munmap(room, 2 * DSM_SLAB_BYTES);
  return is_huge;
}

SIGNAL_SAFE bool dsm_fill_slab(_Atomic uint8_t *flags, uint64_t frames, uint64_t bytes, uint64_t slab) {
  uint64_t low = slab * DSM_SLAB_BYTES, high = low + DSM_SLAB_BYTES;
  /* The last slab stays small, because the manager cuts off its last page when it destroys the region. */
  if (slab % SMALL_SLAB_EVERY == 0 || high >= bytes) return false;
  uint64_t start = dsm_now();
  if (start < load_relaxed(&attempts.paused_until)) return false;
  uint64_t resident = resident_pages(frames + low);
  if (resident > SMALL_PAGES / 2) return resident == SMALL_PAGES;
  bool follows_scan = resident_pages(frames + low - DSM_SLAB_BYTES) == SMALL_PAGES ||
                      (high + DSM_SLAB_BYTES <= bytes && resident_pages(frames + high) == SMALL_PAGES);
  if (!follows_scan) return false;
  store_ordered(&flags[slab], true);
  bool is_huge = collapse(frames + low);
  uint64_t end = dsm_now();
  /* A single slow attempt may just have been preempted. */
  bool has_failed = !is_huge || (end - start > SLOW_NS && end - start > load_relaxed(&attempts.small_ns));
  store_relaxed(&attempts.huge_ns, is_huge ? end - start : UINT64_MAX);
  if (atomic_exchange(&attempts.has_failed, has_failed) && has_failed) {
    store_relaxed(&attempts.paused_until, end + PAUSE_NS);
  }
  return is_huge;
}

SIGNAL_SAFE bool dsm_map_whole(uint64_t address) { return !madvise((void *)address, DSM_SLAB_BYTES, MADV_COLLAPSE); }

SIGNAL_SAFE void dsm_fill_small(void *start, uint64_t bytes) {
  uint64_t began = dsm_now();
  dsm_populate(start, bytes, true);
  uint64_t small_ns = (dsm_now() - began) * DSM_SLAB_BYTES / bytes;
  store_relaxed(&attempts.small_ns, small_ns);
  if (small_ns > load_relaxed(&attempts.huge_ns)) store_relaxed(&attempts.paused_until, 0);
}
