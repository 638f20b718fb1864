/* The manager's commands, which revoke access.  The service thread runs them (service.c). */
#include "worker/worker.h"

/* ---- reducing pages to their wanted level ---- */

/* Called when no memory map is left to change a part of a region.  A revocation that failed must not be acknowledged,
 * so make the whole region inaccessible: that adds no border within it. */
static void drop_all(struct dsm_region *region) {
  for (uint64_t p = 0; p < region->pages; p++) dsm_page_lock(region, p);
  if (dsm_change_access(region, 0, region->pages, DSM_NONE, -1) == 0) return;
  dsm_die("dsm: cannot revoke access to a region: the kernel refused to make its memory inaccessible\n");
}

/* Find the next page that is locked or has more access than wanted.  The others need no lock here: a thread that locks
 * one later reads its wanted level after that. */
static uint64_t next_to_lower(struct dsm_region *region, uint64_t page, uint64_t end, uint64_t now) {
  while ((page = dsm_skip_unused(region, page, end)) < end) {
    if (page % 8 == 0 && end - page >= 8) {
      uint64_t word = __atomic_load_n((const uint64_t *)(const void *)(region->applied + page), __ATOMIC_SEQ_CST);
      uint64_t wanted = __atomic_load_n((const uint64_t *)(const void *)(region->wanted + page), __ATOMIC_SEQ_CST);
      /* Levels are nested sets of bits. */
      if (region->expiries || load_ordered(&region->gate->order)) wanted = 0; /* it may be expired or closed */
      if (load_ordered(&region->gate->has_retired)) wanted = 0;
      if (!(word & DSM_EIGHT(DSM_LOCKED | DSM_LEVEL) & ~(wanted & DSM_EIGHT(DSM_LEVEL)))) {
        page += 8;
        continue;
      }
    }
    uint8_t applied = load_ordered(&region->applied[page]);
    if ((applied & DSM_LOCKED) || (applied & DSM_LEVEL) > dsm_wanted_level(region, page, now)) return page;
    page++;
  }
  return end;
}

void dsm_reduce_access(struct dsm_region *region, uint64_t page, uint64_t count, uint64_t now) {
  if (page >= region->pages) return;
  uint64_t end = count > region->pages - page ? region->pages : page + count;
  uint32_t attempt = 0;
  fence_ordered(); /* load `applied` only after learning of the revocation: see shared.h */
  while ((page = next_to_lower(region, page, end, now)) < end) {
    uint8_t applied = dsm_page_lock(region, page);
    uint8_t level = dsm_wanted_level(region, page, now);
    if ((applied & DSM_LEVEL) <= level) {
      dsm_page_unlock(region, page++, applied);
      continue;
    }
    uint64_t after = dsm_lock_run(region, page, end, level, true, now);
    if (dsm_change_access(region, page, after, level, -1) == 0) {
      page = after;
    } else if (++attempt < DSM_MAP_ATTEMPTS) {
      dsm_maps_free(attempt);
    } else {
      drop_all(region);
      return;
    }
  }
}

/* ---- running commands ---- */

/* Under dsm_lock, a region is either open or completely closed.  A closed one has no maps, so there is nothing to
 * revoke. */
static void run_command(const struct dsm_command *command) {
  struct dsm_region *region = dsm_enter_number(command->region);
  if (!region) return;
  dsm_reduce_access(region, command->page, command->count, dsm_now());
  dsm_region_leave(region);
}

/* The ring of commands was full: reduce the pages of all regions to their wanted level. */
static void sweep(void) {
  for (struct dsm_region *region = dsm_registry_next(0); region; region = dsm_registry_next(region->end)) {
    sigset_t old;
    dsm_lock(&old);
    bool entered = dsm_region_enter(region, DSM_OPEN);
    dsm_unlock(&old);
    if (!entered) continue;
    dsm_reduce_access(region, 0, region->pages, dsm_now());
    dsm_region_leave(region);
  }
}

bool dsm_has_commands(void) {
  return load_ordered(&dsm_worker.control_block->commands_posted) !=
         load_ordered(&dsm_worker.control_block->commands_done);
}

void dsm_run_commands(void) {
  struct dsm_worker_control_block *control_block = dsm_worker.control_block;
  uint64_t posted = load_ordered(&control_block->commands_posted);
  if (atomic_exchange(&control_block->sweep, 0)) { /* after loading `posted`, so that the sweep covers all of them */
    sweep();
  } else {
    for (uint64_t i = load_relaxed(&control_block->commands_done); i != posted; i++) {
      struct dsm_command command = control_block->commands[i % DSM_COMMANDS];
      run_command(&command);
    }
  }
  store_ordered(&control_block->commands_done, posted);
}
