/* Tells the manager at which source line a worker gets write access to each page of a `release` region.
 *
 * The log is a ring of words in the worker's control block.  An entry is:
 *
 *   region, page, count   the pages; none before a remote store
 *   slot                  names the stack, until a later entry puts another stack into this slot
 *   words, stack          as in `struct dsm_sample`; SAME_STACK and nothing if the slot already has this stack
 *
 * Before a worker releases, it logs the slot PROTECTED if it has write-protected the whole region, or else KEPT
 * (write_faults.c).
 *
 * An entry is complete before its pages become writable.  If the ring is full, their lines stay unknown, and
 * a remote store gets the line of the previous one.
 */
#include "worker/worker.h"

#define SAME_STACK UINT32_MAX
#define PROTECTED UINT32_MAX
#define KEPT (UINT32_MAX - 1)
#define HEAD_WORDS 5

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

/* Returns false if the ring is full. */
SIGNAL_SAFE static bool add_entry(struct dsm_write_log *log, const uint32_t *head, uint32_t stack_words) {
  uint32_t at = load_relaxed(&log->written);
  if (at - load_ordered(&log->taken) + HEAD_WORDS + stack_words > DSM_WRITE_LOG_WORDS) return false;
  store_release(&log->written, append(log, append(log, at, head, HEAD_WORDS), log->sample.stack, stack_words));
  return true;
}

SIGNAL_SAFE void dsm_log_write(struct dsm_region *region, uint64_t page, uint64_t end) {
  struct dsm_write_log *log = &dsm_worker.control_block->writes;
  add_relaxed(&region->logged_runs, end > page);
  store_relaxed(&dsm_worker.has_writable_pages, true);
  dsm_spin_lock(&log->locked);
  dsm_record_stack(&log->sample);
  uint64_t hash = dsm_hash_sample(&log->sample);
  uint32_t slot = (uint32_t)((hash >> 32) % DSM_LOGGED_STACKS);
  bool is_new = log->hashes[slot] != hash;
  uint32_t words = is_new ? log->sample.words : 0;
  const uint32_t head[] = {region->number, (uint32_t)page, (uint32_t)(end - page), slot, is_new ? words : SAME_STACK};
  if (add_entry(log, head, words)) log->hashes[slot] = hash;
  dsm_spin_unlock(&log->locked);
}

void dsm_log_release(const struct dsm_region *region, bool is_protected) {
  struct dsm_write_log *log = &dsm_worker.control_block->writes;
  dsm_spin_lock(&log->locked);
  add_entry(log, (const uint32_t[]){region->number, 0, 0, is_protected ? PROTECTED : KEPT, SAME_STACK}, 0);
  dsm_spin_unlock(&log->locked);
}

uint32_t dsm_write_log_take(struct dsm_write_log *log, uint32_t *out) {
  uint32_t at = load_relaxed(&log->taken), end = load_ordered(&log->written), count = 0;
  while (at != end && count < DSM_WRITE_LOG_WORDS) out[count++] = log->ring[at++ % DSM_WRITE_LOG_WORDS];
  store_release(&log->taken, end);
  return count;
}
