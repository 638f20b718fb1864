/* The directory: the one node that decides who subscribes to a page, who may write to it, and who owns it.
 *
 * It reports each change to the page's writers, in MEMBERS.  Readers need not know each other.  The owner is always a
 * writer, and always has the page's contents.  An owner that is not a subscriber has them in a backup (backups.c).
 *
 * Joins do not wait for each other, so many readers get a page as quickly as one does.  Upgrades and departures wait
 * for the joins of their pages (ordering rule 61).
 */
#include "manager/predictor/read_ahead.h"
#include "manager/updates/state.h"

/* The directory's entry of a run of pages. */
struct entry {
  nodes_t subscribers, writers;
  uint32_t owner;
};

static struct entry entry_of(const region_t *region, uint64_t page) {
  return (struct entry){set_at(&region->subscribers, page), set_at(&region->writers, page), region->owners[page] - 1u};
}

/* The pages at the start of a run that have the same entry. */
static struct run leading_part(struct run run) {
  const region_t *region = run.region;
  uint64_t end = run.page + 1;
  while (end < run.end && region->owners[end] == region->owners[run.page] &&
         same_sets(&region->subscribers, end, run.page) && same_sets(&region->writers, end, run.page))
    end++;
  return (struct run){run.region, run.page, end};
}

static void store_entry(struct run run, const struct entry *entry) {
  region_t *region = run.region;
  dsm_sets_assign(&region->subscribers, region->pages, run.page, run.end, &entry->subscribers);
  dsm_sets_assign(&region->writers, region->pages, run.page, run.end, &entry->writers);
  for (uint64_t page = run.page; page < run.end; page++) {
    region->owners[page] = (uint16_t)(entry->owner + 1);
    if (region->savers) region->savers[page] |= entry->writers.words[0];
  }
}

static bool has_several(const nodes_t *nodes) { return next_node(nodes, next_node(nodes, 0) + 1) < DSM_NODES; }

static void postpone(updates_t *updates, struct input in) {
  *APPEND(updates->postponed) = (struct message){in.sender, *in.header, NULL};
  updates->recovery.awaits_epoch |= updates->host.is_uninformed(updates);
}

/* A reset is over when only one subscriber is left. */
static void review_resets(struct run run) {
  for (uint64_t page = run.page; page < run.end; page++) {
    if (!run.region->copies[page].is_resetting) continue;
    nodes_t subscribers = set_at(&run.region->subscribers, page);
    run.region->copies[page].is_resetting = has_several(&subscribers);
  }
}

/* True if pages are being reset, or may have to be for a death that this node has yet to hear of. */
static bool may_reset(updates_t *updates, struct run run) {
  for (uint64_t page = run.page; page < run.end && !is_empty(&updates->dead); page++) {
    if (run.region->copies[page].is_resetting) return true;
  }
  return updates->host.is_uninformed(updates);
}

static void send_members(updates_t *updates, uint32_t node, header_t header, const struct entry *entry) {
  struct members payload = {.owner = entry->owner};
  uint32_t words = 0;
  for (uint32_t i = 0; i < DSM_NODE_WORDS; i++) {
    payload.words[i].subscribers = entry->subscribers.words[i];
    payload.words[i].writers = entry->writers.words[i];
    if (entry->subscribers.words[i]) words = i + 1;
  }
  dsm_send(updates, node, header, &payload, (uint32_t)offsetof(struct members, words[words]));
}

static void publish(updates_t *updates, struct run run, header_t header, const struct entry *entry) {
  store_entry(run, entry);
  EACH_NODE(writer, &entry->writers) send_members(updates, writer, header, entry);
}

static void report_loss(updates_t *updates, uint32_t node, struct run run) {
  dsm_send(updates, node, dsm_about(LOST, 0, run, run.region->owners[run.page] - LOST_WITH), NULL, 0);
}

/* Choose a new owner among `candidates`, which have the contents.  A writer is likely to stay longer. */
static void replace_owner(struct entry *entry, const nodes_t *candidates) {
  entry->owner = next_node(candidates, 0);
  EACH_NODE(node, candidates) {
    if (!has_node(&entry->writers, node)) continue;
    entry->owner = node;
    break;
  }
  add_node(&entry->writers, entry->owner);
}

/* ---- joins ---- */

/* All pages of `run` have the same entry. */
static void admit(updates_t *updates, struct run run, uint32_t node, uint8_t flags) {
  if (is_lost(run.region, run.page)) {
    report_loss(updates, node, run);
    return;
  }
  struct entry entry = entry_of(run.region, run.page);
  bool is_untouched = is_empty(&entry.subscribers);
  if (!run.region->owners[run.page]) entry.owner = run.region->has_homes ? updates->node : node;
  if (is_untouched && entry.owner != node) {
    add_node(&entry.subscribers, entry.owner);
    add_node(&entry.writers, entry.owner);
    publish(updates, run, dsm_about(MEMBERS, IS_UNTOUCHED | IS_KEPT, run, entry.owner), &entry);
    is_untouched = false;
  }
  add_node(&entry.subscribers, node);
  if (is_untouched || flags & FOR_WRITING) add_node(&entry.writers, node);
  flags &= FOR_WRITING | MOVES;
  header_t header = dsm_about(MEMBERS, flags | (is_untouched ? IS_UNTOUCHED : IS_JOIN), run, node);
  header.request = ++updates->serial;
  if (!is_untouched) *APPEND(updates->joins) = (struct join){run, node, entry.owner, flags};
  if (!is_untouched && flags & FOR_WRITING && node != updates->node)
    run.region->read_ahead->other_writers |= UINT64_C(1) << node % 64;
  publish(updates, run, header, &entry);
}

/* Ordering rule 29. */
static void mark_losses(struct run run) {
  uint16_t loss = run.region->losses ? run.region->losses[dsm_member_of(run.region->placement, run.page)] : 0;
  for (uint64_t page = run.page; loss && page < run.end; page++) {
    if (!run.region->owners[page]) run.region->owners[page] = loss;
  }
}

void dsm_on_join(updates_t *updates, struct input in) {
  struct run run = in.run;
  /* A node that only waited would not acknowledge the changes to its earlier copy, which the reset may need. */
  if (may_reset(updates, run)) {
    dsm_send(updates, in.sender, dsm_about(DECLINE, AWAITS_RETRY, run, in.sender), NULL, 0);
    postpone(updates, in);
    return;
  }
  mark_losses(run);
  while (run.page < run.end) {
    struct run part = leading_part(run);
    if (in.header->flags & IF_UNTOUCHED && run.region->owners[run.page]) {
      if (!(in.header->flags & NEEDS_FIRST)) break;
      part.end = part.page + 1;
    }
    nodes_t subscribers = set_at(&run.region->subscribers, run.page);
    if (!has_node(&subscribers, in.sender))
      admit(updates, part, in.sender, in.header->flags); /* the directory may be one already */
    run.page = part.end;
    if (in.header->flags & WHILE_ALIKE) break;
  }
  if (run.page < run.end) dsm_send(updates, in.sender, dsm_about(DECLINE, 0, run, in.sender), NULL, 0);
}

static bool has_joins(const updates_t *updates, struct run run) {
  EACH(join, updates->joins) {
    if (overlaps(join->run, run)) return true;
  }
  return false;
}

/* ---- upgrades and departures ---- */

/* All pages of `run` have the same entry. */
static void change(updates_t *updates, struct run run, uint32_t node, const header_t *request) {
  enum kind kind = request->kind;
  struct entry entry = entry_of(run.region, run.page);
  if (!has_node(&entry.subscribers, node)) return; /* the pages were lost, and it has been told */
  nodes_t others = entry.subscribers;
  remove_node(&others, node);
  bool is_kept = kind == LEAVE && is_empty(&others);
  header_t header = dsm_about(MEMBERS,
                              is_kept           ? IS_KEPT
                              : kind == UPGRADE ? FOR_WRITING
                                                : request->flags & IS_UNHURRIED,
                              run, node);
  if (kind == UPGRADE) {
    add_node(&entry.writers, node);
  } else if (!is_kept) {
    entry.subscribers = others;
    remove_node(&entry.writers, node);
    if (entry.owner == node) replace_owner(&entry, &others);
    send_members(updates, node, header, &entry);
  }
  publish(updates, run, header, &entry);
}

static void change_all(updates_t *updates, struct run run, uint32_t node, const header_t *request) {
  for (struct run part; run.page < run.end; run.page = part.end) {
    part = leading_part(run);
    change(updates, part, node, request);
    if (!is_empty(&updates->dead)) review_resets(part);
  }
}

/* ---- postponed messages ---- */

/* Handle a message if it need not wait any longer. */
static bool resume(updates_t *updates, uint32_t sender, const header_t *header) {
  struct run run = {dsm_update_region(updates, header->region), header->page, header->page + header->count};
  if (header->kind == RECOVER) {
    if (updates->host.is_uninformed(updates)) return false;
    dsm_send(updates, sender, (header_t){.kind = RECOVERED}, NULL, 0);
  } else if (header->kind == JOIN) {
    if (may_reset(updates, run)) return false;
    dsm_send(updates, sender, dsm_about(RETRY, 0, run, sender), NULL, 0);
  } else {
    if (has_joins(updates, run)) return false;
    change_all(updates, run, sender, header);
  }
  return true;
}

void dsm_resume_postponed(updates_t *updates) {
  updates->recovery.awaits_epoch = updates->host.is_uninformed(updates);
  for (uint32_t before = 0; before != updates->postponed.count;) { /* a departure can end a reset */
    before = updates->postponed.count;
    REMOVE_IF(it, updates->postponed, resume(updates, it->sender, &it->header));
  }
}

void dsm_on_request(updates_t *updates, struct input in) {
  if (!resume(updates, in.sender, in.header)) {
    postpone(updates, in);
    /* The reader of a moving page must not wait for other nodes' joins. */
    if (in.run.region && in.header->flags & MOVES)
      dsm_send(updates, in.sender, dsm_about(RETRY, 0, in.run, in.sender), NULL, 0);
  } else if (!is_empty(&updates->dead)) {
    dsm_resume_postponed(updates);
  }
}

void dsm_on_joined(updates_t *updates, struct input in) {
  EACH(join, updates->joins) {
    if (join->node != in.sender || join->owner != in.header->node || !overlaps(join->run, in.run)) continue;
    REMOVE(updates->joins.at, updates->joins.count, join);
    dsm_resume_postponed(updates);
    return;
  }
}

/* ---- deaths ---- */

/* Remove the nodes that are still joining, and shorten the run so that they are the same for all its pages. */
static void exclude_joining(const updates_t *updates, struct run *run, nodes_t *nodes) {
  EACH(join, updates->joins) {
    if (!overlaps(join->run, *run)) continue;
    uint64_t end = join->run.page > run->page ? join->run.page : join->run.end;
    if (end < run->end) run->end = end;
    if (join->run.page <= run->page) remove_node(nodes, join->node);
  }
}

static void reset(updates_t *updates, struct run run, const nodes_t *subscribers) {
  for (uint64_t page = run.page; page < run.end; page++) run.region->copies[page].is_resetting = true;
  EACH_NODE(node, subscribers) dsm_send(updates, node, dsm_about(RESET, 0, run, node), NULL, 0);
}

void dsm_remove_dead(updates_t *updates, struct run run) {
  for (struct run part; run.page < run.end; run.page = part.end) {
    part = leading_part(run);
    struct entry entry = entry_of(run.region, run.page);
    nodes_t before = entry.subscribers;
    remove_nodes(&entry.subscribers, &updates->dead);
    if (same_nodes(&before, &entry.subscribers)) continue;
    nodes_t writers = entry.writers;
    remove_nodes(&entry.writers, &updates->dead);
    bool may_differ = !same_nodes(&writers, &entry.writers) && has_several(&entry.subscribers);
    nodes_t holders = entry.subscribers;
    exclude_joining(updates, &part, &holders);
    if (is_empty(&holders)) {
      store_entry(part, &(struct entry){.owner = LOST_WITH + entry.owner - 1});
      review_resets(part);
      EACH_NODE(node, &entry.subscribers) report_loss(updates, node, part);
      continue;
    }
    if (has_node(&updates->dead, entry.owner)) replace_owner(&entry, &holders);
    publish(updates, part, dsm_about(MEMBERS, 0, part, updates->node), &entry);
    review_resets(part);
    if (may_differ) reset(updates, part, &entry.subscribers);
  }
}

void dsm_restart_joins(updates_t *updates) {
  for (uint32_t i = updates->joins.count; i--;) {
    struct join join = updates->joins.at[i];
    bool is_alive = !has_node(&updates->dead, join.node);
    if (is_alive && !has_node(&updates->dead, join.owner)) continue;
    REMOVE(updates->joins.at, updates->joins.count, &updates->joins.at[i]);
    for (struct run part; is_alive && join.run.page < join.run.end; join.run.page = part.end) {
      part = leading_part(join.run);
      admit(updates, part, join.node, join.flags);
    }
  }
}

void dsm_clear_entries(struct run run) {
  dsm_sets_assign(&run.region->subscribers, run.region->pages, run.page, run.end, &(nodes_t){0});
  dsm_sets_assign(&run.region->writers, run.region->pages, run.page, run.end, &(nodes_t){0});
}

/* The holders began to leave their shared pages when they paused, so the directory sends no RESET. */
void dsm_rebuild_entries(updates_t *updates, region_t *region, uint64_t page, uint64_t end, const uint64_t *holders) {
  for (struct run run; page < end; page = run.end) {
    run = (struct run){region, page, page + 1};
    if (!holders[page]) continue;
    uint64_t limit = chunk_end(region, page, end);
    while (run.end < limit && holders[run.end] == holders[page]) run.end++;
    struct entry entry = {.subscribers.words = {holders[page]}, .writers.words = {holders[page]}};
    entry.owner = next_node(&entry.subscribers, 0);
    publish(updates, run, dsm_about(MEMBERS, 0, run, updates->node), &entry);
    for (uint64_t it = page; it < run.end; it++) region->copies[it].is_resetting = has_several(&entry.subscribers);
  }
}

/* ---- reports ---- */

nodes_t dsm_subscribers_of(const region_t *region, uint64_t page) { return set_at(&region->subscribers, page); }

void dsm_count_subscribers(const region_t *region, uint64_t page, uint64_t count, int16_t *out) {
  for (uint64_t i = 0; i < count; i++) {
    out[i] = 0;
    if (!region->owners[page + i]) continue;
    nodes_t subscribers = set_at(&region->subscribers, page + i);
    EACH_NODE(node, &subscribers) out[i]++;
  }
}
