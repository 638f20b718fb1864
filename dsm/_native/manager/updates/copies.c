/* A node's own copies: its workers' access to them, their twins, and the first step of unsubscribing. */
#include "manager/updates/state.h"

#include <sys/mman.h>

/* ---- access ---- */

#define SPANNED_PAGES 64 /* checking more would cost as much as another command to the workers */

void dsm_flush_revocation(updates_t *updates) {
  struct run run = updates->revoking;
  updates->revoking.region = NULL;
  if (run.region) updates->host.revoke(run.region, run.page, run.end - run.page, updates->revoking_level);
}

/* One revocation can span the pages between two runs if they have no access to lose, as between an array's columns. */
static bool joins_revocation(const updates_t *updates, const region_t *region, uint64_t page, uint32_t level) {
  uint64_t end = updates->revoking.end;
  if (updates->revoking.region != region || updates->revoking_level != level || page - end > SPANNED_PAGES)
    return false;
  while (end < page && !has_access(region, end, level == DSM_READ)) end++;
  return end == page;
}

void dsm_lower_page(updates_t *updates, region_t *region, uint64_t page, enum state state) {
  uint32_t level = state == SHARED ? DSM_READ : DSM_NONE;
  if (!joins_revocation(updates, region, page, level)) {
    dsm_flush_revocation(updates);
    updates->revoking = (struct run){region, page, page};
    updates->revoking_level = level;
  }
  updates->revoking.end = page + 1;
  region->states[page] = (uint8_t)state;
}

/* Ordering rule 26.  A dead writer's last changes may have reached only the copy, or only a backup.  A store of the
 * value that the copy has would cause no diff, so the next release saves the page anyway. */
static void count_as_changed(struct run run) {
  for (uint64_t page = run.page; page < run.end; page++) {
    if (run.region->states[page] == EXCLUSIVE) run.region->copies[page].twin->idle = 0;
  }
}

void dsm_grant(updates_t *updates, struct run run) {
  dsm_flush_revocation(updates);
  if (run.region->has_recovered) count_as_changed(run);
  const uint8_t *states = run.region->states;
  for (uint64_t page = run.page, end; page < run.end; page = end) {
    for (end = page + 1; end < run.end && states[end] == states[page];) end++;
    if (states[page] == SHARED || states[page] == EXCLUSIVE)
      updates->host.grant(run.region, page, end - page, states[page] == SHARED ? DSM_READ : DSM_WRITE);
  }
  updates->status.has_news = true;
}

/* ---- memory for the twins of regions that have many ---- */

/* A page fault for each twin would cost as much as ten comparisons, so they share slabs, which can be huge pages.
 * `pool` lists the slabs that have room.  A slab is returned to the system when its last twin ends, unless no other one
 * has room.  `twin_bytes` counts whole slabs, because their free blocks take memory too. */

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

/* Returns DSM_BLOCK bytes, or NULL. */
static uint8_t *take_block(updates_t *updates, bool may_grow) {
  __auto_type open = &updates->release.pool;
  if (!open->count) {
    struct twin_slab *added = may_grow ? map_slab() : NULL;
    if (!added) return NULL;
    updates->status.counts.twin_bytes += DSM_SLAB_BYTES;
    *APPEND(*open) = added;
  }
  struct twin_slab *slab = open->at[open->count - 1];
  uint8_t *block = slab->free ? slab->free : (uint8_t *)slab + (size_t)slab->next_new++ * DSM_BLOCK;
  if (slab->free) memcpy(&slab->free, block, sizeof slab->free);
  slab->used++;
  open->count -= is_full(slab);
  return block;
}

static void return_block(updates_t *updates, uint8_t *block) {
  __auto_type open = &updates->release.pool;
  struct twin_slab *slab = (void *)(block - (uintptr_t)block % DSM_SLAB_BYTES);
  if (is_full(slab)) *APPEND(*open) = slab;
  memcpy(block, &slab->free, sizeof slab->free);
  slab->free = block;
  if (--slab->used || open->count == 1) return;
  REMOVE_IF(it, *open, *it == slab);
  munmap(slab, DSM_SLAB_BYTES);
  updates->status.counts.twin_bytes -= DSM_SLAB_BYTES;
}

/* ---- twins ---- */

#define POOLED_TWINS 128        /* a region with fewer would waste most of a slab */
#define POOLED_GATED_TWINS 4096 /* a node with room for these can spare the free blocks of a slab */

void dsm_make_twin(updates_t *updates, region_t *region, uint64_t page) {
  if (region->copies[page].twin) return; /* a faulty directory can grant a page twice */
  dsm_prepare(updates, (struct run){region, page, page + 1});
  struct dsm_twin *twin = region->copies[page].twin = dsm_allocate(sizeof *twin);
  bool may_pool = region->twin_count >= POOLED_TWINS && page_bytes(region) == DSM_BLOCK;
  bool may_grow =
      !region->is_gated || (region->twin_count >= POOLED_GATED_TWINS && !(region->paths_off & DSM_PATH_HUGE_PAGES));
  uint8_t *pooled = may_pool ? take_block(updates, may_grow) : NULL;
  *twin = (struct dsm_twin){region, page, pooled ? pooled : dsm_allocate(page_bytes(region)), .idle = 1,
                            .is_pooled = pooled};
  updates->host.load(region, page << region->page_shift, twin->bytes, page_bytes(region));
  *APPEND(updates->release.twins) = twin;
  updates->release.has_new_twins = true;
  if (!pooled) updates->status.counts.twin_bytes += page_bytes(region);
  region->twin_count++;
}

void dsm_end_twin(updates_t *updates, region_t *region, uint64_t page) {
  struct dsm_twin *twin = region->copies[page].twin;
  if (twin->is_pooled) {
    return_block(updates, twin->bytes);
  } else {
    free(twin->bytes);
    updates->status.counts.twin_bytes -= page_bytes(region);
  }
  *twin = (struct dsm_twin){0};
  region->copies[page].twin = NULL;
  region->twin_count--;
}

void dsm_free_twins(updates_t *updates) {
  EACH(twin, updates->release.twins) {
    if ((*twin)->is_pooled) return_block(updates, (*twin)->bytes);
    if (!(*twin)->is_pooled) free((*twin)->bytes);
    free(*twin);
  }
  EACH(slab, updates->release.pool) munmap(*slab, DSM_SLAB_BYTES);
}

bool dsm_differs(const struct dsm_twin *twin) {
  const region_t *region = twin->region;
  return memcmp(twin->bytes, region->frames + (twin->page << region->page_shift), page_bytes(region));
}

void dsm_load_settled(updates_t *updates, region_t *region, uint64_t offset, uint64_t end, uint8_t *to) {
  while (offset < end) {
    uint64_t page = offset >> region->page_shift, stop = (page + 1) << region->page_shift;
    struct dsm_twin *twin = region->copies[page].twin;
    while (!twin && stop < end && !region->copies[stop >> region->page_shift].twin) stop += page_bytes(region);
    uint64_t bytes = (stop < end ? stop : end) - offset;
    if (twin) {
      memcpy(to, twin->bytes + offset % page_bytes(region), bytes);
    } else {
      updates->host.load(region, offset, to, bytes);
    }
    to += bytes;
    offset += bytes;
  }
}

/* ---- unsubscribing ---- */

void dsm_begin_leaving(updates_t *updates, region_t *region, uint64_t page) {
  if (has_access(region, page, false)) dsm_lower_page(updates, region, page, DORMANT);
  region->copies[page].flags |= DSM_IS_LEAVING;
  dsm_extend_runs(&updates->leaving, region, page);
}

void dsm_unsubscribe(updates_t *updates, region_t *region, uint64_t page, uint64_t end) {
  for (; page < end; page++) {
    copy_t *copy = &region->copies[page];
    if (!has_copy(region, page) || region->states[page] == LEAVING || is_lost(region, page)) continue;
    if (copy->flags & (DSM_IS_PINNED | DSM_IS_LEAVING) || (copy->flags & DSM_IS_PRIVATE && !copy->twin)) continue;
    if (!(copy->flags & DSM_IS_PRIVATE) && has_node(&updates->dead, dsm_directory_of(region->placement, page)))
      continue;
    dsm_begin_leaving(updates, region, page);
  }
}
