/* Lets the fast paths open sections without Python (docs/internals/eviction.md).
 *
 * Before each wait, Python sets the allowance to its budget's free memory.  C takes the full size of each section that
 * it opens, and lists the section.  After the wait, Python charges the listed sections to the budget before it does
 * anything else.  The two never run at the same time, so they cannot spend the same memory (ordering rule 56).
 */
#include "manager/allowance.h"
#include "manager/member.h"
#include "manager/paths.h"

#include <stdlib.h>

struct allowance_path {
  struct dsm_path path;
  struct dsm_allowance allowance;
};

struct dsm_allowance *dsm_allowance_of(void *path) { return &((struct allowance_path *)path)->allowance; }

int64_t dsm_allowance_left(const struct dsm_allowance *allowance) {
  return allowance->is_valid ? allowance->bytes - (int64_t)*allowance->twin_bytes : -1;
}

void dsm_allowance_renew(void *path, int64_t room, int64_t margin) {
  struct dsm_allowance *allowance = dsm_allowance_of(path);
  allowance->is_valid = true;
  allowance->bytes = room + (int64_t)*allowance->twin_bytes;
  allowance->low = room < margin ? room : margin;
  store_relaxed(&dsm_control_block_node(((struct dsm_path *)path)->control_block)->room, room > 0 ? (uint64_t)room : 0);
}

bool dsm_allowance_take(struct dsm_allowance *allowance, uint32_t region, uint64_t section, uint64_t bytes) {
  if (dsm_allowance_left(allowance) < (int64_t)bytes || allowance->count == LENGTH(allowance->opened)) return false;
  allowance->bytes -= (int64_t)bytes;
  allowance->opened[allowance->count][0] = region;
  allowance->opened[allowance->count++][1] = section;
  return true;
}

/* Python must make room before the allowance is used up. */
static uint64_t on_pass(struct dsm_path *path) {
  const struct dsm_allowance *allowance = dsm_allowance_of(path);
  if (!allowance->is_valid) return 0;
  if (dsm_allowance_left(allowance) < allowance->low || allowance->count >= LENGTH(allowance->opened) / 2)
    dsm_path_alert(path);
  return 0;
}

void *dsm_allowance_new(const uint64_t *twin_bytes) {
  struct allowance_path *added = calloc(1, sizeof *added);
  if (!added) return NULL;
  added->path.pass = on_pass;
  added->allowance.twin_bytes = twin_bytes;
  return added;
}

void dsm_allowance_free(void *path) { free(path); }
