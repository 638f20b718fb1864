/* See huge.c. */
#ifndef DSM_HUGE_H
#define DSM_HUGE_H

#include "os.h"

#define DSM_HUGE_BYTES (UINT64_C(2) << 20)

/* A scan is about to fill a slab.  Give it a huge page and set its flag, if that seems worthwhile.  `frames` is any map
 * of all `bytes` of the frames.  Returns true only if the whole slab is in memory now, in huge or small pages. */
SIGNAL_SAFE bool dsm_fill_slab(_Atomic uint8_t *flags, uint64_t frames, uint64_t bytes, uint64_t slab);

#endif
