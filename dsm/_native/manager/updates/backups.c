/* The steps for a region with replicas.  dsm/protocol/replication/pages/updates.py keeps the backups.
 *
 * A release ends only when the backups have each page that it has changed.  The node saves these pages after the
 * acknowledgements, with its Lamport time.  So if several writers save a page, the backup with the highest time has
 * all their changes (ordering rule 25).
 *
 * Directories are not replicated.  After a death, each node pauses, abandons its requests and reports its copies.  The
 * directories are rebuilt from these reports, and reset every page that has several subscribers (recovery.c).  A page
 * without a subscriber returns from a backup when a node asks for it.
 */
#include "manager/updates/state.h"

/* ---- saving changed pages ---- */

uint32_t dsm_take_unsaved(updates_t *updates, uint32_t *number, int64_t *pages, uint32_t room) {
  runs_t *runs = &updates->release.unsaved;
  const region_t *region = NULL;
  uint32_t count = 0;
  while (runs->count && count < (region ? dsm_min(room, region->placement->chunk_pages) : room)) {
    struct run *run = &runs->at[runs->count - 1];
    if (region && run->region != region) break;
    uint64_t page = --run->end;
    if (has_copy(run->region, page) && !is_lost(run->region, page)) {
      region = run->region;
      *number = region->number;
      pages[count++] = (int64_t)page;
    }
    runs->count -= run->page == run->end;
  }
  return count;
}

uint64_t dsm_copy_for_backup(updates_t *updates, region_t *region, const int64_t *pages, uint32_t count, uint8_t *to) {
  for (const int64_t *page = pages; page < pages + count; page++, to += page_bytes(region)) {
    uint64_t first = (uint64_t)*page;
    if (!dsm_prepare(updates, (struct run){region, first, first + 1})) return 0;
    dsm_load_settled(updates, region, first << region->page_shift, (first + 1) << region->page_shift, to);
  }
  return ++updates->time;
}

/* ---- rebuilding the directory ---- */

void dsm_pause_region(updates_t *updates, region_t *region) {
  dsm_forget_requests(updates, region);
  region->needs_filling = true;
}

/* Drop a copy that has asked to leave: it may lack other nodes' changes, and this node has saved its own. */
static void abandon_page(updates_t *updates, region_t *region, uint64_t page) {
  copy_t *copy = &region->copies[page];
  if (!region->states[page] && !copy->flags && !copy->is_resetting) return; /* untouched tables need no memory */
  copy->flags &= ~(DSM_AWAITS_DIRECTORY | DSM_IS_OWNER);
  copy->is_resetting = false;
  if (region->states[page] == READING || region->states[page] == LEAVING) {
    dsm_drop_copy(updates, region, page);
  } else if (has_copy(region, page) && !is_lost(region, page) && !(copy->flags & DSM_IS_PRIVATE)) {
    dsm_restrict_page(updates, region, page, DSM_MUST_LEAVE);
  }
}

void dsm_abandon_pages(updates_t *updates, region_t *region, uint64_t page, uint64_t end, const nodes_t *living) {
  while (page < end) {
    struct run run = {region, page, chunk_end(region, page, end)};
    uint32_t directory = dsm_directory_of(region->placement, page);
    if (directory == updates->node) dsm_clear_entries(run);
    for (; has_node(living, directory) && page < run.end; page++) abandon_page(updates, region, page);
    page = run.end;
  }
}

void dsm_note_report(updates_t *updates, uint32_t node, uint64_t time) {
  remove_node(&updates->status.unreported, node);
  if (updates->time < time) updates->time = time;
}

uint64_t dsm_updates_time(const updates_t *updates) { return updates->time; }
