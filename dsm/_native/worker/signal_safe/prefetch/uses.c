/* Finds out which of the pages that were fetched in advance a worker uses (docs/internals/plans.md).
 *
 * A fault on a probed page usually maps a whole piece, and reports all of it as used.  That would hide sparse accesses.
 * So some faults form a *sample*, in which each maps only its own page.  It goes on while they skip many pages,
 * unless their order is random.  For reads, an earlier sample must have proven that such pages are still unused at the
 * worker's next release.
 */
#include "worker/worker.h"

#define SAMPLED_FAULTS 8  /* at least */
#define OPEN_RUN 4        /* faults whose gap may be yet to come */
#define PIECES_BETWEEN 64 /* two samples, unless the worker synchronizes */
#define LONGEST_PIECE 64  /* pages; pieces are aligned */
#define LONGEST_SKIP 64   /* pages */

typedef struct dsm_probe_sample sample_t;

SIGNAL_SAFE void dsm_report_use(const struct dsm_region *region, uint64_t page, uint64_t end, bool write) {
  struct dsm_worker_control_block *control_block = dsm_worker.control_block;
  struct dsm_use *use = &control_block->uses[atomic_fetch_add(&control_block->uses_posted, 1) % DSM_USES];
  store_relaxed(&use->page, page);
  store_relaxed(&use->region, region->number);
  store_release(&use->count, (uint32_t)(end - page) << 1 | write);
}

SIGNAL_SAFE uint8_t dsm_use_piece(struct dsm_region *region, uint64_t page, uint64_t end, uint8_t level,
                                  uint32_t need) {
  if (need == DSM_READ && level == DSM_WRITE) {
    dsm_report_use(region, page, end, false);
    return DSM_READ;
  }
  dsm_report_use(region, page, end, level == DSM_WRITE);
  for (; page < end; page++) atomic_fetch_and(&region->wanted[page], (uint8_t)~DSM_PROBE);
  return level;
}

/* True if this node has the page, and the worker has not used it yet. */
SIGNAL_SAFE static bool is_unused(struct dsm_region *region, uint64_t page, uint32_t need) {
  uint8_t wanted = page < region->pages ? load_relaxed(&region->wanted[page]) : 0;
  return wanted & DSM_PROBE && (wanted & DSM_LEVEL) >= need &&
         (load_relaxed(&region->applied[page]) & DSM_LEVEL) < need;
}

/* The pages between two faults, if one of them was fetched and is still unused. */
SIGNAL_SAFE static int32_t count_skipped(struct dsm_region *region, uint64_t low, uint64_t high, uint32_t need) {
  for (uint64_t page = low + 1; page < high; page++) {
    if (is_unused(region, page, need)) return (int32_t)(high - low - 1);
  }
  return 0;
}

/* In a random order, two faults are close together only by chance, and the pages between them prove nothing. */
SIGNAL_SAFE static bool is_random(const sample_t *sample) { return 4 * sample->jumps > 3 * sample->faults; }

/* Unused pages are tolerated among reads, because long runs are cheap.  Among writes, they belong to other nodes. */
SIGNAL_SAFE static bool is_sparse(const sample_t *sample, uint32_t need) {
  return sample->faults >= SAMPLED_FAULTS && !is_random(sample) &&
         2 * sample->skipped > (need == DSM_WRITE ? 1 : 3) * (sample->faults - OPEN_RUN);
}

SIGNAL_SAFE static void extend(struct dsm_region *region, sample_t *sample, uint64_t page, uint32_t need) {
  if (sample->faults && page - sample->high <= LONGEST_SKIP) {
    sample->skipped += count_skipped(region, sample->high, page, need);
    sample->high = page;
  } else if (sample->faults && sample->low - page <= LONGEST_SKIP) {
    sample->skipped += count_skipped(region, page, sample->low, need);
    sample->low = page;
  } else {
    sample->low = sample->high = page;
    sample->jumps++;
  }
  sample->faults++;
}

SIGNAL_SAFE static bool add_fault(struct dsm_region *region, sample_t *sample, uint64_t page, uint32_t need) {
  uint32_t release = load_relaxed(&dsm_worker.releases);
  if (sample->release != release || sample->pieces == PIECES_BETWEEN) {
    *sample = (sample_t){.release = release, .is_proven = sample->is_proven || is_sparse(sample, need)};
  }
  bool is_complete = sample->faults >= SAMPLED_FAULTS;
  if (is_complete && !is_sparse(sample, need)) {
    sample->pieces++;
    return false;
  }
  if (sample->low < page && page < sample->high) { /* it fills a gap, as a walk down the next column does */
    sample->faults++;
    sample->skipped--;
    if (is_complete && !is_sparse(sample, need)) sample->is_proven = false;
    return true;
  }
  /* A piece must not cover the gaps. */
  bool is_near =
      page / LONGEST_PIECE == sample->low / LONGEST_PIECE || page / LONGEST_PIECE == sample->high / LONGEST_PIECE;
  if (is_complete && !sample->is_proven && !is_near && need == DSM_READ) return false;
  /* The pages of an exact plan say nothing about the rest. */
  if (is_unused(region, page - 1, need) || is_unused(region, page + 1, need)) extend(region, sample, page, need);
  return true;
}

SIGNAL_SAFE bool dsm_is_sampled(struct dsm_region *region, uint64_t page, uint32_t need) {
  if (atomic_exchange(&region->samples_locked, 1)) return false;
  bool is_sampled = add_fault(region, &region->samples[need == DSM_WRITE], page, need);
  store_release(&region->samples_locked, 0);
  return is_sampled;
}
