/* The hooks of the fast path for pages in the manager's wait.  build_shim.py passes these declarations to cffi. */
#ifndef DSM_FAST_IO_H
#define DSM_FAST_IO_H

#include <stdint.h>

struct dsm_predictor;

/* Obsolete frames.  Each region has one entry: the page of its first discard, and the total count. */
struct dsm_discards {
  uint64_t reclaim_bytes; /* Python must see an entry of this size */
  uint32_t count;
  uint64_t entries[64][3]; /* region, page, count */
};

struct dsm_fast_io; /* starts with a struct dsm_path */

/* The predictor must be attached to a fast path.  NULL if there is no memory. */
struct dsm_fast_io *dsm_fast_io_new(struct dsm_predictor *predictor, struct dsm_discards *discards);
void dsm_fast_io_free(struct dsm_fast_io *io);
/* Call this before taking the pages back.  Returns the number of long payloads that C was receiving. */
uint32_t dsm_fast_io_stop(struct dsm_fast_io *io);

#endif
