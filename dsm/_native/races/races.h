/* The race check (docs/internals/races.md).  Python calls these functions like those in shim.h. */
#ifndef DSM_RACES_H
#define DSM_RACES_H

#include <stdint.h>

/* The bytes that a node has changed in a block of 4096.  Python and the wire use the same layout. */
struct dsm_change {
  uint32_t block;
  uint32_t author;   /* an index into a list that Python keeps */
  uint64_t mask[64]; /* bit b % 64 of word b / 64 is set if byte b changed */
};

/* ---- finding changes (changes.c) ----
 *
 * These functions return the number of changes in `out`, which needs room for one per block.  Payloads must be valid.
 * release/diff.h explains the other arguments. */

uint64_t dsm_changes_in_diff(const uint8_t *payload, uint64_t length, struct dsm_change *out);
/* Compare `count` ascending pages with their twins.  With `keep`, the compared contents become the twins. */
uint64_t dsm_changes_in_frames(uint64_t frames, uint64_t twins, uint32_t page_shift, const uint64_t *pages,
                               uint64_t count, int keep, struct dsm_change *out);
/* Store a diff in `count` ascending pages and their twins, and list the unflushed changes that it overwrites. */
uint64_t dsm_changes_overwritten(uint64_t frames, uint64_t twins, uint32_t page_shift, const uint64_t *pages,
                                 uint64_t count, const uint8_t *payload, uint64_t length, struct dsm_change *out);

/* ---- the last write to each byte (history.c) ---- */

struct dsm_conflict {
  struct dsm_change change;    /* only the bytes that conflict */
  uint32_t earlier;            /* the author of the earlier write to the first of them */
  uint32_t first, last, bytes; /* two offsets in the block, and the number of bytes */
};

/* Record the changes of a node, whose vector time has an element for every node.  `blocks` has one word for each block,
 * initially zero.  Returns the number of conflicts in `out`, at most one for each change, or -ENOMEM. */
int64_t dsm_history_add(uint64_t *blocks, const struct dsm_change *changes, uint64_t count, uint32_t node,
                        const uint64_t *time, int is_addition, struct dsm_conflict *out);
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
/* If this process exits with status 0, exit with `status` instead (linger.c). */
int dsm_fail_at_exit(int status);

#endif
