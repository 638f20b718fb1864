/* Memory for the twins of regions that have many.  A page fault for each would cost as much as ten comparisons, so they
 * share slabs, which can be huge pages.  `open` lists the slabs that have room.  A slab is returned to the system when
 * its last twin ends, unless no other one has room.  `bytes` counts whole slabs, because their free blocks take memory
 * too.
 */
#include "manager/updates/state.h"

#include <stdlib.h>
#include <sys/mman.h>

/* The first block of a slab. */
struct twin_slab {
  void *free; /* a list of the blocks whose twins have ended */
  uint32_t used, next_new;
};
#define SLAB_BLOCKS (DSM_SLAB_BYTES / DSM_BLOCK)

static bool is_full(const struct twin_slab *slab) { return slab->used == SLAB_BLOCKS - 1; }

static struct twin_slab *map_slab(void) {
  uint8_t *room = mmap(NULL, 2 * DSM_SLAB_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (room == MAP_FAILED) return NULL;
  size_t before = -(uintptr_t)room % DSM_SLAB_BYTES;
  if (before) munmap(room, before);
  munmap(room + before + DSM_SLAB_BYTES, DSM_SLAB_BYTES - before);
  madvise(room + before, DSM_SLAB_BYTES, MADV_HUGEPAGE);
  struct twin_slab *slab = (void *)(room + before);
  slab->next_new = 1;
  return slab;
}

uint8_t *dsm_pool_take(struct list *open, bool may_grow, uint64_t *bytes) {
  if (!open->count) {
    struct twin_slab *added = may_grow ? map_slab() : NULL;
    if (!added) return NULL;
    *bytes += DSM_SLAB_BYTES;
    *ADD(*open, struct twin_slab *) = added;
  }
  struct twin_slab *slab = *ITEM(*open, struct twin_slab *, open->count - 1);
  uint8_t *block = slab->free ? slab->free : (uint8_t *)slab + (size_t)slab->next_new++ * DSM_BLOCK;
  if (slab->free) memcpy(&slab->free, block, sizeof slab->free);
  slab->used++;
  open->count -= is_full(slab);
  return block;
}

void dsm_pool_return(struct list *open, uint8_t *block, uint64_t *bytes) {
  struct twin_slab *slab = (void *)(block - (uintptr_t)block % DSM_SLAB_BYTES);
  if (is_full(slab)) *ADD(*open, struct twin_slab *) = slab;
  memcpy(block, &slab->free, sizeof slab->free);
  slab->free = block;
  if (--slab->used || open->count == 1) return;
  struct twin_slab **at = ITEM(*open, struct twin_slab *, open->count - 1);
  while (*at != slab) at--;
  REMOVE_ITEM(*open, at);
  munmap(slab, DSM_SLAB_BYTES);
  *bytes -= DSM_SLAB_BYTES;
}

void dsm_pool_free(struct list *open) {
  EACH(struct twin_slab *, slab, *open) munmap(*slab, DSM_SLAB_BYTES);
  free(open->items);
}
