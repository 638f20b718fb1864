/* Tells the manager at which source line a worker gets write access to each page of a `release` region.
 *
 * The log is a ring of words in the worker's control block.  An entry is:
 *
 *   region, page, count   the pages; none before a remote store
 *   slot                  names the stack, until a later entry puts another stack into this slot
 *   words, stack          as in `struct dsm_sample`; SAME_STACK and nothing if the slot already has this stack
 *
 * An entry is complete before its pages become writable.  If the ring is full, their lines stay unknown, and
 * a remote store gets the line of the previous one.
 */
#include "worker/signal_safe/races/sampler.h"

#define SAME_STACK UINT32_MAX
/* A fault for each page gives exact lines, but is slow.  So a worker earns one such fault in each period, and can save
 * a limited number of them.  Other faults map several pages. */
#define EXACT_PERIOD_NS UINT64_C(2000000)
#define EXACT_FAULTS 2048
#define INEXACT_BYTES (UINT64_C(256) << 10)
#define CLOSING_PAUSE 10 /* taking write access away delays these faults by this multiple of its time */

int dsm_worker_checks_races(void) { return dsm_worker_runs() && dsm_worker.control_block->writes.is_on; }

static _Atomic bool has_logged_region;

int dsm_worker_logs_writes(void) { return load_relaxed(&has_logged_region); }

void dsm_region_log_writes(uint32_t number) {
  sigset_t old;
  dsm_lock(&old);
  struct dsm_region *region = dsm_registry_number(number);
  if (region) region->logs_writes = true;
  store_relaxed(&has_logged_region, true);
  dsm_unlock(&old);
}

static _Atomic uint64_t repaid_at; /* a race between threads only grants an extra fault */
static _Atomic bool has_writable_pages;

SIGNAL_SAFE static bool has_saved(uint64_t faults, uint64_t now) {
  return load_relaxed(&repaid_at) <= now + (EXACT_FAULTS - faults) * EXACT_PERIOD_NS;
}

SIGNAL_SAFE static void borrow(uint64_t ns, uint64_t now) {
  store_relaxed(&repaid_at, dsm_max(load_relaxed(&repaid_at), now) + ns);
}

SIGNAL_SAFE uint64_t dsm_logged_fault_bytes(void) {
  uint64_t now = dsm_now();
  if (!has_saved(0, now)) return INEXACT_BYTES;
  borrow(EXACT_PERIOD_NS, now);
  return 1;
}

/* The manager lets pages stay writable across a release, so a later write would get the line of an earlier one. */
void dsm_log_release(void) {
  if (!load_relaxed(&has_writable_pages)) return;
  uint64_t start = dsm_now();
  if (!has_saved(EXACT_FAULTS / 2, start)) return;
  store_relaxed(&has_writable_pages, false);
  sigset_t mask;
  dsm_block_signals(&mask);
  for (struct dsm_region *region = dsm_registry_next(0); region; region = dsm_registry_next(region->end)) {
    if (!region->logs_writes || !dsm_region_enter(region, DSM_OPEN)) continue;
    dsm_close_pages(region, 0, region->pages, DSM_READ);
    dsm_region_leave(region);
  }
  dsm_restore_signals(&mask);
  borrow(CLOSING_PAUSE * (dsm_now() - start), start);
}

SIGNAL_SAFE static uint32_t append(struct dsm_write_log *log, uint32_t at, const uint32_t *words, uint32_t count) {
  for (uint32_t i = 0; i < count; i++) log->ring[at++ % DSM_WRITE_LOG_WORDS] = words[i];
  return at;
}

SIGNAL_SAFE void dsm_log_write(uint32_t region, uint64_t page, uint64_t end) {
  struct dsm_write_log *log = &dsm_worker.control_block->writes;
  store_relaxed(&has_writable_pages, true);
  dsm_spin_lock(&log->locked);
  dsm_record_stack(&log->sample);
  uint64_t hash = dsm_hash_sample(&log->sample);
  uint32_t slot = (uint32_t)((hash >> 32) % DSM_LOGGED_STACKS), at = load_relaxed(&log->written);
  bool is_new = log->hashes[slot] != hash;
  uint32_t words = is_new ? log->sample.words : 0;
  const uint32_t head[] = {region, (uint32_t)page, (uint32_t)(end - page), slot, is_new ? words : SAME_STACK};
  const uint32_t head_words = sizeof head / sizeof *head;
  if (at - load_ordered(&log->taken) + head_words + words <= DSM_WRITE_LOG_WORDS) {
    log->hashes[slot] = hash;
    store_release(&log->written, append(log, append(log, at, head, head_words), log->sample.stack, words));
  }
  dsm_spin_unlock(&log->locked);
}

uint32_t dsm_write_log_take(struct dsm_write_log *log, uint32_t *out) {
  uint32_t at = load_relaxed(&log->taken), end = load_ordered(&log->written), count = 0;
  while (at != end && count < DSM_WRITE_LOG_WORDS) out[count++] = log->ring[at++ % DSM_WRITE_LOG_WORDS];
  store_release(&log->taken, end);
  return count;
}
