/* Fast paths: C code that handles common requests and messages inside dsm_control_block_wait, without returning to
 * Python.
 *
 * The wait offers each slot event and each whole message to the hooks of the paths.  A hook either handles the item and
 * returns true, or leaves it untouched and returns false.  If no hook takes an item, the wait offers nothing more and
 * returns to Python.  So a hook never overtakes an item that was left for Python.  Only two hooks run while Python
 * does.  Python must be able to handle every item, because any item may come after one that was left.
 *
 * The path for pages may have unfinished I/O when the wait returns.  Python takes it over before it does anything else
 * (fast_path.py).  The exception is *advice*: Python then only predicts accesses, and continues the same wait.
 */
#ifndef DSM_PATHS_H
#define DSM_PATHS_H

#include <stdbool.h>
#include <stdint.h>

/* The header of a message between nodes (dsm/protocol/wire/header.py). */
struct dsm_header {
  uint16_t magic;
  uint8_t version, family, kind, flags;
  uint16_t node;
  uint32_t epoch, length, region, count, request;
  uint32_t round; /* links.c fills it in and reads it (rounds.c) */
  uint64_t page, value;
};
_Static_assert(sizeof(struct dsm_header) == 48 && __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__, "the layout on the wire");

/* True if round `a` came before round `b`.  The numbers wrap around, and 0 stands for none. */
static inline bool precedes(uint32_t a, uint32_t b) { return a && b && (int32_t)(b - a) > 0; }

#define DSM_FAMILY_COHERENCE 1u
#define DSM_FAMILY_SYNC 2u
#define DSM_FAMILY_METADATA 3u
#define DSM_FAMILY_UPDATES 9u

#define DSM_INLINE_BYTES 65536u /* payloads up to this size always arrive in the link's buffer */

/* What a worker has posted.  Only `worker` and `slot` are known to be valid.  For DSM_OP_DONE, a is commands_done. */
struct dsm_event {
  uint64_t worker, slot, op, object, a, b, c, ip;
};

/* In the `ip` of a parked call: later calls may overtake it. */
#define DSM_IS_DELAYED (UINT64_C(1) << 63)

/* Where a long payload is, or belongs. */
struct dsm_extent {
  void *memory;
  int fd; /* -1, or the file that `memory` maps.  Using it saves a copy when sending, and page faults when receiving. */
  uint64_t offset;
};

/* A fast path makes this the first member of its state, and sets the hooks that it needs. */
struct dsm_path {
  /* The first look at a new event.  Return true if this hook has ended it, so that it goes no further. */
  bool (*absorb)(struct dsm_path *path, const struct dsm_event *event);
  /* Return true to *park* an event before any path gets it.  The hook may change its `ip`, and is asked again after
   * each pass.  Calls keep their order, unless they are DSM_IS_DELAYED.  If the wait returns, Python gets the parked
   * events first. */
  bool (*park)(struct dsm_path *path, struct dsm_event *event, bool is_new);
  /* Of the events that were collected together, those with DSM_OP_NO_REPLY come first. */
  bool (*event)(struct dsm_path *path, const struct dsm_event *event);
  /* `sender` is the node at the other end of the link.  The header has passed dsm_check_header, but no other check.
   * The payload is not aligned, and is valid only during the call. */
  bool (*message)(struct dsm_path *path, uint32_t sender, const struct dsm_header *header, const uint8_t *payload);
  /* A long payload has begun to arrive.  When it is complete, `message` gets the header again, with NULL as its
   * payload.  Return NULL as `memory` to decline the message. */
  struct dsm_extent (*header)(struct dsm_path *path, uint32_t sender, const struct dsm_header *header);
  /* A worker's synchronization call is about to be offered. */
  void (*call)(struct dsm_path *path, const struct dsm_event *event);
  /* A synchronization call has ended.  Return true to withhold the answer until dsm_answer_again.  This hook may run
   * while Python does. */
  bool (*answer)(struct dsm_path *path, uint32_t worker, uint32_t slot);
  /* A thread's wait for a barrier, lock or other object has succeeded.  This hook may run while Python does. */
  void (*acquire)(struct dsm_path *path, uint32_t object);
  /* Called between two passes of the wait.  Returns the time by which it must be called again, or 0.  If that
   * time has come, the wait does not sleep. */
  uint64_t (*pass)(struct dsm_path *path);
  /* Set when the path is added: */
  struct dsm_control_block *control_block; /* for dsm_complete */
  struct dsm_paths *paths;
};

/* True for a call from Python and for the report of a full local barrier. */
bool dsm_is_call(const struct dsm_event *event);
/* True if this node has a link to `node`. */
bool dsm_path_reaches(const struct dsm_path *path, uint32_t node);
/* Send a message after all that C or Python has sent to `node` so far.  This fills in magic, version and epoch, and
 * copies the header and header->length bytes of payload.  Messages leave together before the wait polls again or
 * returns.  If sending fails, Python loses the
 * link.  If there is no link, the wait returns, and Python opens one unless the node is dead. */
void dsm_path_send(struct dsm_path *path, uint32_t node, const struct dsm_header *header, const void *payload);
/* The same, but let the message wait until `deadline` for another one to that node, to share its packet. */
void dsm_path_send_by(struct dsm_path *path, uint32_t node, const struct dsm_header *header, const void *payload,
                      uint64_t deadline);
/* Send all such messages after this pass. */
void dsm_path_hurry(struct dsm_path *path);
/* Like dsm_path_send, but without a copy of the payload, which must be frames (ordering rule 6). */
void dsm_path_send_frames(struct dsm_path *path, uint32_t node, const struct dsm_header *header,
                          struct dsm_extent frames);
/* The parked event after `previous`, or the first one if that is NULL.  Returns NULL after the last one. */
struct dsm_event *dsm_path_parked(const struct dsm_path *path, const struct dsm_event *previous);
/* Forget a parked event.  Only `absorb` may do this. */
void dsm_path_drop_parked(struct dsm_path *path, struct dsm_event *event);
/* Show the `call` hooks a call that `absorb` is about to end. */
void dsm_path_report_call(struct dsm_path *path, const struct dsm_event *call);
/* A number that changes whenever Python may have handled events or messages. */
uint64_t dsm_path_wait_number(const struct dsm_path *path);
/* False while Python runs. */
bool dsm_path_is_in_wait(const struct dsm_path *path);
/* True if the wait is about to return. */
bool dsm_path_is_alerted(const struct dsm_path *path);
/* Keep the wait from sleeping before another pass. */
void dsm_path_ask_pass(struct dsm_path *path);
/* Let Python give advice after this pass. */
void dsm_path_ask_advice(struct dsm_path *path);
/* Make Python take over the unfinished I/O when the wait returns. */
void dsm_path_needs_take_back(struct dsm_path *path);
/* Offer nothing more and return to Python, because it must act now. */
void dsm_path_alert(struct dsm_path *path);

#endif
