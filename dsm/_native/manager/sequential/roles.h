/* What the files in sequential.h share.  Each calls only those that are listed before it there. */
#ifndef DSM_ROLES_H
#define DSM_ROLES_H

#include "common/shared.h"
#include "manager/lists.h"
#include "manager/nodes.h"
#include "manager/page_states.h"
#include "manager/sequential/sequential.h"
#include "shim.h"

/* As in dsm/protocol/coherence: messages.py and states.py. */
enum { GET = 1, AHEAD, FETCH, INVALIDATE, INVALIDATED, DATA, GRANT, CONFIRM, DECLINE };
enum { VOID = 10, LOCATE, PRESENT, ABSENT, LOST, EVICT = 23, PROBE, KEEPER };
enum { WRITE = 1, HAVE = 2, FRESH = 4, SPECULATIVE = 8, MUST_CONFIRM = 16, ALL_FLAGS = 31 };
enum { ILLEGAL = 255 };

typedef struct dsm_sequential protocol_t;
typedef struct dsm_sequential_region region_t;
typedef struct dsm_page_message message_t;

/* ---- regions and pages ---- */

static inline region_t *find_region(const protocol_t *protocol, uint64_t number) {
  region_t *region = protocol->regions[number % LENGTH(protocol->regions)];
  while (region && region->number != number) region = region->next;
  return region;
}

/* The region, unless Python must see its faults. */
static inline region_t *servable_region(const protocol_t *protocol, uint64_t number) {
  region_t *region = find_region(protocol, number);
  return region && !region->is_paused && !region->is_claiming ? region : NULL;
}

static inline bool is_bounded(const region_t *region) { return region->lifetime_ns; }
static inline bool has_replicas(const region_t *region) { return region->savers; }

static inline uint8_t *frame_of(const region_t *region, uint64_t page) {
  return (uint8_t *)region->frames + page * region->page_size;
}

static inline bool is_missing(uint8_t state, bool write) { return state == INVALID || (write && state == SHARED); }

/* An expired copy needs no message, because the workers revoke their own access.  It becomes INVALID here. */
static inline uint8_t state_of(protocol_t *protocol, region_t *region, uint64_t page) {
  uint8_t state = region->states[page];
  bool is_copy = is_bounded(region) && (state == SHARED || state == UPGRADING);
  if (is_copy && region->expiries[page] <= protocol->now) dsm_transition(protocol, region, DSM_EXPIRE, page, 1);
  return region->states[page];
}

/* ---- messages ---- */

static inline uint64_t end_of(const message_t *pages) { return pages->page + pages->count; }

static inline bool contains(const message_t *pages, uint64_t region, uint64_t page) {
  return pages->region == region && page - pages->page < pages->count;
}

static inline bool overlap(const message_t *a, const message_t *b) {
  return a->region == b->region && a->page < end_of(b) && b->page < end_of(a);
}

/* The same message for the pages [page, end). */
static inline message_t part_of(const message_t *message, uint64_t page, uint64_t end) {
  message_t part = *message;
  part.page = page;
  part.count = (uint32_t)(end - page);
  return part;
}

/* A new message about the same pages and request. */
static inline message_t derived(const message_t *about, uint32_t kind, uint32_t flags) {
  return (message_t){kind, about->region, about->page, about->count, about->request, about->node, flags, 0};
}

/* True if a FETCH or INVALIDATE leaves the holder no access. */
static inline bool takes_all(const message_t *asked) {
  return asked->kind == INVALIDATE || (asked->kind == FETCH && asked->flags & WRITE);
}

/* ---- output ---- */

static inline bool perform(protocol_t *protocol, uint32_t kind, uint64_t argument, region_t *region,
                           const message_t *pages) {
  struct dsm_effect effect = {.kind = kind, .argument = argument, .region = region};
  if (pages) effect.message = *pages;
  if (region) effect.message.region = region->number;
  return protocol->perform(protocol, &effect);
}

static inline void post(protocol_t *protocol, message_t message) {
  protocol->recent[protocol->posted++ % LENGTH(protocol->recent)] = *APPEND(protocol->inbox) = message;
}

/* Send a message to a role on another node, or on this one. */
static inline void tell(protocol_t *protocol, region_t *region, uint32_t node, message_t message) {
  if (node == protocol->node) {
    post(protocol, message);
  } else {
    perform(protocol, DSM_DO_SEND, node, region, &message);
  }
}

static inline void ask_python(protocol_t *protocol, message_t decision) {
  *APPEND(protocol->decisions) = decision;
  perform(protocol, DSM_DO_CALL_ENGINE, 0, NULL, NULL);
}

/* Report an impossible state, which ends the node.  Only the first one counts. */
static inline void fail(protocol_t *protocol, const message_t *about, const char *text) {
  if (protocol->error) return;
  protocol->error = text;
  ask_python(protocol, derived(about, DSM_IMPOSSIBLE, about->flags));
}

static inline void wake_at(protocol_t *protocol, uint64_t time) {
  protocol->deadline = dsm_earlier(protocol->deadline, time);
}

/* ---- holds.c ---- */

/* Record a fault that must wait.  If its instruction keeps faulting on several pages in turn, hold the lower ones. */
void dsm_keep_pages(protocol_t *protocol, const struct dsm_fault *fault);
/* Hold the page for which a thread is woken. */
void dsm_hold_page(protocol_t *protocol, const struct dsm_fault *fault);
/* True if a hold time delays the revocation of these pages.  Sets the deadline for the next attempt. */
bool dsm_is_held(protocol_t *protocol, const message_t *pages);

/* ---- requests.c ---- */

void dsm_count(protocol_t *protocol, region_t *region, uint32_t counter, uint64_t page, uint64_t count);
/* Request the first run of missing pages in [page, end), and return it.  It is empty if no page is missing, or if the
 * node has no memory for a guess. */
message_t dsm_ask_run(protocol_t *protocol, region_t *region, uint64_t page, uint64_t end, uint32_t flags,
                      uint64_t purpose);
/* Remove pages from an open run that contains them. */
void dsm_close_run(protocol_t *protocol, struct dsm_request *request, const message_t *pages);
/* Send a request for copies again, for some of its pages. */
void dsm_repeat_read(protocol_t *protocol, region_t *region, struct dsm_request *request, const message_t *pages);
/* Ignore the data that is in flight for a read-ahead of these pages (ordering rule 1). */
void dsm_void_read_ahead(protocol_t *protocol, const message_t *pages);

/* ---- requester.c ---- */

/* Serve the faults and calls that are waiting for these pages. */
void dsm_pages_changed(protocol_t *protocol, region_t *region, const message_t *pages);
void dsm_take_answer(protocol_t *protocol, region_t *region, const message_t *answer); /* DATA, GRANT or DECLINE */

/* ---- transactions.c and holder.c ---- */

/* These two may shorten the request to its first pages.  They return false if those must wait. */
bool dsm_serve_request(protocol_t *protocol, region_t *region, message_t *request); /* GET or AHEAD */
bool dsm_revoke_pages(protocol_t *protocol, region_t *region, message_t *request, uint32_t position_in_inbox);
/* The transaction for exactly these pages, or NULL. */
struct dsm_transaction *dsm_transaction_for(protocol_t *protocol, const message_t *pages);
void dsm_take_invalidated(protocol_t *protocol, region_t *region, const message_t *answer);
/* The requester has these pages, or will have them before the directory's next message. */
void dsm_take_confirm(protocol_t *protocol, region_t *region, const message_t *pages);

#endif
