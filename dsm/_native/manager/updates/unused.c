/* Ends the subscriptions that cost more than they save.  A wrong decision costs only time.
 *
 * Competitive updating (Karlin, Manasse, Rudolph and Sleator, 1988): a node unsubscribes once the updates that it has
 * not used have cost more than fetching the page again.  Loads leave no trace, so it has two ways to know that:
 *
 *   - No thread has synchronized since the updates arrived, so none may have read them.
 *   - The copy was DORMANT.  The node starts this test when the updates since the last known use have cost as much as
 *     the test.  A fault wakes the copy, and postpones the next test.
 *
 * Data that moves from node to node needs no updates at all.  If a node has rewritten a long run for the first time,
 * its other subscribers have usually finished with it, and the diffs would be as large as the pages.  So before the
 * release sends anything, it *displaces* them:
 *
 *     writer                  directory                 subscriber
 *       DISPLACE ---------------> |
 *                                 |  YIELD ---------------> revokes access, unless it wants to stay
 *       <--------------- MEMBERS  |  <--------------- LEAVE
 *       <------------- DISPLACED  |  <------------- YIELDED
 *
 * This is only advice.  The subscribers change through LEAVE and MEMBERS, as always.  If a node needs a yielded page
 * again before it synchronizes, both nodes use it in one step.  It then keeps the page until it gets updates in vain.
 */
#include "manager/updates/state.h"

/* Costs are counted in these units. */
#define UNIT_BYTES 128
#define UNITS(bytes) (((bytes) + UNIT_BYTES - 1) / UNIT_BYTES)
_Static_assert(2 * UNITS(2 << 20) <= UINT16_MAX, "the counters must reach twice the largest page");
#define MESSAGE_BYTES 2048 /* a message costs at least as much time as these bytes in another one */

/* The updates that make a copy dormant, in blocks and by its `uses`.  Each is at most four times the previous one, so
 * that the wasted updates stay proportional to the used ones. */
static const uint16_t PATIENCE[] = {0, 2, 8, 32, 128, 512};
#define MOST_USES (LENGTH(PATIENCE) - 1)

static void add_cost(uint16_t *total, uint64_t cost) { *total = (uint16_t)dsm_min(*total + cost, UINT16_MAX); }

static void leave_unused(updates_t *updates, region_t *region, uint64_t page) {
  copy_t *copy = &region->copies[page];
  region->invalidations += !(copy->flags & DSM_IS_LEAVING);
  forget_uses(copy);
  dsm_unsubscribe(updates, region, page, page + 1);
}

static bool must_keep(const region_t *region, uint64_t page) {
  uint32_t flags = region->copies[page].flags;
  return flags & (DSM_IS_PINNED | DSM_IS_PRIVATE) || (region->keeps_homes && flags & DSM_IS_OWNER) ||
         region->states[page] == LEAVING;
}

/* ---- updates ---- */

void dsm_note_use(copy_t *copy) {
  copy->uses = copy->uses == GUESSED ? NEEDED_AGAIN : copy->uses + (copy->uses < MOST_USES);
  clear_costs(copy);
  copy->flags &= ~DSM_IS_LEAVING;
}

void dsm_note_change(copy_t *copy) {
  if (copy->untested && copy->uses < NEEDED_AGAIN) copy->uses = NEEDED_AGAIN; /* as if it had passed a test */
  copy->is_new_writer = false;
  clear_costs(copy);
}

void dsm_count_update(updates_t *updates, region_t *region, uint64_t page, uint64_t bytes, struct input update) {
  copy_t *copy = &region->copies[page];
  uint64_t whole = UNITS(page_bytes(region));
  bool is_dormant = region->states[page] == DORMANT, is_counted = update.header->request;
  bool has_acquired = copy->acquires != updates->status.acquires;
  bool is_same_sender = copy->sender == (uint8_t)update.sender;
  if (has_acquired && !is_dormant) copy->unused = 0;
  /* However many nodes race for the page in one round, they cost about one copy. */
  if (!has_acquired && is_counted && !is_same_sender && copy->unused >= whole) return;
  /* The nodes that write to a page in one step count as one message, because all of them may be reading it too. */
  bool is_new_step = has_acquired || (!is_counted && is_same_sender);
  uint64_t cost = bytes + (is_new_step ? MESSAGE_BYTES * bytes / update.header->length : 0);
  copy->acquires = updates->status.acquires;
  copy->sender = (uint8_t)update.sender;
  add_cost(&copy->untested, UNITS(cost));
  add_cost(&copy->unused, UNITS(is_dormant ? cost : bytes)); /* a thread that queues for a lock sees many small ones */
  if (must_keep(region, page)) return;
  /* One page's worth may be the latest values, which a thread is about to read. */
  if (copy->unused >= 2 * whole && (is_dormant || !is_counted)) {
    copy->flags &= ~DSM_HAS_REGRETTED;
    leave_unused(updates, region, page);
  } else if (!is_dormant) {
    /* A node that writes in every step can get one more update before its own release resets the costs. */
    uint64_t patience = PATIENCE[copy->uses] * UNITS(DSM_BLOCK) + (copy->uses && copy->twin ? whole : 0);
    if (copy->untested >= patience) dsm_lower_page(updates, region, page, DORMANT);
  }
}

/* ---- displacement: questions in flight ---- */

#define SAMPLES 8           /* cache lines of a page ... */
#define REWRITTEN_SAMPLES 6 /* ... and how many of them must have changed */
#define TWINS_AT_ONCE 4096  /* so that the manager stays responsive */
#define MOST_QUESTIONS 64   /* in flight, because each answer searches them */

static void ask(updates_t *updates, uint32_t node, enum kind kind, struct run run, uint32_t writer) {
  if (has_node(&updates->dead, node)) return;
  *APPEND(updates->questions) = (struct exchange){run, kind, node, writer};
  dsm_send(updates, node, dsm_about(kind, 0, run, writer), NULL, 0);
}

static bool awaits_answer(const updates_t *updates, enum kind kind, uint32_t writer) {
  EACH(it, updates->questions) {
    if (it->kind == kind && it->writer == writer) return true;
  }
  return false;
}

static void note_answer(updates_t *updates, enum kind kind, struct input in) {
  EACH(it, updates->questions) {
    if (it->kind != kind || it->node != in.sender || it->writer != in.header->node || !overlaps(it->run, in.run))
      continue;
    REMOVE(updates->questions.at, updates->questions.count, it);
    return;
  }
}

/* ---- displacement: the writer ---- */

static bool is_rewritten(const struct dsm_twin *twin) {
  const region_t *region = twin->region;
  const uint8_t *frame = region->frames + (twin->page << region->page_shift);
  uint32_t changed = 0;
  for (uint64_t at = 0; at < page_bytes(region); at += page_bytes(region) / SAMPLES)
    changed += memcmp(frame + at, twin->bytes + at, 64) != 0;
  return changed >= REWRITTEN_SAMPLES;
}

static bool displaces(const updates_t *updates, const struct dsm_twin *twin) {
  const copy_t *copy = twin->bytes ? &twin->region->copies[twin->page] : NULL;
  return copy && copy->is_new_writer && !(copy->flags & DSM_IS_PRIVATE) &&
         (updates->status.displaces_always || is_rewritten(twin));
}

static void displace(updates_t *updates, struct run run) {
  if (run.region && (updates->status.displaces_always || is_long(run)))
    ask(updates, dsm_directory_of(run.region->placement, run.page), DISPLACE, run, updates->node);
}

bool dsm_is_displacing(const updates_t *updates) { return awaits_answer(updates, DISPLACE, updates->node); }

static bool may_ask(const updates_t *updates) {
  return updates->questions.count < MOST_QUESTIONS || !dsm_is_displacing(updates);
}

enum dsm_progress dsm_advance_displacement(updates_t *updates) {
  __auto_type release = &updates->release;
  struct run run = {0};
  for (uint64_t end = dsm_min(release->sampled + TWINS_AT_ONCE, release->end); release->sampled < end;
       release->sampled++) {
    const struct dsm_twin *twin = release->twins.at[release->sampled];
    if (!displaces(updates, twin)) continue;
    if (run.region != twin->region || run.end != twin->page || chunk_end(run.region, run.page, UINT64_MAX) == run.end) {
      displace(updates, run);
      if (!may_ask(updates)) return DSM_IDLE;
      run = (struct run){twin->region, twin->page, twin->page};
    }
    run.end++;
  }
  displace(updates, run);
  return release->sampled < release->end ? DSM_HAS_MORE : DSM_IDLE;
}

void dsm_on_displaced(updates_t *updates, struct input in) { note_answer(updates, DISPLACE, in); }

/* ---- displacement: the directory ---- */

void dsm_on_displace(updates_t *updates, struct input in) {
  nodes_t others = {0};
  for (uint64_t page = in.run.page; page < in.run.end; page++) {
    nodes_t subscribers = set_at(&in.run.region->subscribers, page);
    add_nodes(&others, &subscribers);
  }
  remove_node(&others, in.sender);
  EACH_NODE(node, &others) ask(updates, node, YIELD, in.run, in.sender);
  *APPEND(updates->answers) = (struct exchange){in.run, DISPLACED, in.sender, in.sender};
}

void dsm_on_yielded(updates_t *updates, struct input in) { note_answer(updates, YIELD, in); }

/* ---- displacement: the subscribers ---- */

static void yield_page(updates_t *updates, region_t *region, uint64_t page) {
  copy_t *copy = &region->copies[page];
  if (!has_copy(region, page) || must_keep(region, page) || copy->flags & DSM_HAS_REGRETTED) return;
  if (copy->twin && dsm_differs(copy->twin)) return; /* both nodes are writing to it */
  copy->flags |= DSM_HAS_YIELDED;
  copy->acquires = updates->status.acquires;
  leave_unused(updates, region, page);
}

void dsm_note_return(updates_t *updates, copy_t *copy) {
  if (copy->flags & DSM_HAS_YIELDED && copy->acquires == updates->status.acquires) copy->flags |= DSM_HAS_REGRETTED;
  copy->flags &= ~DSM_HAS_YIELDED;
}

void dsm_on_yield(updates_t *updates, struct input in) {
  for (uint64_t page = in.run.page; page < in.run.end; page++) yield_page(updates, in.run.region, page);
  *APPEND(updates->answers) = (struct exchange){in.run, YIELDED, in.sender, in.header->node};
}

static bool awaits_workers(const updates_t *updates, struct run run) {
  for (uint64_t page = run.page; page < run.end; page++) {
    if (run.region->copies[page].flags & DSM_IS_LEAVING && !updates->host.is_revoked(run.region, page, 1, DSM_NONE))
      return true;
  }
  return false;
}

/* YIELDED never waits for this node's own release.  Two nodes that displace each other would deadlock. */
static bool try_answer(updates_t *updates, const struct exchange *it, bool is_revoking) {
  if (it->kind == YIELDED ? is_revoking && awaits_workers(updates, it->run) : awaits_answer(updates, YIELD, it->writer))
    return false;
  dsm_send(updates, it->node, dsm_about(it->kind, 0, it->run, it->writer), NULL, 0);
  return true;
}

void dsm_send_answers(updates_t *updates, bool is_revoking) {
  REMOVE_IF(it, updates->answers, try_answer(updates, it, is_revoking));
}
