/* The race check (docs/internals/races.md).  Python calls these functions like those in shim.h. */
#ifndef DSM_RACES_H
#define DSM_RACES_H

#include <stdint.h>

/* The bytes that a node has changed in a block of 4096.  Python and the wire use the same layout. */
struct dsm_change {
  uint32_t block;
  uint32_t places;   /* the node's number for the source lines that could write to the page */
  uint64_t mask[64]; /* bit b % 64 of word b / 64 is set if byte b changed */
};

/* ---- finding changes (changes.c) ---- */

/* Store the bytes of `values` that `mask` names in a block and its twin.  `mask` keeps those that differed between the
 * two.  Returns whether there are any. */
_Bool dsm_replace_block(uint64_t *frame, uint64_t *twin, const uint64_t *values, uint64_t *mask);
/* List all bytes of a store's pieces, whose offsets ascend.  Returns the number of changes, at most one per block. */
struct dsm_piece;
uint64_t dsm_changes_in_rows(const struct dsm_piece *pieces, uint64_t count, uint32_t places, struct dsm_change *out);
/* Give changes the places of their pages. */
void dsm_place_changes(struct dsm_change *changes, uint64_t count, const uint16_t *places, uint32_t page_shift);

/* ---- the last write to each byte (history.c) ---- */

/* Changes with ascending blocks, from one interval of a node. */
struct dsm_change_batch {
  const struct dsm_change *changes;
  uint64_t count;
  const uint64_t *time; /* the node's vector time; further elements count as 0 */
  uint32_t time_length;
  uint16_t node, is_addition;
};

struct dsm_author {
  uint32_t places;
  uint16_t node, is_addition;
};

struct dsm_conflict {
  uint32_t block;
  uint16_t first, last;             /* offsets in the block */
  struct dsm_author earlier, later; /* of the first byte */
  uint64_t mask[64];                /* only the bytes that conflict */
};

/* Record the changes of `count` batches in their order, and consume the batches.  `blocks` has one word for each block,
 * initially zero.  Returns the number of conflicts in `out`, at most one for each change, or -ENOMEM. */
int64_t dsm_history_add(uint64_t *blocks, struct dsm_change_batch *batches, uint64_t count, struct dsm_conflict *out);
void dsm_history_free(uint64_t *blocks, uint64_t count);

/* ---- the source lines of writes (write_log.c) ---- */

struct dsm_control_block;
struct dsm_write_log;

/* The manager: turn on the race check in a worker that is attaching, and return its log. */
struct dsm_write_log *dsm_write_log_open(struct dsm_control_block *control_block, uint32_t worker);
enum { DSM_WRITE_LOG_WORDS = 131072 };
/* Move all entries to `out`, which has that many words.  Returns the number of words. */
uint32_t dsm_write_log_take(struct dsm_write_log *log, uint32_t *out);

/* The worker. */
int dsm_worker_checks_races(void);
void dsm_region_log_writes(uint32_t number);
int dsm_worker_logs_writes(void); /* true once it has done so for any region */
/* If this process exits with status 0, exit with `status` instead (linger.c). */
int dsm_fail_at_exit(int status);

/* ---- sampled accesses (sampler.c and segments.c) ---- */

enum {
  DSM_LOGGED_ACCESSES = 32768,
  DSM_LOGGED_SEGMENTS = 512,
  DSM_SUSPECTS = 8,
  DSM_UNKNOWN_SITE = 65534,
  DSM_NO_SITE = 65535,
  DSM_NO_STAMP = -1
};

/* Python and the wire use the same layout. */
struct dsm_access {
  uint64_t address;
  uint32_t bytes; /* 0 if only the page is certain */
  uint32_t region;
  uint32_t site; /* the number of its stack */
  uint16_t is_write, page_shift;
};

struct dsm_sync_point {
  int64_t stamp;
  uint64_t time;
  uint32_t site;
};

struct dsm_segment {
  uint64_t number;
  struct dsm_sync_point acquire, release; /* while it continues, the release is a lower bound without a site */
  uint32_t end;                           /* its accesses are those before this index that no earlier segment has */
};

/* Why the sample leaves out accesses; dsm/worker/runtime/sampler.py explains each. */
enum { DSM_GAP_SINGLE_STEP = 1, DSM_GAP_KINDS = 2, DSM_GAP_SITES = 4, DSM_GAP_STAMPS = 8 };

struct dsm_access_log {
  uint32_t gaps;
  uint32_t access_count, segment_count;
  struct dsm_access accesses[DSM_LOGGED_ACCESSES];
  struct dsm_segment segments[DSM_LOGGED_SEGMENTS];
};

/* The pages that contain `address`, plus any multiple of `stride`, below `end`. */
struct dsm_suspect {
  uint64_t address, stride, end;
};

struct dsm_sample;

int dsm_sampler_start(void);
void dsm_sampler_stop(void);
void dsm_sampler_job_barrier(uint32_t object);
void dsm_region_sample(uint32_t number);
/* Empty the log.  Returns the number of its segments. */
uint32_t dsm_sampler_take(struct dsm_access_log *out);
const struct dsm_sample *dsm_site_stack(uint32_t site);
/* Replace the suspects.  Call this regularly, because it also arms long segments. */
void dsm_sampler_suspect(const struct dsm_suspect *suspects, uint32_t count);

#endif
