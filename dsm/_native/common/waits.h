/* The wait log, in which a worker adds up the time that its threads spend in dsm (docs/internals/profiler.md).
 *
 * The log is part of the worker's control block.  The manager turns it on, and empties it about once a second.
 * cffi reads this file, so constants are enumerations.  Times are in nanoseconds of CLOCK_MONOTONIC.
 */
#ifndef DSM_WAITS_H
#define DSM_WAITS_H

#include <stdint.h>

enum {
  DSM_STACK_WORDS = 1019,
  DSM_SAMPLES = 16, /* of faults, in a worker's control block */
  DSM_SITES = 256,
  DSM_SITE_SAMPLES = 61, /* a prime, so that strided pages and rounds use all buckets */
  DSM_RECENT_PAGES = 4,
  DSM_USAGE_CELLS = 1024,
  DSM_USAGE_BYTES = 128,
  DSM_BINS = 512,
  DSM_LONG_WAITS = 1024,
};

/* dsm/protocol/wire/monitoring/profile.py has the same list. */
enum dsm_wait_kind {
  DSM_WAIT_COMPUTING, /* a sample of the main thread's line, not a wait */
  DSM_WAIT_ACCESS,    /* a fault or a fancy index */
  DSM_WAIT_TRANSFER,  /* a call that moves data, such as node.prefetch */
  DSM_WAIT_BARRIER,
  DSM_WAIT_COLLECTIVE,
  DSM_WAIT_LOCK,
  DSM_WAIT_SIGNAL, /* a semaphore, event or condition */
  DSM_WAIT_CALL,   /* any call that needs no other thread */
  DSM_WAIT_CHECKPOINT,
  DSM_WAIT_FILE,
  DSM_WAIT_KINDS,
};

/* A fault with its source lines (samples.c). */
struct dsm_sample {
  uint64_t page;
  uint32_t region;
  uint32_t is_write;
  uint32_t words;
  uint32_t stack[DSM_STACK_WORDS]; /* each frame, innermost first: line, length of the file name, its characters */
};

/* In the next two, a key is the same on all nodes, and 0 marks an empty bucket. */
struct dsm_page_sample {
  uint64_t key, ns, faults, writes;
  uint32_t first_written, last_written; /* the lowest and highest offset of a write fault */
  uint32_t first_writes;                /* how many were at the lowest */
  uint32_t first_read;                  /* the lowest offset of a read fault */
};

struct dsm_round_sample {
  uint64_t key, ns;
  uint64_t blocked_ns, blocker; /* the other waits since the previous barrier, and the key of their main site */
};

/* The waits at one site. */
struct dsm_totals {
  uint64_t ns, count, bytes;
  uint64_t write_ns, indexed_ns, planned_ns, jump_ns, backward_ns; /* parts of `ns` */
  struct dsm_page_sample pages[DSM_SITE_SAMPLES], hot_pages[DSM_SITE_SAMPLES];
  struct dsm_round_sample rounds[DSM_SITE_SAMPLES];
};

/* A Python stack, a kind of wait and its region or object. */
struct dsm_site {
  uint32_t kind, object;
  uint64_t began, ended, written_at;                       /* its first wait, its last one, and its first write */
  uint64_t recent_pages[DSM_RECENT_PAGES];                 /* of remote faults, the latest first */
  _Bool has_read_last, has_jumped, has_jumped_back;        /* in the latest of them */
  uint8_t read[DSM_USAGE_BYTES], written[DSM_USAGE_BYTES]; /* a bit for each cell of the region */
  uint8_t write_faults[DSM_USAGE_BYTES]; /* the first two also have the neighbours that a fault has mapped */
  struct dsm_totals totals;
  struct dsm_sample source; /* only the stack */
};

struct dsm_long_wait {
  uint64_t site, start, ns;
};

/* The manager's choices. */
struct dsm_log_options {
  uint64_t origin, bin_ns; /* of the timeline; a `bin_ns` of 0 turns the log off */
  uint64_t long_ns;        /* shorter waits are only added up */
};

struct dsm_wait_log {
  struct dsm_log_options options;
  /* These stay when the log is emptied. */
  struct dsm_round_sample round; /* at which the worker is waiting */
  uint64_t round_site;
  uint64_t blocked_ns, blocker, blocker_lead;
  int64_t unsampled_ns; /* the main thread's computing that no line has yet */

  uint32_t site_count, wait_count;
  uint32_t last_access; /* 0, or 1 + the site of the latest fault */
  uint64_t timeline[DSM_BINS][DSM_WAIT_KINDS];
  uint64_t keys[DSM_SITES];
  struct dsm_long_wait waits[DSM_LONG_WAITS];
  struct dsm_site sites[DSM_SITES];
};

/* ---- the worker (timer.c, log.c and worker.c) ---- */

/* Time a wait of this thread.  False if the log is off, or an outer wait includes this one; then do not stop it. */
_Bool dsm_timer_start(uint32_t kind, uint32_t object);
void dsm_timer_stop(void);
/* Record a long wait so far, because the process may be killed before it ends. */
void dsm_timer_lap(void);
/* Another `ns` have passed.  Unless the main thread is waiting, charge its computing so far to this stack. */
void dsm_log_computing(uint64_t key, const char *stack, uint32_t words, uint64_t ns);
void dsm_publish_step(int64_t step);

/* ---- the manager (drain.c and totals.c) ---- */

struct dsm_control_block;
/* Move a worker's log to `out`, and set its options.  False if the worker is writing to it, unless the log is being
 * turned off. */
_Bool dsm_log_drain(struct dsm_control_block *control_block, uint32_t worker, const struct dsm_log_options *options,
                    struct dsm_wait_log *out);
/* Move a worker's samples to `out`, and have it sample its faults until the given time.  Returns their number. */
int dsm_worker_samples(struct dsm_control_block *control_block, uint32_t worker, uint64_t until,
                       struct dsm_sample *out);
/* False if the worker has not assigned node.step. */
_Bool dsm_worker_step(struct dsm_control_block *control_block, uint32_t worker, int64_t *step);
void dsm_totals_add(struct dsm_totals *to, const struct dsm_totals *from);
uint64_t dsm_totals_hot_ns(const struct dsm_totals *totals); /* the time for pages that keep moving */

#endif
