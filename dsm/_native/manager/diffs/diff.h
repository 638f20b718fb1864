/* The twins and diffs of a manager (twin.c, diff.c).  Python calls these functions like those in shim.h. */
#ifndef DSM_DIFF_H
#define DSM_DIFF_H

#include <stdint.h>

#define DSM_BLOCK_SHIFT 12
#define DSM_BLOCK 4096u /* bytes compared and encoded together */

/* `frames` and `twins` are the addresses of two maps for a region with `pages` pages of 1 << page_shift bytes.  Runs
 * are `count` rows (page, pages), ascending, with gaps.  `states` has one byte for each page, initially zero. */

struct dsm_block {
  const uint8_t *frame;
  uint8_t *twin;
};

enum { DSM_TWIN_LIVE = 1 }; /* the state of a page that has a twin */

/* Copy `count` frames to their twins.  Returns how many of them reused the memory of an ended twin.  -EEXIST if a page
 * already has a twin; then nothing is copied.  With `huge`, many twins may share huge pages. */
int64_t dsm_twin_make(uint64_t frames, int frames_fd, uint64_t twins, uint8_t *states, uint64_t pages,
                      uint32_t page_shift, uint64_t page, uint64_t count, int huge);
/* -ENOENT if a page of the runs has no twin. */
int dsm_twin_check(const uint8_t *states, uint64_t pages, const uint64_t *runs, uint64_t count);
/* End the twins in the runs and return their number. */
int64_t dsm_twin_end(uint8_t *states, uint64_t pages, const uint64_t *runs, uint64_t count);
/* Return the memory of ended twins to the system, with this advice for madvise. */
int dsm_twin_release(uint64_t twins, uint8_t *states, uint64_t pages, uint32_t page_shift, int advice);

/* The free bytes that dsm_diff needs to write another entry. */
uint64_t dsm_entry_max(void);
/* Compare the frames of the runs with their twins and write the changed bytes to `out` until it is full.  Returns the
 * number of bytes written.  With `keep`, the compared contents become the twins, and workers may write
 * meanwhile.
 *   cursor[0], [1]   the run, and the block in it, where the next call continues; done when cursor[0] == count
 *   cursor[2]        the number of rows in `changed`, which lists the pages with a changed byte
 * `changed` needs room for (pages of the runs + count + 1) / 2 rows. */
int64_t dsm_diff(uint64_t frames, uint64_t twins, uint64_t pages, uint32_t page_shift, const uint64_t *runs,
                 uint64_t count, int keep, uint64_t *cursor, uint8_t *out, uint64_t room, uint64_t *changed);
/* Write the entry of one block, with `keep`, and return its size; 0 if nothing has changed.  Prefetch `next`. */
uint64_t dsm_diff_block(struct dsm_block at, struct dsm_block next, uint64_t block, uint8_t *out);

/* The next three return -EBADMSG, and have no effect, if the payload is malformed or has blocks outside the region. */

/* Store the changed bytes of the pages in the runs (NULL: of all pages).  `prepared` has one byte for each page, at
 * first zero: whether its frame has memory. */
int dsm_patch(uint64_t frames, int frames_fd, uint64_t pages, uint32_t page_shift, uint8_t *prepared,
              const uint8_t *payload, uint64_t length, const uint64_t *runs, uint64_t count);
/* Copy the entries of the pages in the runs to `out`, which has `length` bytes; returns the bytes copied. */
int64_t dsm_patch_select(uint64_t pages, uint32_t page_shift, const uint8_t *payload, uint64_t length,
                         const uint64_t *runs, uint64_t count, uint8_t *out);
/* List the pages of a payload as rows, at most one for each 16 bytes, and return their number. */
int64_t dsm_patch_runs(uint64_t pages, uint32_t page_shift, const uint8_t *payload, uint64_t length, uint64_t *runs);

/* The size of an entry if it is well-formed and has at most `room` bytes; otherwise 0. */
uint64_t dsm_check_entry(const uint8_t *entry, uint64_t room);

/* The rest need valid payloads. */

uint32_t dsm_entry_block(const uint8_t *entry);
uint64_t dsm_entry_bytes(const uint8_t *entry);
/* Store an entry in a block and its twin, except for the bytes in the mask `kept`.  Both of these may be NULL.
 * `is_writable` is false if no worker can write to the block, which is faster. */
void dsm_store_entry(const uint8_t *entry, const uint64_t *kept, uint8_t *frame, uint8_t *twin, _Bool is_writable);
/* Decode an entry: its block, the mask of its changed bytes and, unless `values` is NULL, these bytes at their offsets
 * in the block.  Returns the next entry. */
const uint8_t *dsm_read_entry(const uint8_t *entry, uint32_t *block, uint64_t *mask, uint8_t *values);
/* Like dsm_patch, for the twins that these pages have. */
void dsm_patch_twins(uint64_t twins, const uint8_t *states, uint32_t page_shift, const uint8_t *payload,
                     uint64_t length, const uint64_t *runs, uint64_t count);

#endif
