/* The log of sampled accesses, divided into segments.
 *
 * A segment is a part of this rank's run without synchronization.  It records the last acquire before it and the first
 * release after it, each with a time and a stamp (dsm/protocol/races/segments.py).  Both may err towards more order:
 * an acquire may be recorded later than it was, and a release earlier.  So an acquire also ends a segment, and the
 * synchronization of any thread counts for all.
 */
#include "worker/signal_safe/races/sampler.h"

#include <stdlib.h>

#define SITES 4096 /* distinct stacks; accesses from further ones are left out */
#define SITE_PROBES 16

/* All fields are guarded by `locked`. */
static struct {
  _Atomic uint32_t locked;
  struct dsm_access_log *log;
  struct dsm_segment current;
  bool is_current_used; /* it has accesses, perhaps in an earlier log */
  uint64_t phase;
  bool is_phase_known;
  uint64_t arrived_at; /* the time, while the main thread is at the job's barrier; otherwise 0 */
  uint64_t hashes[SITES];
  struct dsm_sample *stacks; /* by site */
  struct dsm_sample stack;   /* of the thread that has the lock */
  bool lacks_sites;
} state;

int dsm_segments_open(void) {
  if (!state.log) state.log = malloc(sizeof *state.log);
  if (!state.stacks) state.stacks = calloc(SITES, sizeof *state.stacks);
  if (!state.log || !state.stacks) return -ENOMEM;
  store_relaxed(&state.locked, 0); /* a thread of the parent process may have held it */
  state.log->access_count = state.log->segment_count = 0;
  state.current = (struct dsm_segment){.acquire = {.time = dsm_now(), .site = DSM_NO_SITE}};
  state.is_current_used = false;
  state.phase = state.arrived_at = 0;
  state.is_phase_known = true;
  return 0;
}

/* ---- sites ---- */

/* Files and lines identify a stack, because new code may reuse the addresses of old code, as in a notebook. */
SIGNAL_SAFE static uint32_t current_site(void) {
  dsm_record_stack(&state.stack);
  uint64_t hash = dsm_hash_sample(&state.stack);
  for (uint32_t i = 0; i < SITE_PROBES; i++) {
    uint32_t site = ((hash >> 32) + i) % SITES;
    if (!state.hashes[site]) {
      state.hashes[site] = hash;
      state.stacks[site] = state.stack;
    }
    if (state.hashes[site] == hash) return site;
  }
  state.lacks_sites = true;
  return DSM_UNKNOWN_SITE;
}

const struct dsm_sample *dsm_site_stack(uint32_t site) { return &state.stacks[site % SITES]; }

/* ---- accesses ---- */

SIGNAL_SAFE bool dsm_segment_add(struct dsm_access access) {
  struct dsm_access_log *log = state.log;
  dsm_spin_lock(&state.locked);
  /* The current segment needs an entry once it ends. */
  bool has_room = log->access_count < DSM_LOGGED_ACCESSES && log->segment_count < DSM_LOGGED_SEGMENTS;
  if (has_room && (access.site = current_site()) != DSM_UNKNOWN_SITE) {
    log->accesses[log->access_count++] = access;
    state.is_current_used = true;
  }
  dsm_spin_unlock(&state.locked);
  return has_room;
}

/* ---- synchronization ---- */

static int64_t stamp(uint64_t value) { return state.is_phase_known ? (int64_t)value : DSM_NO_STAMP; }

/* The earliest that a release can be if it has not begun yet. */
static struct dsm_sync_point earliest_release(uint32_t site) {
  return (struct dsm_sync_point){stamp(2 * state.phase + 1), state.arrived_at ? state.arrived_at : dsm_now(), site};
}

static void log_current(struct dsm_sync_point release) {
  if (!state.is_current_used) return;
  struct dsm_segment *segment = &state.log->segments[state.log->segment_count++];
  *segment = state.current;
  segment->release = release;
  segment->end = state.log->access_count;
}

static void end_segment(struct dsm_sync_point release) {
  log_current(release);
  state.current.number++;
  state.is_current_used = false;
}

static void note_acquire(uint64_t value, uint32_t site) {
  struct dsm_sync_point *last = &state.current.acquire;
  if (last->stamp > (int64_t)value) value = (uint64_t)last->stamp;
  *last = (struct dsm_sync_point){stamp(value), dsm_now(), site};
}

/* Finding a site takes longer than a cached lock, so such calls have one only next to a sampled segment. */
static uint32_t site_if_used(void) { return state.is_current_used ? current_site() : DSM_UNKNOWN_SITE; }

void dsm_segment_release(void) {
  dsm_spin_lock(&state.locked);
  end_segment(earliest_release(site_if_used()));
  state.current.acquire.site = DSM_UNKNOWN_SITE; /* the report names where the segment begins */
  dsm_spin_unlock(&state.locked);
}

/* While the main thread is at the barrier, other ranks may be in the next phase already. */
void dsm_segment_acquire(void) {
  dsm_spin_lock(&state.locked);
  end_segment(earliest_release(site_if_used()));
  note_acquire(2 * (state.phase + !!state.arrived_at) + 1, DSM_UNKNOWN_SITE);
  dsm_spin_unlock(&state.locked);
}

void dsm_segment_name_start(void) {
  dsm_spin_lock(&state.locked);
  if (state.current.acquire.site == DSM_UNKNOWN_SITE) state.current.acquire.site = current_site();
  dsm_spin_unlock(&state.locked);
}

void dsm_segment_arrive(void) {
  dsm_spin_lock(&state.locked);
  if (state.arrived_at) state.is_phase_known = false; /* a signal handler has interrupted the barrier */
  if (!state.arrived_at) state.arrived_at = dsm_now();
  dsm_spin_unlock(&state.locked);
}

/* After a failure, other ranks may have counted the barrier. */
void dsm_segment_depart(bool has_passed) {
  dsm_spin_lock(&state.locked);
  uint32_t site = current_site();
  struct dsm_sync_point release = earliest_release(site);
  if (!has_passed) state.is_phase_known = false;
  state.phase++;
  if (state.is_phase_known) release.stamp = stamp(2 * state.phase);
  end_segment(release);
  state.arrived_at = 0;
  note_acquire(2 * state.phase, site);
  dsm_spin_unlock(&state.locked);
}

uint64_t dsm_phase(void) { return state.phase; }

/* ---- for Python ---- */

uint32_t dsm_segments_take(struct dsm_access_log *out) {
  struct dsm_access_log *log = state.log;
  dsm_spin_lock(&state.locked);
  log_current(earliest_release(DSM_NO_SITE));
  out->gaps = state.lacks_sites * DSM_GAP_SITES | !state.is_phase_known * DSM_GAP_STAMPS;
  out->access_count = log->access_count;
  out->segment_count = log->segment_count;
  memcpy(out->accesses, log->accesses, log->access_count * sizeof *log->accesses);
  memcpy(out->segments, log->segments, log->segment_count * sizeof *log->segments);
  log->access_count = log->segment_count = 0;
  dsm_spin_unlock(&state.locked);
  return out->segment_count;
}
