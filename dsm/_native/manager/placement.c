/* The rule of placement.h, for both protocols and for Python. */
#include "manager/placement.h"

#include "common/signal_safe/os.h"

uint32_t dsm_member_of(const struct dsm_placement *placement, uint64_t page) {
  uint64_t run = page / placement->run_pages;
  /* Fibonacci hashing spreads neighbouring runs over the nodes without a regular stride. */
  return (uint32_t)((placement->is_hashed ? run * 0x9E3779B1 >> 7 : run) % placement->member_count);
}

void dsm_members_of(const struct dsm_placement *placement, int64_t *pages, uint64_t count) {
  for (uint64_t i = 0; i < count; i++) pages[i] = dsm_member_of(placement, (uint64_t)pages[i]);
}

uint32_t dsm_directory_of(const struct dsm_placement *placement, uint64_t page) {
  return placement->members[dsm_member_of(placement, page)];
}

uint64_t dsm_request_end(const struct dsm_placement *placement, uint64_t page) {
  uint64_t chunk = page - page % placement->chunk_pages + placement->chunk_pages;
  uint64_t run = page - page % placement->run_pages + placement->run_pages;
  return dsm_min(dsm_min(chunk, run), placement->pages);
}

const char *dsm_check_range(const struct dsm_placement *placement, uint64_t page, uint64_t count) {
  if (!count || page >= placement->pages || count > placement->pages - page)
    return "invalid range of pages {page}+{count} of {pages}";
  return NULL;
}

const char *dsm_check_request(const struct dsm_placement *placement, uint64_t page, uint64_t count) {
  const char *wrong = dsm_check_range(placement, page, count);
  if (wrong || page + count <= dsm_request_end(placement, page)) return wrong;
  return "pages {page}+{count} span more than one directory node or block";
}
