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
#include "worker/worker.h"

#define SAME_STACK UINT32_MAX

int dsm_worker_checks_races(void) { return dsm_worker_runs() && dsm_worker.control_block->writes.is_on; }

static _Atomic bool has_logged_region;

SIGNAL_SAFE int dsm_worker_logs_writes(void) { return load_relaxed(&has_logged_region); }

void dsm_region_log_writes(uint32_t number) {
  sigset_t old;
  dsm_lock(&old);
  struct dsm_region *region = dsm_registry_number(number);
  if (region) region->logs_writes = true;
  store_relaxed(&has_logged_region, true);
  dsm_unlock(&old);
}

SIGNAL_SAFE static uint32_t append(struct dsm_write_log *log, uint32_t at, const uint32_t *words, uint32_t count) {
  for (uint32_t i = 0; i < count; i++) log->ring[at++ % DSM_WRITE_LOG_WORDS] = words[i];
  return at;
}

SIGNAL_SAFE void dsm_log_write(uint32_t region, uint64_t page, uint64_t end) {
  struct dsm_write_log *log = &dsm_worker.control_block->writes;
  store_relaxed(&dsm_worker.has_writable_pages, true);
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
