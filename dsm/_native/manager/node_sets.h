/* Sets of nodes, and tables that have one for each page.  build_shim.py passes these declarations to cffi. */
#ifndef DSM_NODE_SETS_H
#define DSM_NODE_SETS_H

#include <stdbool.h>
#include <stdint.h>

enum { DSM_NODE_WORDS = 16 }; /* MAX_NODES in dsm/base/limits.py, in bits */
struct dsm_nodes {
  uint64_t words[DSM_NODE_WORDS];
};

/* A set of nodes for each page.  Plane n has the bits of nodes 64 n to 64 n + 63, or is NULL if they are all 0. */
struct dsm_page_sets {
  uint64_t *planes[DSM_NODE_WORDS];
  uint32_t count;
};

/* `pages` is the length of the table.  If memory runs out, dsm_sets_create returns false, and dsm_sets_assign ends the
 * process. */
bool dsm_sets_create(struct dsm_page_sets *sets, uint64_t pages);
void dsm_sets_assign(struct dsm_page_sets *sets, uint64_t pages, uint64_t page, uint64_t end,
                     const struct dsm_nodes *set);
void dsm_sets_free(struct dsm_page_sets *sets, uint64_t pages);

#endif
