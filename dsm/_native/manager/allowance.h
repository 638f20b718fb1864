/* The memory that C may use without asking Python (allowance.c).  build_shim.py passes these declarations to cffi. */
#ifndef DSM_ALLOWANCE_H
#define DSM_ALLOWANCE_H

#include <stdint.h>

struct dsm_allowance {
  _Bool is_valid;             /* only during a wait, and only while some region is gated */
  int64_t bytes;              /* for further sections, and for all twins of the update protocol */
  int64_t low;                /* the wait returns once less than this is left */
  const uint64_t *twin_bytes; /* the update protocol's count */
  uint32_t count;
  uint64_t opened[512][2]; /* the region and index of each section that C has opened */
};

/* Return a fast path for dsm_control_block_add_path, or NULL.  Release it with dsm_allowance_free. */
void *dsm_allowance_new(const uint64_t *twin_bytes);
void dsm_allowance_free(void *path);
struct dsm_allowance *dsm_allowance_of(void *path);
/* Let C use `room` bytes in the next wait, and return early if it leaves less than `margin`.  With negative room, C
 * also leaves the faults that could need twins to Python. */
void dsm_allowance_renew(void *path, int64_t room, int64_t margin);
/* Negative outside a wait. */
int64_t dsm_allowance_left(const struct dsm_allowance *allowance);
/* Return whether a section of this size may be opened, and record that it will be. */
_Bool dsm_allowance_take(struct dsm_allowance *allowance, uint32_t region, uint64_t section, uint64_t bytes);

#endif
