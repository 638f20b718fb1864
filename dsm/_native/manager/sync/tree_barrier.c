/* One node's part in a tree barrier (dsm/manager/sync/tree_barriers.py).
 *
 * When a node's own threads and all its children have arrived, it sends ARRIVE to its parent.  The message reports how
 * long each party of the subtree has waited.  The root sorts the parties by time of arrival, and PROCEED carries their
 * indices back down.  Both list a node's own parties first, then those of each child.  The subtree's values
 * travel up with ARRIVE, and those of all parties travel down with PROCEED (values.h).
 *
 * In the one barrier that counts its rounds (rounds.c), messages end with *deliveries*.  Each travels up until the
 * subtree contains its receiver, and then down with PROCEED.
 *
 * The dsm_tree functions do no I/O.  The fast path at the end of this file calls them unless the rounds need vector
 * times.  Python calls them on the same state, so there is nothing to log.  A cluster with replicas has no trees.
 */
#include "common/shared.h"
#include "manager/nodes.h"
#include "manager/paths.h"
#include "manager/updates/updates.h"

#include <stdlib.h>
#include <sys/mman.h>

enum { ARRIVE = 13, PROCEED = 14 }; /* dsm/protocol/wire/calls.py */
#define HAS_DELIVERIES 1u           /* a flag: they follow the values, instead of a vector time */

struct dsm_barriers {
  struct dsm_path path;
  struct dsm_node_control_block *node;
  struct dsm_tree *trees[DSM_LOCAL_BARRIERS]; /* those that the fast path serves */
  struct dsm_updates *updates;
  bool has_tickets; /* a tree may be waiting for a release of `updates` */
};

/* ---- deliveries ---- */

static int add_deliveries(struct dsm_tree *tree, const void *deliveries, uint32_t bytes) {
  uint32_t count = bytes / sizeof(struct dsm_delivery);
  if (bytes % sizeof(struct dsm_delivery) || count > tree->delivery_room - tree->delivery_count) return -EPROTO;
  if (!count) return 0;
  const struct dsm_delivery *added = memcpy(tree->deliveries + tree->delivery_count, deliveries, bytes);
  for (uint32_t i = 0; i < count; i++) {
    if (added[i].sender >= DSM_NODES || added[i].receiver >= DSM_NODES) return -EPROTO;
  }
  tree->delivery_count += count;
  return 0;
}

/* Returns their size in bytes. */
static uint32_t copy_deliveries(const struct dsm_tree *tree, uint32_t route, void *out) {
  uint32_t bytes = 0;
  for (const struct dsm_delivery *it = tree->deliveries; it != tree->deliveries + tree->delivery_count; it++) {
    if (tree->routes[it->receiver] != route) continue;
    memcpy((char *)out + bytes, it, sizeof *it);
    bytes += sizeof *it;
  }
  return bytes;
}

uint64_t dsm_tree_release(const struct dsm_tree *tree, struct dsm_updates *updates) {
  return tree->updates ? dsm_round_release(updates) : dsm_release(updates);
}

void dsm_tree_released(struct dsm_tree *tree) {
  tree->stage = DSM_RELEASED;
  if (!tree->updates) return;
  EACH_NODE(node, dsm_round_receivers(tree->updates)) {
    add_deliveries(tree, &(struct dsm_delivery){tree->node, (uint16_t)node}, sizeof(struct dsm_delivery));
  }
}

static void end_counted_round(struct dsm_tree *tree) {
  if (tree->parent < 0) dsm_round_count(tree->latest_round);
  nodes_t senders = {0};
  for (const struct dsm_delivery *it = tree->deliveries; it != tree->deliveries + tree->delivery_count; it++) {
    if (it->receiver == tree->node) add_node(&senders, it->sender);
  }
  dsm_round_end(tree->updates, &senders);
}

/* ---- rounds ---- */

int dsm_tree_gather(struct dsm_tree *tree) {
  uint32_t own = tree->first[0];
  if (!own || tree->stage != DSM_GATHERING) return 0;
  if (dsm_local_barrier_list(tree->local_barriers, tree->object, tree->seated, own) < own) return 0;
  for (uint32_t i = 0; i < tree->first[0]; i++) {
    tree->times[i] = tree->seated[i].since;
    if (!tree->seated[i].has_value) continue;
    tree->gathered_bytes = dsm_value_append(tree->local_barriers, tree->seated[i].waiter / DSM_SLOTS, tree->values,
                                            tree->gathered_bytes, tree->values_room);
  }
  tree->stage = DSM_RELEASING;
  if (tree->updates) dsm_round_begin(tree->updates, tree->party_nodes);
  return 1;
}

static int by_time(const void *left, const void *right, void *context) {
  const uint64_t *times = context, a = *(const uint64_t *)left, b = *(const uint64_t *)right;
  return times[a] != times[b] ? (times[a] > times[b]) - (times[a] < times[b]) : (a > b) - (a < b);
}

static void number_parties(struct dsm_tree *tree, uint32_t total) {
  for (uint32_t i = 0; i < total; i++) tree->indices[i] = i;
  qsort_r(tree->indices, total, sizeof *tree->indices, by_time, tree->times);
  for (uint32_t i = 0; i < total; i++) tree->times[tree->indices[i]] = i;
  memcpy(tree->indices, tree->times, total * sizeof *tree->indices);
}

static void complete_round(struct dsm_tree *tree, uint32_t value_bytes) {
  if (value_bytes) dsm_round_buffer_write(tree->round_buffer, tree->values_room, tree->values, value_bytes);
  tree->completed_bytes = value_bytes;
  tree->gathered_bytes = 0;
  tree->round++;
  tree->arrived = 0;
  tree->stage = DSM_ACQUIRING;
  tree->unsent = tree->children;
  tree->has_completed = true;
  if (tree->updates) end_counted_round(tree);
}

/* The subtree has arrived. */
static void combine(struct dsm_tree *tree, uint64_t now) {
  uint32_t total = tree->first[tree->children];
  if (tree->parent < 0) {
    number_parties(tree, total);
    complete_round(tree, tree->gathered_bytes);
  } else {
    for (uint32_t i = 0; i < total; i++) tree->times[i] = tree->times[i] < now ? now - tree->times[i] : 0;
    tree->stage = DSM_REPORTED;
    tree->unsent = 1;
  }
}

bool dsm_tree_advance(struct dsm_tree *tree, uint64_t now) {
  if (tree->stage == DSM_RELEASED && tree->arrived == (1u << tree->children) - 1) combine(tree, now);
  bool has_completed = tree->has_completed;
  tree->has_completed = false;
  return has_completed;
}

uint64_t dsm_tree_result(const struct dsm_tree *tree, uint32_t seat) {
  return tree->indices[seat] | (tree->completed_bytes ? DSM_HAS_VALUES : 0);
}

void dsm_tree_restart(struct dsm_tree *tree) {
  tree->stage = tree->first[0] ? DSM_GATHERING : DSM_RELEASED;
  tree->delivery_count = 0;
  dsm_local_barrier_restart(tree->local_barriers, tree->object);
}

/* ---- messages: a word for each of `count` parties, `request` bytes of values, and the rest ---- */

const uint8_t *dsm_tree_next_message(struct dsm_tree *tree, void *out, uint32_t *receiver) {
  if (!tree->unsent) return NULL;
  bool is_arrival = tree->stage == DSM_REPORTED;
  uint32_t child = tree->children - tree->unsent--, first = is_arrival ? 0 : tree->first[child];
  uint32_t count = tree->first[is_arrival ? tree->children : child + 1] - first;
  uint32_t values = is_arrival ? tree->gathered_bytes : tree->completed_bytes, words = count * sizeof(uint64_t);
  uint32_t rest = copy_deliveries(tree, is_arrival ? DSM_TO_PARENT : DSM_TO_CHILD + child, tree->values + values);
  *receiver = is_arrival ? (uint32_t)tree->parent : tree->child[child];
  const struct dsm_header header = {.family = DSM_FAMILY_SYNC,
                                    .kind = is_arrival ? ARRIVE : PROCEED,
                                    .flags = rest ? HAS_DELIVERIES : 0,
                                    .node = tree->node,
                                    .length = words + values + rest,
                                    .region = tree->object,
                                    .count = count,
                                    .request = values,
                                    .page = tree->loan,
                                    .value = tree->round - !is_arrival};
  memcpy(out, &header, sizeof header);
  return memcpy(tree->values - words, is_arrival ? tree->times : tree->indices + first, words);
}

static int arrive(struct dsm_tree *tree, uint32_t sender, const struct dsm_header *header, const uint8_t *ages,
                  uint64_t now) {
  uint32_t child = 0, count = header->count, value_bytes = header->request;
  while (child < tree->children && tree->child[child] != sender) child++;
  if (child == tree->children || tree->arrived >> child & 1) return -EPROTO;
  if (count != tree->first[child + 1] - tree->first[child]) return -EPROTO;
  if (value_bytes > tree->values_room - tree->gathered_bytes) return -EPROTO;
  memcpy(tree->values + tree->gathered_bytes, ages + count * sizeof(uint64_t), value_bytes);
  tree->gathered_bytes += value_bytes;
  uint64_t *times = tree->times + tree->first[child];
  memcpy(times, ages, count * sizeof *times);
  for (uint32_t i = 0; i < count; i++) times[i] = times[i] < now ? now - times[i] : 0;
  tree->arrived |= 1u << child;
  return 0;
}

static int proceed(struct dsm_tree *tree, uint32_t sender, const struct dsm_header *header, const uint8_t *indices) {
  uint32_t count = header->count, value_bytes = header->request;
  if (tree->stage != DSM_REPORTED || sender != (uint32_t)tree->parent) return -EPROTO;
  if (count != tree->first[tree->children] || value_bytes > tree->values_room) return -EPROTO;
  memcpy(tree->indices, indices, count * sizeof *tree->indices);
  for (uint32_t i = 0; i < count; i++) {
    if (tree->indices[i] >= tree->parties) return -EPROTO;
  }
  memcpy(tree->values, indices + count * sizeof(uint64_t), value_bytes);
  complete_round(tree, value_bytes);
  return 0;
}

int dsm_tree_receive(struct dsm_tree *tree, uint32_t sender, const void *raw, const uint8_t *payload, uint64_t now) {
  struct dsm_header it;
  memcpy(&it, raw, sizeof it);
  uint64_t end = it.count * sizeof(uint64_t) + it.request;
  if (it.length < end || it.value != tree->round) return -EPROTO;
  if (it.length > end && it.flags != (tree->has_times ? 0 : HAS_DELIVERIES)) return -EPROTO;
  uint32_t before = tree->delivery_count, rest = tree->has_times ? 0 : it.length - (uint32_t)end;
  if (add_deliveries(tree, payload + end, rest) < 0) return -EPROTO;
  int result = it.kind == ARRIVE ? arrive(tree, sender, &it, payload, now) : proceed(tree, sender, &it, payload);
  if (result < 0) tree->delivery_count = before;
  return result < 0 ? result : (int)end + (int)rest;
}

/* ---- the fast path ---- */

static void advance(struct dsm_path *path, struct dsm_tree *tree, uint64_t now) {
  bool is_complete = dsm_tree_advance(tree, now);
  struct dsm_header header;
  uint32_t node;
  for (const uint8_t *it; (it = dsm_tree_next_message(tree, &header, &node));) dsm_path_send(path, node, &header, it);
  if (!is_complete) return;
  dsm_tree_restart(tree);
  /* The update protocol withholds these answers until the round's updates have arrived (rounds.c). */
  for (uint32_t i = 0; i < tree->first[0]; i++) {
    uint16_t waiter = tree->seated[i].waiter;
    dsm_complete(path->control_block, waiter / DSM_SLOTS, waiter % DSM_SLOTS, 0, dsm_tree_result(tree, i));
  }
}

static struct dsm_tree *find_tree(struct dsm_path *path, uint64_t object) {
  struct dsm_tree *tree = ((struct dsm_barriers *)path)->trees[object % DSM_LOCAL_BARRIERS];
  return tree && tree->object == object ? tree : NULL;
}

static void released(struct dsm_path *path, struct dsm_tree *tree) {
  dsm_tree_released(tree);
  advance(path, tree, dsm_now());
}

static void release_updates(struct dsm_barriers *barriers, struct dsm_tree *tree) {
  struct dsm_updates *updates = barriers->updates;
  tree->ticket = updates ? dsm_tree_release(tree, updates) : 0;
  if (updates && !dsm_is_released(updates, tree->ticket)) {
    barriers->has_tickets = true;
    return;
  }
  tree->ticket = 0;
  released(&barriers->path, tree);
}

static void continue_tickets(struct dsm_barriers *barriers) {
  barriers->has_tickets = false;
  for (uint32_t i = 0; i < DSM_LOCAL_BARRIERS; i++) {
    struct dsm_tree *tree = barriers->trees[i];
    if (!tree || !tree->ticket) continue;
    if (!dsm_is_released(barriers->updates, tree->ticket)) {
      barriers->has_tickets = true;
      continue;
    }
    tree->ticket = 0;
    released(&barriers->path, tree);
    dsm_path_ask_pass(&barriers->path);
  }
}

static bool on_event(struct dsm_path *path, const struct dsm_event *event) {
  struct dsm_tree *tree = event->op == DSM_OP_GATHERED ? find_tree(path, event->object) : NULL;
  if (!tree || !dsm_tree_gather(tree)) return false;
  release_updates((struct dsm_barriers *)path, tree);
  return true;
}

static uint64_t on_pass(struct dsm_path *path) {
  if (((struct dsm_barriers *)path)->has_tickets) continue_tickets((struct dsm_barriers *)path);
  return 0;
}

static bool on_message(struct dsm_path *path, uint32_t sender, const struct dsm_header *header,
                       const uint8_t *payload) {
  if (header->family != DSM_FAMILY_SYNC || (header->kind != ARRIVE && header->kind != PROCEED)) return false;
  struct dsm_tree *tree = find_tree(path, header->region);
  uint64_t now = dsm_now();
  if (!tree || header->page != tree->loan || dsm_tree_receive(tree, sender, header, payload, now) < 0) return false;
  advance(path, tree, now);
  return true;
}

struct dsm_barriers *dsm_barriers_new(int node_fd) {
  struct dsm_barriers *barriers = calloc(1, sizeof *barriers);
  if (!barriers) return NULL;
  barriers->path = (struct dsm_path){.event = on_event, .message = on_message, .pass = on_pass};
  barriers->node = dsm_map_file(node_fd, sizeof *barriers->node, true);
  if (barriers->node) return barriers;
  free(barriers);
  return NULL;
}

void dsm_barriers_free(struct dsm_barriers *barriers) {
  munmap(barriers->node, sizeof *barriers->node);
  free(barriers);
}

struct dsm_local_barriers *dsm_barriers_local_barriers(struct dsm_barriers *barriers) {
  return &barriers->node->local_barriers;
}

void dsm_barriers_set_updates(struct dsm_barriers *barriers, struct dsm_updates *updates) {
  barriers->updates = updates;
}

void dsm_barriers_serve(struct dsm_barriers *barriers, uint32_t object, struct dsm_tree *tree) {
  barriers->trees[object % DSM_LOCAL_BARRIERS] = tree;
}
