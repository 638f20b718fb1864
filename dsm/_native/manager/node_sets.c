/* The memory of the tables in node_sets.h.  Untouched pages and unused node numbers need none. */
#include "manager/nodes.h"
#include "common/signal_safe/os.h"

#include <stdlib.h>
#include <sys/mman.h>

#define MAPPED_PAGES 16384 /* a longer plane gets its own map, because calloc may write all of it */

static bool add_plane(struct dsm_page_sets *sets, uint64_t pages, uint32_t index) {
  uint64_t *plane;
  if (pages <= MAPPED_PAGES) {
    plane = calloc(pages, sizeof *plane);
  } else {
    plane =
        mmap(NULL, pages * sizeof *plane, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (plane == MAP_FAILED) return false;
    madvise(plane, pages * sizeof *plane, MADV_NOHUGEPAGE);
  }
  sets->planes[index] = plane;
  if (sets->count <= index) sets->count = index + 1;
  return plane;
}

bool dsm_sets_create(struct dsm_page_sets *sets, uint64_t pages) { return add_plane(sets, pages, 0); }

void dsm_sets_assign(struct dsm_page_sets *sets, uint64_t pages, uint64_t page, uint64_t end, const nodes_t *set) {
  for (uint32_t i = 0; i < DSM_NODE_WORDS; i++) {
    if (!sets->planes[i] && set->words[i] && !add_plane(sets, pages, i))
      dsm_die("dsm: cannot record the copies of a page: the manager is out of memory\n");
    for (uint64_t p = page; sets->planes[i] && p < end; p++) {
      if (sets->planes[i][p] != set->words[i]) sets->planes[i][p] = set->words[i];
    }
  }
}

void dsm_sets_free(struct dsm_page_sets *sets, uint64_t pages) {
  for (uint32_t i = 0; i < sets->count; i++) {
    if (pages <= MAPPED_PAGES) {
      free(sets->planes[i]);
    } else if (sets->planes[i]) {
      munmap(sets->planes[i], pages * sizeof(uint64_t));
    }
  }
  *sets = (struct dsm_page_sets){0};
}
