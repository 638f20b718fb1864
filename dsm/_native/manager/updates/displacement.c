/* Avoids the updates for data that moves from node to node.
 *
 * If a node has rewritten a long run for the first time, its other subscribers have usually finished with it, and the
 * diffs would be as large as the pages.  So before the release sends anything, it asks them to unsubscribe:
 *
 *     writer                  directory                 subscriber
 *       DISPLACE ---------------> |
 *                                 |  YIELD ---------------> revokes access, unless it wants to stay (unused.c)
 *       <--------------- MEMBERS  |  <--------------- LEAVE
 *       <------------- DISPLACED  |  <------------- YIELDED
 *
 * This is only advice.  The subscribers change through LEAVE and MEMBERS, as always.
 */
#include "manager/updates/state.h"

#define SAMPLES 8           /* cache lines of a page ... */
#define REWRITTEN_SAMPLES 6 /* ... and how many of them must have changed */
#define TWINS_AT_ONCE 4096  /* so that the manager stays responsive */
#define MOST_QUESTIONS 64   /* in flight, because each answer searches them */

static void ask(updates_t *updates, uint32_t node, enum kind kind, struct run run, uint32_t writer) {
  if (has_node(&updates->dead, node)) return;
  *ADD(updates->questions, struct exchange) = (struct exchange){run, kind, node, writer};
  dsm_send(updates, node, dsm_about(kind, 0, run, writer), NULL, 0);
}

static bool awaits_answer(const updates_t *updates, enum kind kind, uint32_t writer) {
  EACH(struct exchange, it, updates->questions) {
    if (it->kind == kind && it->writer == writer) return true;
  }
  return false;
}

static void note_answer(updates_t *updates, enum kind kind, struct input in) {
  EACH(struct exchange, it, updates->questions) {
    if (it->kind != kind || it->node != in.sender || it->writer != in.header->node || !overlaps(it->run, in.run))
      continue;
    REMOVE_ITEM(updates->questions, it);
    return;
  }
}

void dsm_forget_questions(updates_t *updates, uint32_t node) {
  uint32_t kept = 0;
  EACH(struct exchange, it, updates->questions) {
    if (it->node != node) *ITEM(updates->questions, struct exchange, kept++) = *it;
  }
  updates->questions.count = kept;
}

/* ---- the writer ---- */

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
    ask(updates, directory_of(run.region, run.page), DISPLACE, run, updates->node);
}

bool dsm_is_displacing(const updates_t *updates) { return awaits_answer(updates, DISPLACE, updates->node); }

static bool may_ask(const updates_t *updates) {
  return updates->questions.count < MOST_QUESTIONS || !dsm_is_displacing(updates);
}

enum dsm_progress dsm_advance_displacement(updates_t *updates) {
  __auto_type release = &updates->release;
  struct run run = {0};
  for (uint64_t end = least(release->sampled + TWINS_AT_ONCE, release->end); release->sampled < end;
       release->sampled++) {
    const struct dsm_twin *twin = *ITEM(release->twins, struct dsm_twin *, release->sampled);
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

/* ---- the directory ---- */

void dsm_on_displace(updates_t *updates, struct input in) {
  nodes_t others = {0};
  for (uint64_t page = in.run.page; page < in.run.end; page++) {
    nodes_t subscribers = set_at(&in.run.region->subscribers, page);
    add_nodes(&others, &subscribers);
  }
  remove_node(&others, in.sender);
  EACH_NODE(node, &others) ask(updates, node, YIELD, in.run, in.sender);
  *ADD(updates->answers, struct exchange) = (struct exchange){in.run, DISPLACED, in.sender, in.sender};
}

void dsm_on_yielded(updates_t *updates, struct input in) { note_answer(updates, YIELD, in); }

/* ---- the subscribers ---- */

void dsm_on_yield(updates_t *updates, struct input in) {
  for (uint64_t page = in.run.page; page < in.run.end; page++) dsm_yield_page(updates, in.run.region, page);
  *ADD(updates->answers, struct exchange) = (struct exchange){in.run, YIELDED, in.sender, in.header->node};
}

static bool awaits_workers(const updates_t *updates, struct run run) {
  for (uint64_t page = run.page; page < run.end; page++) {
    if (run.region->copies[page].flags & DSM_IS_LEAVING && !updates->host.is_revoked(run.region, page, 1, DSM_NONE))
      return true;
  }
  return false;
}

/* YIELDED never waits for this node's own release.  Two nodes that displace each other would deadlock. */
void dsm_send_answers(updates_t *updates, bool is_revoking) {
  uint32_t kept = 0;
  EACH(struct exchange, it, updates->answers) {
    if (it->kind == YIELDED ? is_revoking && awaits_workers(updates, it->run)
                            : awaits_answer(updates, YIELD, it->writer)) {
      *ITEM(updates->answers, struct exchange, kept++) = *it;
    } else {
      dsm_send(updates, it->node, dsm_about(it->kind, 0, it->run, it->writer), NULL, 0);
    }
  }
  updates->answers.count = kept;
}
