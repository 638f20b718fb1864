/* Which node keeps the directory entry of a page.  build_shim.py passes these declarations to cffi. */
#ifndef DSM_PLACEMENT_H
#define DSM_PLACEMENT_H

#include <stdint.h>

/* Runs of pages go to the members round-robin, or by a hash.  placement.py fills this in. */
struct dsm_placement {
  uint64_t pages, run_pages;
  uint64_t chunk_pages; /* a request crosses no multiple of this, or of `run_pages` */
  _Bool is_hashed;
  uint32_t member_count;
  uint16_t *members; /* with replicas, the leaders of their companies */
};

/* The directory of a page, as an index into `members`. */
uint32_t dsm_member_of(const struct dsm_placement *placement, uint64_t page);
/* Replace each page by its dsm_member_of. */
void dsm_members_of(const struct dsm_placement *placement, int64_t *pages, uint64_t count);
uint32_t dsm_directory_of(const struct dsm_placement *placement, uint64_t page);
/* The first page after `page` that cannot be part of the same request. */
uint64_t dsm_request_end(const struct dsm_placement *placement, uint64_t page);
/* Why a message cannot name these pages, or NULL.  Python fills in the text's fields. */
const char *dsm_check_range(const struct dsm_placement *placement, uint64_t page, uint64_t count);
/* The same for a message that must fit into one request. */
const char *dsm_check_request(const struct dsm_placement *placement, uint64_t page, uint64_t count);

#endif
