/* Lets a barrier replace the acknowledgements of updates.
 *
 * Each node's ARRIVE names its receivers, and PROCEED tells each node its senders (tree_barrier.c).  A node wakes its
 * threads when it has their last UPDATE.  So a step sends one message to each neighbour, and waits for no answer:
 *
 *   1  When the node's threads have arrived, release_updates (tree_barrier.c) starts a release, and writer.c sends the
 *      changes.  The last UPDATE to each receiver has ENDS_ROUND.  Then ARRIVE leaves.
 *   2  PROCEED arrives, and dsm_round_end learns the senders.  let_proceed answers the threads, but on_answer
 *      (driver.c) withholds these answers while dsm_may_acquire is false.
 *   3  receiver.c stores the changes.  After each sender's last UPDATE, the driver's next pass wakes the threads.
 *
 * Other nodes may pass the round earlier, and then send newer changes, ask for pages, or pass on a lock.  Every message
 * between nodes therefore carries the highest round that its sender has heard of.  A node that hears of the end of its
 * own round is *behind* until it has all updates.  Meanwhile, it holds back the protocol's other messages and the
 * answers to its threads (ordering rule 69).  Only one barrier in a cluster counts its rounds like this.
 */
#include "manager/updates/state.h"

static void set_stage(updates_t *updates, enum round_stage stage) {
  updates->round.stage = stage;
  updates->status.is_in_round = stage != NO_ROUND;
}

void dsm_round_count(uint32_t *round) {
  if (!++*round) ++*round;
}

void dsm_round_begin(updates_t *updates, const nodes_t *parties) {
  updates->round.number = *updates->round.latest;
  updates->round.parties = *parties;
  updates->round.receivers = (nodes_t){0};
  set_stage(updates, AWAITS_ROOT);
}

uint64_t dsm_round_release(updates_t *updates) { return dsm_request_release(updates, false); }

const nodes_t *dsm_round_receivers(const updates_t *updates) { return &updates->round.receivers; }

void dsm_round_end(updates_t *updates, const nodes_t *senders) {
  if (updates->round.stage != AWAITS_ROOT) return;
  updates->round.awaited = *senders;
  updates->release.unconfirmed = (nodes_t){0};
  set_stage(updates, AWAITS_UPDATES);
  dsm_check_round(updates);
}

/* Without PROCEED, the node does not know its senders.  A PONG follows all earlier updates on its link. */
void dsm_round_cancel(updates_t *updates) {
  if (updates->round.stage != AWAITS_ROOT) return;
  updates->round.awaited = updates->round.acknowledged;
  EACH_NODE(node, &updates->round.awaited)
  dsm_send(updates, node, (header_t){.kind = PING, .request = updates->round.number}, NULL, 0);
  set_stage(updates, AWAITS_PONGS);
  dsm_check_round(updates);
}

void dsm_on_ping(updates_t *updates, struct input in) {
  dsm_send(updates, in.sender, (header_t){.kind = PONG, .request = in.header->request}, NULL, 0);
}

void dsm_on_pong(updates_t *updates, struct input in) {
  bool is_current = in.header->request == updates->round.number; /* a round can end before its PONG arrives */
  if (updates->round.stage == AWAITS_PONGS && is_current) remove_node(&updates->round.awaited, in.sender);
  dsm_check_round(updates);
}

/* Ordering rule 70.  A round that the root has not completed needs no updates of a dead node. */
static bool needs_dead_node(const updates_t *updates, uint32_t node) {
  bool is_complete = updates->round.stage == AWAITS_UPDATES || *updates->round.latest != updates->round.number;
  return is_complete && has_node(&updates->round.parties, node);
}

void dsm_check_round(updates_t *updates) {
  __auto_type round = &updates->round;
  if (round->stage != AWAITS_UPDATES && round->stage != AWAITS_PONGS) return;
  EACH_NODE(node, &round->awaited) {
    if (updates->peers[node].ended_round == round->number) continue;
    if (!has_node(&updates->dead, node)) return;
    if (!needs_dead_node(updates, node)) continue;
    updates->status.is_stale = updates->status.is_watched = updates->status.has_news = true;
    return;
  }
  set_stage(updates, NO_ROUND);
  updates->status.has_news = true;
}

bool dsm_is_behind(const updates_t *updates) {
  return updates->round.stage != NO_ROUND && *updates->round.latest != updates->round.number &&
         !is_empty(&updates->round.acknowledged);
}
