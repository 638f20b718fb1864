/* Changes of access in advance, mostly for prefetch plans (plans.c).  All of it is optional: it only saves time.
 *
 *   - When a thread is done with pages that another node will probably take next, it drops its access to them in
 *     advance.  The manager then finds nothing to revoke, and wakes no thread.  The wanted level stays as it is, so
 *     after a wrong guess, the next access maps the pages again without the manager.
 *   - If the same pages are back when a thread gets its next grant, it maps them, which saves a signal.
 *   - A thread that walks over many short planned runs maps the next ones with each fault.
 *   - At a barrier, a forecast replaces both guesses for pages that move periodically (forecast.h).
 *   - While other nodes keep reading a region without write faults in this worker, it drops write access around the
 *     pages that they ask for.
 */
#include "worker/worker.h"

#include <sys/mman.h>

#define KEPT_RELEASES 8
#define STEADY_CHANGES 3                  /* after which the pages of a short run get their own memory maps */
#define EXACT_DOWNGRADES 4                /* not widened after a write fault; one revocation may have as many */
#define FIRST_REACH (UINT64_C(256) << 10) /* bytes that the next one adds on either side */
#define MOST_DOUBLINGS 5                  /* of that reach */
#define PENALTY 4                         /* further exact downgrades for each fault that widening may have caused */
#define MOST_PENALTY 4096

/* After WALK_RUNS short runs that each began at most WALK_STEP pages after the previous one, a fault maps the runs in
 * the next WALK_REACH pages.  Their maps must fit into the reserve above `map_limit`. */
#define WALK_RUNS 4
#define WALK_STEP 64
#define WALK_REACH 256

SIGNAL_SAFE static void remember_passing(struct dsm_region *region, uint64_t page, uint64_t end) {
  if (atomic_exchange(&dsm_worker.passing_locked, 1)) return;
  struct dsm_passing *run = dsm_worker.passing, *last = run + load_relaxed(&dsm_worker.passing_count);
  while (run < last && (run->region != region || run->page > end || page > run->end)) run++;
  if (run < last) {
    if (page < run->page) run->page = page;
    if (end > run->end) run->end = end;
    run->releases = 0;
  } else if (load_relaxed(&dsm_worker.passing_count) < DSM_PASSING_RUNS) {
    *run = (struct dsm_passing){.region = region, .page = page, .end = end};
    add_relaxed(&dsm_worker.passing_count, 1);
  }
  store_release(&dsm_worker.passing_locked, 0);
}

/* ---- changing access in advance ---- */

enum occasion { AT_RELEASE = 1, AT_GRANT = 2, NEAR_DOWNGRADE = 4, WITH_FORECAST = 8 /* added to the first two */ };

/* The level that a page with the byte `applied` will probably need next. */
SIGNAL_SAFE static uint8_t guessed(struct dsm_region *region, uint64_t page, uint8_t applied, enum occasion when) {
  uint8_t level = applied & DSM_LEVEL;
  if (applied & (DSM_PINNED | DSM_POISONED)) return level;
  if (when == NEAR_DOWNGRADE) return level & DSM_READ;
  uint8_t wanted = load_relaxed(&region->wanted[page]);
  int limit = -ENOENT;
  if (when & WITH_FORECAST) limit = dsm_forecast(&dsm_worker.node->forecasts, region->number, page, when & AT_RELEASE);
  if (limit < 0) {
    if (!(wanted & DSM_RELEASE_HINTS)) return level;
    /* At a grant, a new hint suggests that the page has come back. */
    limit = when & AT_GRANT ? DSM_WRITE : wanted & DSM_LEAVES ? DSM_NONE : DSM_READ;
  }
  if (when & AT_RELEASE) return level & (uint8_t)limit;
  if (wanted & (DSM_PROBE | DSM_MARK)) return level; /* its first use must fault */
  return level | (dsm_wanted_level(region, page, DSM_NEVER) & (uint8_t)limit);
}

/* Find the next page that seems to need a change, without locking it. */
SIGNAL_SAFE static uint64_t next_change(struct dsm_region *region, uint64_t page, uint64_t end, enum occasion when) {
  for (; page < end; page++) {
    uint8_t applied = load_relaxed(&region->applied[page]);
    if (guessed(region, page, applied, when) != (applied & DSM_LEVEL)) break;
  }
  return page;
}

SIGNAL_SAFE static uint32_t bit_of(uint64_t page) { return 1u << page % 32; }

/* Returns the bits of the pages that it changed one at a time. */
SIGNAL_SAFE static uint32_t apply_guess(struct dsm_region *region, uint64_t page, uint64_t end, enum occasion when) {
  uint32_t singles = 0;
  while ((page = next_change(region, page, end, when)) < end) {
    uint64_t first = page++;
    uint8_t applied = dsm_page_lock(region, first), level = guessed(region, first, applied, when);
    if (level == (applied & DSM_LEVEL)) {
      dsm_page_unlock(region, first, applied);
      continue;
    }
    for (; page < end; page++) {
      uint8_t next = dsm_page_lock(region, page);
      if ((next & DSM_LEVEL) != level && guessed(region, page, next, when) == level) continue;
      dsm_page_unlock(region, page, next);
      break;
    }
    /* Only once, or a program that keeps using the pages would pay for each of its calls. */
    for (uint64_t p = first; when & AT_RELEASE && p < page; p++) {
      atomic_fetch_and(&region->wanted[p], (uint8_t)~DSM_RELEASE_HINTS);
    }
    dsm_change_access(region, first, page, level, -1);
    if (page == first + 1) singles |= bit_of(first);
  }
  return singles;
}

void dsm_follow_hint(struct dsm_region *region, uint64_t page) { apply_guess(region, page, page + 1, AT_RELEASE); }

/* Races between threads can only spoil a guess. */
SIGNAL_SAFE void dsm_mapped_planned(struct dsm_region *region, uint64_t page, uint64_t end) {
  uint64_t previous = load_relaxed(&region->walk_end);
  bool is_walk = end - page <= DSM_FAST_RUN && page - previous <= WALK_STEP && !region->expiries;
  is_walk = is_walk && !dsm_is_on_disk(region, page);
  uint32_t runs = is_walk ? load_relaxed(&region->walk_runs) + 1 : 0;
  if (runs >= WALK_RUNS) {
    uint64_t reach = end + WALK_REACH < region->pages ? end + WALK_REACH : region->pages;
    if (next_change(region, end, reach, AT_GRANT) < reach) {
      apply_guess(region, end, reach, AT_GRANT);
      end = reach;
      page = previous; /* the whole walk takes one place in the list */
    }
  }
  remember_passing(region, page, end);
  store_relaxed(&region->walk_runs, runs);
  store_relaxed(&region->walk_end, end);
}

/* ---- passing runs ---- */

static void advise(const struct dsm_region *region, uint64_t page, uint64_t end, int advice) {
  if (end > region->pages) end = region->pages;
  if (page >= end || dsm_may_map_disk(region)) return; /* on a disk, advice controls the kernel's read-ahead */
  madvise((void *)(region->address + (page << region->page_shift)), (end - page) << region->page_shift, advice);
}

/* For a single page, half of an mprotect's time goes into splitting and merging memory maps.  The kernel does not merge
 * maps with different advice, so change the advice of the even pages around `singles`.  These maps, a few hundred at
 * most, come out of the reserve above `map_limit`. */
static void isolate(struct dsm_passing *run, uint32_t singles) {
  for (uint64_t page = run->page & ~UINT64_C(1); page < run->end + 2; page += 2) {
    uint32_t near = bit_of(page - 2) | bit_of(page - 1) | bit_of(page) | bit_of(page + 1);
    if (!(singles & near) || run->isolated & bit_of(page)) continue;
    advise(run->region, page, page + 1, MADV_RANDOM);
    run->isolated |= bit_of(page);
  }
}

/* A short run stays in the list for some releases, because the manager may give it a new hint.  Signals are
 * blocked before the first page is locked.  A handler that faults earlier skips the list, and can enter the region. */
static void change_passing(enum occasion occasion, bool is_barrier, struct dsm_lazy_mask *mask) {
  if (!load_relaxed(&dsm_worker.passing_count) || atomic_exchange(&dsm_worker.passing_locked, 1)) return;
  /* A barrier within the node begins no interval. */
  uint32_t interval = load_relaxed(&dsm_worker.node->forecasts.arrivals);
  bool has_forecasts = is_barrier && interval != dsm_worker.arrived_in;
  if (is_barrier && occasion == AT_RELEASE) dsm_worker.arrived_in = interval;
  uint32_t kept = 0;
  for (uint32_t i = 0; i < load_relaxed(&dsm_worker.passing_count); i++) {
    struct dsm_passing run = dsm_worker.passing[i];
    if (!dsm_region_enter(run.region, DSM_OPEN)) continue;
    bool is_short = run.end - run.page <= DSM_FAST_RUN;
    enum occasion when = is_short && has_forecasts ? occasion | WITH_FORECAST : occasion;
    if (next_change(run.region, run.page, run.end, when) < run.end) {
      dsm_block_lazily(mask);
      uint32_t singles = apply_guess(run.region, run.page, run.end, when);
      if (is_short && ++run.changes >= STEADY_CHANGES) isolate(&run, singles);
      run.releases = 0;
    }
    bool may_stay = is_short && kept < DSM_PASSING_RUNS / 2;
    if (occasion == AT_GRANT || (may_stay && ++run.releases <= KEPT_RELEASES)) {
      dsm_worker.passing[kept++] = run;
    } else if (run.isolated) {
      advise(run.region, run.page & ~UINT64_C(1), run.end + 2, MADV_NORMAL);
    }
    dsm_region_leave(run.region);
  }
  store_relaxed(&dsm_worker.passing_count, kept);
  store_release(&dsm_worker.passing_locked, 0);
}

void dsm_drop_passing(bool is_barrier, struct dsm_lazy_mask *mask) {
  store_relaxed(&dsm_worker.releases, load_relaxed(&dsm_worker.releases) + 1);
  change_passing(AT_RELEASE, is_barrier, mask);
}

void dsm_map_passing(bool is_barrier, struct dsm_lazy_mask *mask) { change_passing(AT_GRANT, is_barrier, mask); }

bool dsm_prune_passing(void) {
  if (atomic_exchange(&dsm_worker.passing_locked, 1)) return false;
  uint32_t kept = 0;
  for (uint32_t i = 0; i < load_relaxed(&dsm_worker.passing_count); i++) {
    struct dsm_passing run = dsm_worker.passing[i];
    if (load_ordered(&run.region->state) == DSM_OPEN) dsm_worker.passing[kept++] = run;
  }
  store_relaxed(&dsm_worker.passing_count, kept);
  store_release(&dsm_worker.passing_locked, 0);
  return true;
}

/* ---- widened downgrades ---- */

SIGNAL_SAFE void dsm_widen_downgrade(struct dsm_region *region, uint64_t page, uint64_t count) {
  if (page >= region->pages || dsm_is_on_disk(region, page) || region->expiries) return;
  if (dsm_wanted_level(region, page, 0) != DSM_READ) return;
  int32_t earlier = load_relaxed(&region->downgrades);
  if (earlier < EXACT_DOWNGRADES + MOST_DOUBLINGS) store_relaxed(&region->downgrades, earlier + 1);
  if (earlier < EXACT_DOWNGRADES) return;
  store_relaxed(&region->has_widened, true);
  /* The command may span gaps that stay writable, so widen only its ends. */
  uint64_t reach = FIRST_REACH << (earlier - EXACT_DOWNGRADES) >> region->page_shift, end = page + count;
  apply_guess(region, page > reach ? page - reach : 0, page + 1, NEAR_DOWNGRADE);
  apply_guess(region, end, end + reach < region->pages ? end + reach : region->pages, NEAR_DOWNGRADE);
}

/* A race with dsm_widen_downgrade can only spoil a guess. */
SIGNAL_SAFE void dsm_stop_widening(struct dsm_region *region, bool is_penalized) {
  int32_t downgrades = load_relaxed(&region->downgrades);
  if (downgrades > 0) downgrades = 0;
  if (is_penalized && load_relaxed(&region->has_widened) && downgrades > -MOST_PENALTY) downgrades -= PENALTY;
  store_relaxed(&region->downgrades, downgrades);
}

void dsm_expect_writes(struct dsm_region *region, uint64_t count) {
  int32_t penalty = count < MOST_PENALTY ? (int32_t)count : MOST_PENALTY;
  if (load_relaxed(&region->downgrades) > -penalty) store_relaxed(&region->downgrades, -penalty);
}
