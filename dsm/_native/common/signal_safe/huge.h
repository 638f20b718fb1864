/* See huge.c. */
#ifndef DSM_HUGE_H
#define DSM_HUGE_H

#include "common/signal_safe/os.h"

/* A scan is about to fill a slab.  Give it a huge page and set its flag, if that seems worthwhile.  `frames` is any map
 * of all `bytes` of the frames.  Returns true only if the whole slab is in memory now, in huge or small pages. */
SIGNAL_SAFE bool dsm_fill_slab(_Atomic uint8_t *flags, uint64_t frames, uint64_t bytes, uint64_t slab);

/* Allocate and map small pages for a scan.  If that is slower than huge pages were, they are tried again. */
SIGNAL_SAFE void dsm_fill_small(void *start, uint64_t bytes);

/* Replace the small entries of a huge page in this process's page table with one.  It must lie in one memory map. */
SIGNAL_SAFE bool dsm_map_whole(uint64_t address);

#endif
