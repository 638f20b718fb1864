/* Writes a thread's waits into the wait log (waits.h).
 *
 * Another thread may stop the worker meanwhile, which replaces the log with zeros.  So indices and divisors are read
 * only once.
 */
#include "worker/signal_safe/profile/timer.h"

#define LOCK_ATTEMPTS 1000             /* then the wait is dropped, because the manager may be stopped */
#define EDGE_BYTES 256                 /* a scan enters a page this close to its edge */
#define SCAN_BYTES (UINT64_C(8) << 20) /* and faults at least this often, despite read-ahead */
#define MARKED_ROWS 128                /* of one index; later calls choose others */
#define KEY_SHIFT 36                   /* the key of a sample has the region or barrier above the page or round */

#define load_once(field) __atomic_load_n(&(field), __ATOMIC_RELAXED)

SIGNAL_SAFE static struct dsm_wait_log *lock_log(void) {
  for (uint32_t attempt = 0; attempt < LOCK_ATTEMPTS && dsm_is_timing(); attempt++) {
    if (!atomic_exchange(&dsm_worker.control_block->log_locked, 1)) return &dsm_worker.control_block->log;
    sched_yield();
  }
  return NULL;
}

SIGNAL_SAFE static void unlock_log(void) { store_release(&dsm_worker.control_block->log_locked, 0); }

/* ---- sites ---- */

/* Find a site, or add it if there are fewer than `most`. */
SIGNAL_SAFE static struct dsm_site *try_site(struct dsm_wait_log *log, uint64_t stack, uint32_t kind, uint32_t object,
                                             uint32_t most) {
  uint64_t key = dsm_mix(stack ^ ((uint64_t)object << 8 | kind));
  uint32_t count = load_once(log->site_count);
  for (uint32_t i = 0; i < count; i++) {
    if (log->keys[i] == key) return &log->sites[i];
  }
  if (count >= most) return NULL;
  struct dsm_site *site = &log->sites[count];
  memset(site, 0, offsetof(struct dsm_site, source.stack));
  site->kind = kind;
  site->object = object;
  if (stack && kind != DSM_WAIT_COMPUTING) dsm_record_stack(&site->source);
  log->keys[count] = key;
  __atomic_store_n(&log->site_count, count + 1, __ATOMIC_RELEASE);
  return site;
}

/* As the log fills up, new sites lose their object, and then their stack. */
SIGNAL_SAFE static struct dsm_site *find_site(struct dsm_wait_log *log, uint32_t kind, uint32_t object) {
  uint64_t stack = dsm_hash_stack();
  struct dsm_site *site = try_site(log, stack, kind, object, DSM_SITES / 2);
  if (!site) site = try_site(log, stack, kind, 0, DSM_SITES - DSM_WAIT_KINDS);
  if (!site) site = try_site(log, 0, kind, 0, DSM_SITES);
  return site ? site : log->sites;
}

/* Also votes for the site that has delayed this worker's next arrival at a barrier the most. */
SIGNAL_SAFE static void charge(struct dsm_wait_log *log, struct dsm_site *site, uint64_t ns) {
  site->totals.ns += ns;
  if (site->kind == DSM_WAIT_BARRIER) return;
  uint64_t key = log->keys[site - log->sites];
  log->blocked_ns += ns;
  if (log->blocker == key) {
    log->blocker_lead += ns;
  } else if (ns > log->blocker_lead) {
    log->blocker = key;
    log->blocker_lead = ns - log->blocker_lead;
  } else {
    log->blocker_lead -= ns;
  }
}

/* ---- the timeline ---- */

SIGNAL_SAFE static void add_to_bins(struct dsm_wait_log *log, uint32_t kind, uint64_t start, uint64_t end) {
  uint64_t origin = load_once(log->options.origin), bin_ns = load_once(log->options.bin_ns);
  if (!bin_ns || start < origin) return;
  for (uint64_t bin = (start - origin) / bin_ns; start < end && bin < DSM_BINS; bin++) {
    uint64_t edge = origin + (bin + 1) * bin_ns;
    log->timeline[bin][kind] += (end < edge ? end : edge) - start;
    start = edge;
  }
}

SIGNAL_SAFE static void keep_if_long(struct dsm_wait_log *log, struct dsm_long_wait wait) {
  if (wait.ns < log->options.long_ns) return;
  uint32_t count = load_once(log->wait_count);
  if (count < DSM_LONG_WAITS) {
    log->waits[count] = wait;
    __atomic_store_n(&log->wait_count, count + 1, __ATOMIC_RELEASE);
  } else {
    struct dsm_long_wait *rival = &log->waits[(dsm_mix(wait.start) >> 32) % DSM_LONG_WAITS];
    if (wait.ns > rival->ns) *rival = wait;
  }
}

/* ---- accesses ---- */

SIGNAL_SAFE static void mark_cells(uint8_t *bits, const struct dsm_region *region, uint64_t page, uint64_t end) {
  uint64_t pages = load_once(region->pages), cells = pages < DSM_USAGE_CELLS ? pages : DSM_USAGE_CELLS;
  if (page >= end || end > pages) return;
  uint64_t last = (end - 1) * cells / pages;
  for (uint64_t cell = page * cells / pages; cell <= last; cell++) bits[cell / 8] |= (uint8_t)(1 << cell % 8);
}

SIGNAL_SAFE static void mark_address(struct dsm_site *site, const struct dsm_timer *timer, uint64_t address) {
  uint64_t page = (address - timer->region->address) >> timer->region->page_shift;
  mark_cells(timer->is_write ? site->written : site->read, timer->region, page, page + 1);
  if (timer->is_write) mark_cells(site->write_faults, timer->region, page, page + 1);
}

/* A fault is a *jump* unless it repeats one of the site's recent faults, or continues a scan from one of them. */
SIGNAL_SAFE static bool is_jump(const struct dsm_site *site, uint64_t page, uint64_t offset, uint32_t page_shift) {
  uint64_t reach = SCAN_BYTES >> page_shift;
  bool may_ascend = offset < EDGE_BYTES, may_descend = (offset + EDGE_BYTES) >> page_shift;
  for (uint32_t i = 0; i < DSM_RECENT_PAGES; i++) {
    uint64_t ahead = page - site->recent_pages[i];
    if (!ahead || (may_ascend && ahead <= reach) || (may_descend && -ahead <= reach)) return false;
  }
  return true;
}

SIGNAL_SAFE static void add_fault(struct dsm_site *site, const struct dsm_timer *timer, uint64_t ns) {
  uint32_t shift = timer->region->page_shift;
  uint64_t at = timer->address - timer->region->address, page = at >> shift, offset = at - (page << shift);
  bool has_ended = timer->end, has_written = has_ended && timer->is_write;
  struct dsm_page_sample sample = {
      ((uint64_t)timer->object << KEY_SHIFT) + page, ns, has_ended, has_written, offset, offset, has_written, offset};
  dsm_totals_add_page(&site->totals, &sample);
  if (!timer->is_request) return;
  bool is_upgrade = timer->is_write && site->has_read_last && page == site->recent_pages[0]; /* as in `a[i] += 1` */
  if (!is_upgrade) {
    site->has_jumped = is_jump(site, page, offset, shift);
    site->has_jumped_back = site->has_jumped && page < site->recent_pages[0];
  }
  if (site->has_jumped) site->totals.jump_ns += ns;
  if (site->has_jumped_back) site->totals.backward_ns += ns;
  if (!has_ended) return;
  site->has_read_last = !timer->is_write;
  memmove(site->recent_pages + 1, site->recent_pages, sizeof site->recent_pages - sizeof page);
  site->recent_pages[0] = page;
}

SIGNAL_SAFE static void add_access(struct dsm_site *site, const struct dsm_timer *timer, uint64_t ns,
                                   const uint64_t *rows, uint64_t count) {
  if (timer->is_write) site->totals.write_ns += ns;
  if (timer->address) {
    add_fault(site, timer, ns);
    mark_address(site, timer, timer->address);
  } else {
    site->totals.indexed_ns += ns;
  }
  mark_cells(timer->is_write ? site->written : site->read, timer->region, timer->page, timer->end);
  uint64_t step = 1 + count / MARKED_ROWS;
  for (uint64_t i = (dsm_mix(timer->start) >> 32) % step; i < count; i += step) mark_address(site, timer, rows[i]);
  if (timer->is_write && !site->written_at) site->written_at = timer->start;
}

/* ---- barriers ---- */

SIGNAL_SAFE static void add_to_round(struct dsm_wait_log *log, struct dsm_site *site, const struct dsm_timer *timer,
                                     uint64_t ns) {
  uint32_t round = load_relaxed(&dsm_worker.control_block->arrivals[timer->object % DSM_LOCAL_BARRIERS]);
  uint64_t key = ((uint64_t)timer->object << KEY_SHIFT) + round;
  if (log->round.key != key) {
    log->round = (struct dsm_round_sample){key, 0, log->blocked_ns, log->blocker};
    log->round_site = log->keys[site - log->sites];
    log->blocked_ns = log->blocker_lead = 0;
  }
  log->round.ns += ns;
  if (!timer->is_over) return;
  dsm_totals_add_round(&site->totals, &log->round);
  log->round.key = 0;
}

/* ---- waits ---- */

SIGNAL_SAFE void dsm_log_wait(const struct dsm_timer *timer, uint64_t now, const uint64_t *rows, uint64_t count) {
  struct dsm_wait_log *log = lock_log();
  if (!log) return;
  uint64_t end = now < timer->start ? timer->start : now, ns = end - timer->start;
  struct dsm_site *site = find_site(log, timer->kind, timer->object);
  if (timer->kind == DSM_WAIT_ACCESS) log->last_access = 1 + (uint32_t)(site - log->sites);
  charge(log, site, ns);
  if (!site->began) site->began = timer->start;
  site->ended = end;
  site->totals.bytes += timer->bytes;
  site->totals.count += timer->is_request && !timer->is_counted;
  if (timer->is_main) log->unsampled_ns -= (int64_t)(now - timer->start);
  if (timer->region) add_access(site, timer, ns, rows, count);
  if (timer->kind == DSM_WAIT_BARRIER) add_to_round(log, site, timer, ns);
  add_to_bins(log, timer->kind, timer->start, end);
  keep_if_long(log, (struct dsm_long_wait){(uint64_t)(site - log->sites), timer->start, ns});
  unlock_log();
}

bool dsm_log_unmapping(const struct dsm_timer *timer, uint64_t end) {
  uint64_t start = timer->start;
  struct dsm_wait_log *log = lock_log();
  if (!log) return false;
  uint32_t last = load_once(log->last_access);
  if (last) {
    charge(log, &log->sites[last - 1], end - start);
    log->sites[last - 1].totals.planned_ns += end - start;
    if (timer->is_main) log->unsampled_ns -= (int64_t)(end - start);
    add_to_bins(log, DSM_WAIT_ACCESS, start, end);
  }
  unlock_log();
  return last;
}

void dsm_log_computing(uint64_t key, const char *stack, uint32_t words, uint64_t ns) {
  struct dsm_wait_log *log = words <= DSM_STACK_WORDS ? lock_log() : NULL;
  if (!log) return;
  log->unsampled_ns += (int64_t)ns;
  bool computes = log->unsampled_ns > 0 && !load_relaxed(&dsm_worker.control_block->is_main_waiting);
  struct dsm_site *site = computes ? try_site(log, key, DSM_WAIT_COMPUTING, 0, DSM_SITES / 2) : NULL;
  if (site) {
    memcpy(site->source.stack, stack, words * sizeof *site->source.stack);
    site->source.words = words;
    site->totals.ns += (uint64_t)log->unsampled_ns;
  }
  if (computes) log->unsampled_ns = 0;
  unlock_log();
}
