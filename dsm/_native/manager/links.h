/* The parts of links.c and paths.c that the manager's wait uses.  shim.h has those that Python calls. */
#ifndef DSM_LINKS_H
#define DSM_LINKS_H

#include "manager/lists.h"
#include "manager/paths.h"
#include "shim.h"

#define DSM_WIRE_MAGIC 0x5344u

/* What Python must do for a link, in this order.  The bits differ from those of epoll. */
#define DSM_LINK_RECEIVED 0x10000u /* the payload for dsm_link_sink is complete */
#define DSM_LINK_MESSAGES 0x20000u /* buffer[first:start] holds whole messages with valid headers */
#define DSM_LINK_HEADER 0x40000u   /* the header at `start` is malformed, or its long payload is incomplete */
#define DSM_LINK_DRAINED 0x80000u  /* the queue has become empty */
#define DSM_LINK_ENDED 0x100000u   /* nothing more will arrive */

/* All links of a node.  All zeros is a valid state without links. */
struct dsm_links {
  struct dsm_header_limits limits;
  uint32_t epoch;
  uint32_t heard_epoch;                       /* the highest in any member's header so far */
  uint32_t round;                             /* the highest in any header so far */
  _Atomic uint64_t *write_events;             /* of the node's control block, or NULL */
  uint32_t fds;                               /* the length of `by_fd` */
  struct dsm_link **by_node, **by_fd;         /* NULL where there is no link */
  struct dsm_link *unflushed;                 /* a list of the links that may have new output */
  uint64_t flush_at;                          /* when output that is not urgent must leave, or 0 */
  LIST(struct dsm_pending_message *) pending; /* oldest first */
  uint64_t max_unread;                        /* a link fails if its queue needs more memory */
};

void dsm_links_clear(struct dsm_links *links);
/* Keep a message for a node without a link. */
void dsm_links_add_pending_message(struct dsm_links *links, int node, const struct dsm_header *header,
                                   const void *payload);
/* Send new output. */
void dsm_links_flush(struct dsm_links *links);
/* Send urgent output, and the rest if it is due.  Returns when that will be, or 0. */
uint64_t dsm_links_flush_urgent(struct dsm_links *links, uint64_t now);
/* Send and receive, as far as the epoll events allow.  Returns DSM_LINK_DRAINED or 0. */
uint32_t dsm_link_transfer(struct dsm_link *link, uint32_t events);
/* Queue a message whose payload stays valid as long as the link is blocked.  NULL if the link has failed. */
struct dsm_part *dsm_link_refer(struct dsm_link *link, const void *header, struct dsm_extent payload, uint64_t bytes);
/* Copy the next header and return true if it is valid, and its payload is long and incomplete. */
bool dsm_link_peek_long(const struct dsm_link *link, struct dsm_header *header);
/* Copy the next header and return true if the buffer holds its whole, valid message. */
bool dsm_link_peek(const struct dsm_link *link, struct dsm_header *header);

#define DSM_PATHS 8
#define DSM_PARKED 128

/* The fast paths of a node. */
struct dsm_paths {
  struct dsm_links *links;
  struct dsm_path *added[DSM_PATHS];
  uint32_t count;
  bool is_in_wait;
  bool to_python; /* the wait must return, and must call no more hooks */
  bool has_records, wants_advice;
  bool needs_pass; /* the wait must not sleep before another pass */
  uint64_t waits;  /* how many have begun */
  uint32_t parked_count;
  struct dsm_event parked[DSM_PARKED];
  uint64_t parked_since;
};

/* Call the hooks of these names.  The first returns the earliest deadline, or 0. */
uint64_t dsm_offer_pass(struct dsm_paths *paths);
bool dsm_offer_answer(struct dsm_paths *paths, uint32_t worker, uint32_t slot);
void dsm_offer_acquire(struct dsm_paths *paths, uint32_t object);

/* Offer events to the hooks.  Moves those that are left for Python to the front and returns their number. */
uint32_t dsm_offer_events(struct dsm_paths *paths, struct dsm_event *events, uint32_t count);
/* Put the parked events before the `count` events that are left for Python.  Returns the new count. */
uint32_t dsm_unpark(struct dsm_paths *paths, struct dsm_event *events, uint32_t count);
/* Offer the messages of a link to the hooks.  Returns what is left for Python, like dsm_link_cut. */
uint32_t dsm_offer_messages(struct dsm_paths *paths, struct dsm_link *link);

#endif
