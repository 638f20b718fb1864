/* See huge.c. */
#ifndef DSM_HUGE_H
#define DSM_HUGE_H

#include "os.h"

#define DSM_HUGE_BYTES (UINT64_C(2) << 20)

/* A scan is about to fill the frame at `offset`.  Give its slab a huge page if the slab is mostly empty and an
 * adjacent one is full.  `frames` is any map of all `bytes` of the frames.  Returns true only if the whole slab is in
 * memory. */
SIGNAL_SAFE bool dsm_try_huge(uint64_t frames, uint64_t bytes, uint64_t offset);

#endif
