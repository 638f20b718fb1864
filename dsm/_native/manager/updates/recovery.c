/* Makes the copies of a page agree again after one of its writers has died (ordering rule 61).
 *
 * The writer's last changes may have reached only some subscribers.  A survivor that stored the value which its copy
 * already has would then send no diff, and the others would keep theirs.  So the directory *resets* the page: all
 * subscribers leave it, the last one keeps it, and only then may nodes join again.
 *
 *     survivor                     directory
 *     learns of the death          learns of the death
 *        RECOVER ------------------->  |
 *          |  <------------------- RESET, for each such page
 *          |  <------------------- RECOVERED
 *     revokes access to them, and only then answers its threads
 *
 * A page without a directory cannot be reset, so it becomes read-only if its copies might differ.
 */
#include "manager/updates/state.h"

void dsm_restrict_page(updates_t *updates, region_t *region, uint64_t page, enum dsm_copy_flag flag) {
  region->copies[page].flags |= flag;
  dsm_extend_runs(&updates->recovery.runs, region, page);
  updates->recovery.is_revoking = true;
}

/* ---- pages whose directory lives ---- */

void dsm_on_reset(updates_t *updates, struct input in) {
  region_t *region = in.run.region;
  for (uint64_t page = in.run.page; page < in.run.end; page++) {
    enum state state = region->states[page];
    if (state == INVALID || is_lost(region, page) || region->copies[page].flags & DSM_IS_PRIVATE) continue;
    dsm_restrict_page(updates, region, page, DSM_MUST_LEAVE);
  }
}

void dsm_note_directory(updates_t *updates, struct run run) {
  for (uint64_t page = run.page; page < run.end; page++) {
    if (run.region->states[page] == INVALID || run.region->copies[page].flags & DSM_IS_PRIVATE) continue;
    add_node(&updates->recovery.unasked, dsm_directory_of(run.region->placement, page));
    return;
  }
}

void dsm_ask_directories(updates_t *updates) {
  EACH_NODE(node, &updates->recovery.unasked) {
    updates->peers[node].unanswered++;
    dsm_send(updates, node, (header_t){.kind = RECOVER}, NULL, 0);
  }
  add_nodes(&updates->recovery.awaited, &updates->recovery.unasked);
  remove_nodes(&updates->recovery.awaited, &updates->dead);
  updates->recovery.unasked = (nodes_t){0};
}

void dsm_on_recovered(updates_t *updates, struct input in) {
  uint32_t *unanswered = &updates->peers[in.sender].unanswered;
  if (*unanswered && !--*unanswered) remove_node(&updates->recovery.awaited, in.sender);
}

/* ---- pages whose directory has died ---- */

/* The subscribers can no longer change.  A node that does not know them sends its remaining changes to all nodes. */
void dsm_lose_directory(updates_t *updates, struct run run, const nodes_t *living) {
  region_t *region = run.region;
  uint32_t directory = dsm_directory_of(region->placement, run.page);
  nodes_t others = *living;
  remove_node(&others, updates->node);
  for (uint64_t page = run.page; page < run.end; page++) {
    copy_t *copy = &region->copies[page];
    if (region->states[page] == INVALID || is_lost(region, page)) continue;
    if (region->states[page] == READING || region->states[page] == LEAVING) {
      dsm_lose(updates, region, page, directory);
      continue;
    }
    bool may_differ = (copy->flags & (DSM_IS_WRITER | DSM_MUST_LEAVE | DSM_IS_FROZEN)) != DSM_IS_WRITER ||
                      has_node(&updates->recovery.awaited, directory);
    if (!(copy->flags & DSM_IS_WRITER)) dsm_sets_assign(&region->receivers, region->pages, page, page + 1, &others);
    copy->flags &= ~(DSM_WILL_WRITE | DSM_IS_LEAVING | DSM_AWAITS_DIRECTORY | DSM_MUST_LEAVE | DSM_IS_FROZEN);
    copy->flags |= DSM_IS_WRITER;
    nodes_t receivers = set_at(&region->receivers, page), survivors = receivers;
    remove_nodes(&survivors, &updates->dead);
    if (is_empty(&survivors) || (!may_differ && same_nodes(&receivers, &survivors))) continue;
    dsm_restrict_page(updates, region, page, DSM_IS_FROZEN);
  }
  dsm_settle_early_changes(updates, run, 0, NULL);
  dsm_flush_revocation(updates);
}

/* ---- revoking access ---- */

static bool is_restricted(const copy_t *copy) { return copy->flags & (DSM_MUST_LEAVE | DSM_IS_FROZEN); }

/* A pinned page keeps its access until the pin ends. */
static bool awaits_unpin(const region_t *region, uint64_t page) {
  uint32_t flags = region->copies[page].flags;
  return flags & DSM_IS_PINNED && has_access(region, page, flags & DSM_IS_FROZEN);
}

static void begin_revoking(updates_t *updates, struct run run) {
  for (uint64_t page = run.page; page < run.end; page++) {
    const copy_t *copy = &run.region->copies[page];
    if (!is_restricted(copy) || awaits_unpin(run.region, page)) continue;
    if (copy->flags & DSM_IS_FROZEN) {
      if (run.region->states[page] == EXCLUSIVE) dsm_lower_page(updates, run.region, page, SHARED);
    } else if (!(copy->flags & DSM_IS_LEAVING) && run.region->states[page] != LEAVING) {
      dsm_begin_leaving(updates, run.region, page);
    }
  }
  dsm_flush_revocation(updates);
}

/* Returns true if the run needs no further attention. */
static bool advance_revoking(updates_t *updates, struct run run) {
  begin_revoking(updates, run);
  bool is_done = true;
  for (uint64_t page = run.page; page < run.end; page++) {
    const copy_t *copy = &run.region->copies[page];
    if (!is_restricted(copy)) continue;
    if (awaits_unpin(run.region, page)) {
      is_done = false;
    } else if (!updates->host.is_revoked(run.region, page, 1, copy->flags & DSM_IS_FROZEN ? DSM_READ : DSM_NONE)) {
      is_done = false;
      updates->recovery.is_revoking = true;
    }
  }
  return is_done;
}

enum dsm_progress dsm_advance_recovery(updates_t *updates) {
  updates->recovery.is_revoking = false;
  REMOVE_IF(run, updates->recovery.runs, advance_revoking(updates, *run));
  return updates->recovery.is_revoking ? DSM_AWAITS_WORKERS : DSM_IDLE;
}

bool dsm_is_recovering(updates_t *updates) {
  if (!updates->regions.count) return false;
  return updates->recovery.is_revoking || !is_empty(&updates->recovery.awaited) || updates->host.is_uninformed(updates);
}
