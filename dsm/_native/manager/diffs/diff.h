/* Diffs: the changed elements of one block, as an *entry* (diff.c).  Python can call these functions too. */
#ifndef DSM_DIFF_H
#define DSM_DIFF_H

#include <stdint.h>

#define DSM_BLOCK_SHIFT 12
#define DSM_BLOCK 4096u /* bytes compared and encoded together */

#define DSM_ENTRY_BYTES 4616 /* of the largest entry: its header, a mask and a block */

struct dsm_block {
  const uint8_t *frame;
  uint8_t *twin;
};

/* Two sets of the bits 1, 2, 4 and 8.  The lowest bit in either is the width of a block's elements; without any, 1. */
struct dsm_widths {
  const uint8_t *of_page, *of_zone;
  /* Unless this is NULL, a diff may leave out the unchanged bytes of its elements.  It then stores their width here. */
  uint16_t *to_complete;
};

/* The free bytes that dsm_diff_block needs. */
uint64_t dsm_entry_max(void);
/* Write the entry of a block and return its size; 0 if nothing has changed.  The compared contents become the twin.
 * Prefetch `next`. */
uint64_t dsm_diff_block(struct dsm_block at, struct dsm_block next, struct dsm_widths widths, uint64_t block,
                        uint8_t *out);
/* The size of an entry if it is well-formed and has at most `room` bytes; otherwise 0. */
uint64_t dsm_check_entry(const uint8_t *entry, uint64_t room);

/* The rest need valid entries. */

uint32_t dsm_entry_block(const uint8_t *entry);
uint64_t dsm_entry_bytes(const uint8_t *entry);
/* Store an entry in a block and its twin, except for the bytes in the mask `kept`.  Both of these may be NULL.
 * `is_writable` is false if no worker can write to the block, which is faster. */
void dsm_store_entry(const uint8_t *entry, const uint64_t *kept, uint8_t *frame, uint8_t *twin, _Bool is_writable);
/* Write an entry with the whole elements of `entry`.  Their other bytes come from `base`, a block. */
void dsm_complete_entry(const uint8_t *entry, uint32_t width, const uint8_t *base, uint8_t *out);
/* The offset of a byte on which an entry and this node disagree, or -1.  Such a byte is in `mask`, the entry's, and
 * has another value in the frame, because it is `kept` or differs from the twin.  Both of these may be NULL. */
int dsm_find_race(const uint8_t *entry, const uint64_t *mask, const uint64_t *kept, const uint8_t *frame,
                  const uint8_t *twin);
/* Decode an entry: its block, the mask of its changed bytes and, unless `values` is NULL, these bytes at their offsets
 * in the block. */
void dsm_read_entry(const uint8_t *entry, uint32_t *block, uint64_t *mask, uint8_t *values);

#endif
