/* Tree barriers (local_barrier.c, tree_barrier.c); see also dsm/manager/sync/local_barriers.py.  Python calls these
 * functions like those in shim.h. */
#ifndef DSM_BARRIERS_H
#define DSM_BARRIERS_H

#include <stdint.h>

struct dsm_local_barriers;
struct dsm_barriers; /* the fast path */
struct dsm_updates;
struct dsm_nodes;
struct dsm_round_buffer;

enum { DSM_LOCAL_BARRIERS = 256 }; /* indexed by the tree barrier's number modulo this */

struct dsm_seated {
  uint64_t token, since;
  uint16_t waiter; /* worker * DSM_SLOTS + slot */
  _Bool has_value;
};

/* The stages of a round on one node.  DSM_RELEASED has released its memory and waits for the children, and
 * DSM_REPORTED waits for the parent. */
enum dsm_tree_stage { DSM_GATHERING, DSM_RELEASING, DSM_RELEASED, DSM_REPORTED, DSM_ACQUIRING };

/* A node has sent updates to another in this round. */
struct dsm_delivery {
  uint16_t sender, receiver;
};
enum dsm_route { DSM_TO_NO_PARTY, DSM_TO_PARENT, DSM_TO_SELF, DSM_TO_CHILD }; /* barrier_tree.py */

struct dsm_tree {
  struct dsm_local_barriers *local_barriers;
  uint32_t object, parties;
  uint64_t loan, round;
  enum dsm_tree_stage stage;
  uint16_t node;
  int32_t parent; /* -1 at the root */
  uint32_t children, child[8];
  uint32_t first[9];         /* where the parties of each child begin, and where those of the last one end */
  uint32_t arrived;          /* one bit for each child */
  uint32_t unsent;           /* messages that are due: an ARRIVE, or the PROCEEDs for the last children */
  _Bool has_completed;       /* a round, since dsm_tree_advance */
  _Bool has_times;           /* its messages end with vector times */
  struct dsm_seated *seated; /* for this node's own parties */
  uint64_t *times, *indices; /* for all parties of the subtree */
  uint8_t *values;           /* see values.h; there is room for `times` before them */
  struct dsm_round_buffer *round_buffer;
  uint32_t values_room;                     /* in both */
  uint32_t gathered_bytes, completed_bytes; /* of the subtree's values in this round, and of all in the last one */
  uint64_t ticket;                          /* of the release for which the fast path waits; 0: none */
  /* If the rounds replace the acknowledgements of updates (rounds.c); otherwise NULL and 0: */
  struct dsm_updates *updates;
  uint32_t *latest_round;
  const uint8_t *routes; /* to each node: enum dsm_route, or DSM_TO_CHILD plus the child's position */
  struct dsm_nodes *party_nodes;
  struct dsm_delivery *deliveries; /* there is room for as many after `values` */
  uint32_t delivery_count, delivery_room;
};

/* Returns 1 if the thread must post DSM_OP_GATHERED, and -ENOENT if it must make an ordinary call instead. */
int dsm_local_barrier_arrive(struct dsm_local_barriers *all, uint16_t waiter, uint32_t object, uint64_t token,
                             uint64_t kind, uint64_t now, _Bool has_value);
/* The result of a thread whose local round is complete; otherwise -EAGAIN. */
int64_t dsm_seat_result(struct dsm_local_barriers *all, uint16_t waiter);
/* Sleep like dsm_futex_wait until the thread's local round ends; -ENOENT without one. */
int dsm_seat_sleep(struct dsm_local_barriers *all, uint16_t waiter, uint64_t timeout_ns);

/* What a party does with the values of a round (values.h).  One that brings a value also reads them. */
enum dsm_value_use { DSM_NO_VALUES, DSM_BRINGS_VALUE, DSM_READS_VALUES };

/* The operands with which one thread keeps calling BARRIER_WAIT (calls.c). */
struct dsm_party {
  uint64_t token;
  uint32_t object, kind, generation;
  int early;      /* the call of dsm_party_arrive_early, until dsm_party_meet continues it; otherwise negative */
  int unfinished; /* a call that Python has yet to take; otherwise -1 */
  enum dsm_value_use use;
};

void dsm_party_init(struct dsm_party *party, uint32_t object, uint64_t token, uint32_t kind, enum dsm_value_use use);
/* Arrive now for the next dsm_party_meet, if that can save a message; call this at most once before it.  The manager
 * wakes up only at the thread's next call, so both can share a release of memory and a packet. */
void dsm_party_arrive_early(struct dsm_party *party);
/* Arrive and wait briefly.  Returns the arrival index, -EAGAIN if the call has not begun, or -EINPROGRESS. */
int dsm_party_meet(struct dsm_party *party);
/* Return and forget the unfinished call. */
int dsm_party_take(struct dsm_party *party);

void dsm_local_barrier_open(struct dsm_local_barriers *all, uint32_t object, uint32_t quota, const uint8_t *kinds,
                            int is_local, uint32_t buffer_offset, uint32_t buffer_room);
/* Start the next round of a local barrier that is full. */
void dsm_local_barrier_restart(struct dsm_local_barriers *all, uint32_t object);
uint32_t dsm_local_barrier_list(struct dsm_local_barriers *all, uint32_t object, struct dsm_seated *out, uint32_t room);
uint32_t dsm_local_barrier_close(struct dsm_local_barriers *all, uint32_t object, struct dsm_seated *out,
                                 uint32_t room);
int dsm_tree_gather(struct dsm_tree *tree);
/* Begin the round's release of the update protocol, and return its ticket. */
uint64_t dsm_tree_release(const struct dsm_tree *tree, struct dsm_updates *updates);
void dsm_tree_released(struct dsm_tree *tree);
/* Take an ARRIVE or a PROCEED.  Returns where its vector time begins, or -EPROTO if the tree does not expect it. */
int dsm_tree_receive(struct dsm_tree *tree, uint32_t sender, const void *header, const uint8_t *payload, uint64_t now);
/* Call this after a release or a message.  If it returns true, the round is complete: acquire, and then restart. */
_Bool dsm_tree_advance(struct dsm_tree *tree, uint64_t now);
/* Then send the messages that are due.  This fills in the next one's header and receiver, and returns its payload. */
const uint8_t *dsm_tree_next_message(struct dsm_tree *tree, void *header, uint32_t *receiver);
void dsm_tree_restart(struct dsm_tree *tree);
/* The answer to a seated thread, after its round. */
uint64_t dsm_tree_result(const struct dsm_tree *tree, uint32_t seat);
/* Make each round begin with a release of the update protocol. */
void dsm_barriers_set_updates(struct dsm_barriers *barriers, struct dsm_updates *updates);
struct dsm_barriers *dsm_barriers_new(int node_fd); /* NULL with errno on failure */
void dsm_barriers_free(struct dsm_barriers *barriers);
struct dsm_local_barriers *dsm_barriers_local_barriers(struct dsm_barriers *barriers);
/* Let the fast path serve a tree; NULL takes it back. */
void dsm_barriers_serve(struct dsm_barriers *barriers, uint32_t object, struct dsm_tree *tree);

#endif
