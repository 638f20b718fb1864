/* The manager's side of the wait log (waits.h) and of the samples (samples.c).  It never waits for a worker. */
#include "manager/member.h"

bool dsm_log_drain(struct dsm_control_block *control_block, uint32_t worker, const struct dsm_log_options *options,
                   struct dsm_wait_log *out) {
  struct dsm_worker_control_block *from = dsm_control_block_worker(control_block, worker);
  if (!from) return false;
  struct dsm_wait_log *log = &from->log;
  bool is_in_use = atomic_exchange(&from->log_locked, 1); /* forever, if the worker was killed */
  if (is_in_use && options->bin_ns) return false;
  store_relaxed(&from->is_timing, options->bin_ns != 0);
  memcpy(out, log, offsetof(struct dsm_wait_log, sites));
  if (out->site_count > DSM_SITES) out->site_count = 0;
  if (out->wait_count > DSM_LONG_WAITS) out->wait_count = 0;
  memcpy(out->sites, log->sites, out->site_count * sizeof *log->sites);
  if (!is_in_use) {
    size_t kept = options->origin == log->options.origin ? offsetof(struct dsm_wait_log, site_count) : 0;
    memset((char *)log + kept, 0, offsetof(struct dsm_wait_log, keys) - kept);
    log->options = *options;
    store_release(&from->log_locked, 0);
  }
  return true;
}

bool dsm_worker_step(struct dsm_control_block *control_block, uint32_t worker, int64_t *step) {
  struct dsm_worker_control_block *from = dsm_control_block_worker(control_block, worker);
  if (!from || !load_acquire(&from->has_step)) return false;
  *step = load_relaxed(&from->step);
  return true;
}

int dsm_worker_samples(struct dsm_control_block *control_block, uint32_t worker, uint64_t until,
                       struct dsm_sample *out) {
  struct dsm_worker_control_block *from = dsm_control_block_worker(control_block, worker);
  if (!from) return -ENOENT;
  store_relaxed(&from->sample_until, until);
  if (atomic_exchange(&from->samples_locked, 1)) return 0;
  uint64_t count = dsm_min(from->samples_seen, DSM_SAMPLES);
  memcpy(out, from->samples, count * sizeof *from->samples);
  from->samples_seen = 0;
  store_release(&from->samples_locked, 0);
  return (int)count;
}
