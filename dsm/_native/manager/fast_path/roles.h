/* Shared by the roles of the fast path for pages: the protocol's constants, the page table, and lists of work.
 *
 * Each file calls only those before it: requester.c, serving.c, fast.c, the predictor, fast_io.c.
 */
#ifndef DSM_ROLES_H
#define DSM_ROLES_H

#include "common/shared.h"
#include "common/signal_safe/os.h"
#include "manager/fast_path/fast.h"
#include "shim.h"

/* As in dsm/protocol/coherence: messages.py, states.py, copysets.py and hold.py. */
enum { GET = 1, AHEAD, FETCH, INVALIDATE, INVALIDATED, DATA, GRANT, CONFIRM, DECLINE };
enum { WRITE = 1, HAVE = 2, FRESH = 4, SPECULATIVE = 8, MUST_CONFIRM = 16 };
enum { INVALID, SHARED, EXCLUSIVE, READING, WRITING, UPGRADING, READING_AHEAD, DOWNGRADING, INVALIDATING };
enum { ILLEGAL = 255, NODES = 63, REGION_SHIFT = 44 };

#define LENGTH(array) (sizeof(array) / sizeof *(array))
#define BIT(node) (UINT64_C(1) << (node))
/* Remove an element of a list, and keep the order of the others. */
#define REMOVE(list, count, element) \
  memmove((element), (element) + 1, (size_t)((list) + --(count) - (element)) * sizeof *(list))

typedef struct dsm_fast_message message_t;
typedef struct dsm_fast_region region_t;

/* The result of handling a message.  The message is unchanged unless the outcome is DONE or ADVANCED. */
enum outcome {
  DONE,
  ADVANCED, /* its first pages were served and removed from it */
  WAITS,    /* for a transaction, a revocation, a hold time or a deferral */
  REFUSED,  /* it needs the engine */
};

/* ---- regions and nodes ---- */

static inline region_t *find_region(const struct dsm_fast *path, uint64_t number) {
  region_t *region = path->regions[number % LENGTH(path->regions)];
  while (region && region->number != number) region = region->next;
  return region;
}

/* Placement.directory. */
static inline uint32_t directory_of(const region_t *region, uint64_t page) {
  uint64_t run = page / region->run_pages;
  if (region->first_touch) run = run * 0x9E3779B1u >> 7;
  return region->members[run % region->member_count];
}

/* Placement.request_end. */
static inline uint64_t request_end(const region_t *region, uint64_t page) {
  uint64_t chunk = page - page % region->chunk_pages + region->chunk_pages;
  uint64_t run = page - page % region->run_pages + region->run_pages;
  return dsm_min(dsm_min(chunk, run), region->pages);
}

/* Ordering rule 44. */
static inline bool is_usable(const struct dsm_fast *path, uint64_t node) {
  return node < NODES && !(path->dead & BIT(node));
}

static inline bool is_peer(const struct dsm_fast *path, uint64_t node) {
  return node != path->node && is_usable(path, node);
}

/* ---- pages ---- */

static inline bool permits(uint8_t state, bool write) {
  return state == EXCLUSIVE || (!write && (state == SHARED || state == UPGRADING || state == DOWNGRADING));
}

static inline bool is_missing(uint8_t state, bool write) { return state == INVALID || (write && state == SHARED); }

static inline bool is_reserved(const region_t *region, const message_t *pages, uint8_t bits) {
  uint8_t all = 0;
  for (uint32_t i = 0; i < pages->count; i++) all |= region->reserved[pages->page + i];
  return all & bits;
}

static inline bool overlap(const message_t *a, const message_t *b) {
  return a->region == b->region && a->page < b->page + b->count && b->page < a->page + a->count;
}

/* True if a FETCH or INVALIDATE leaves the holder no access. */
static inline bool takes_all(const message_t *asked) {
  return asked->kind == INVALIDATE || (asked->kind == FETCH && asked->flags & WRITE);
}

/* PageTable.transition: change the states of all these pages, or of none. */
static inline bool transition(const struct dsm_fast *path, region_t *region, uint32_t event, const message_t *pages) {
  uint8_t *states = region->states + pages->page;
  for (uint32_t i = 0; i < pages->count; i++) {
    if (path->transitions[event][states[i]] == ILLEGAL) return false;
  }
  for (uint32_t i = 0; i < pages->count; i++) states[i] = path->transitions[event][states[i]];
  return true;
}

/* ---- output ---- */

/* True if the lists have room for everything that one event or message can add. */
static inline bool has_room(const struct dsm_fast *path) {
  const uint32_t most = LENGTH(path->waits) + 2; /* each waiting thread may request its page again */
  return path->request_count + most <= LENGTH(path->requests) && path->inbox_count + most <= LENGTH(path->inbox) &&
         path->hold_count + most <= LENGTH(path->holds) && path->transaction_count < LENGTH(path->transactions) &&
         path->revocation_count < LENGTH(path->revocations);
}

static inline bool perform(struct dsm_fast *path, uint32_t kind, uint64_t argument, region_t *region,
                           const message_t *pages) {
  struct dsm_fast_effect effect = {.kind = kind, .argument = argument, .region = region};
  if (pages) effect.message = *pages;
  return path->perform(path, &effect);
}

/* Send a message about the pages and the request of `about` to a role on another node, or on this one. */
static inline void tell(struct dsm_fast *path, region_t *region, uint32_t node, uint32_t kind, uint32_t flags,
                        const message_t *about) {
  message_t message = *about;
  message.kind = kind;
  message.flags = flags;
  if (node == path->node) {
    path->inbox[path->inbox_count++] = message;
  } else {
    perform(path, DSM_DO_SEND, node, region, &message);
  }
}

/* ---- requester.c ---- */

void dsm_count(struct dsm_fast *path, region_t *region, uint32_t counter, uint64_t page, uint64_t count);
/* Wake a faulting thread as soon as this node has its page. */
void dsm_await_page(struct dsm_fast *path, region_t *region, const struct dsm_fault *wait);
/* Request the first run of missing pages in [page, end), and return it.  `flags` is 0, WRITE or FRESH. */
message_t dsm_ask_ahead(struct dsm_fast *path, region_t *region, uint64_t page, uint64_t end, uint32_t flags,
                        uint64_t purpose);
/* The request that a DATA, GRANT or DECLINE answers; NULL if it is not exactly what a correct node sends. */
struct dsm_request *dsm_answered_request(struct dsm_fast *path, const region_t *region, uint32_t sender,
                                         const message_t *answer);
void dsm_take_answer(struct dsm_fast *path, region_t *region, struct dsm_request *request, const message_t *answer);
/* Wake the threads that can continue after a change of these pages, and request pages again for the others. */
void dsm_serve_waiters(struct dsm_fast *path, region_t *region, const message_t *pages);

/* ---- serving.c ---- */

/* These take a message of the inbox. */
enum outcome dsm_serve_request(struct dsm_fast *path, region_t *region, message_t *request); /* GET or AHEAD */
enum outcome dsm_revoke_copy(struct dsm_fast *path, region_t *region, message_t *request);   /* FETCH or INVALIDATE */
/* Continue the transaction that is waiting for this INVALIDATED or CONFIRM; false if no transaction is. */
bool dsm_continue_transaction(struct dsm_fast *path, region_t *region, const message_t *answer);
void dsm_finish_revocation(struct dsm_fast *path, struct dsm_revocation *revocation);

/* ---- fast.c ---- */

/* Serve the inbox as far as possible. */
void dsm_drain(struct dsm_fast *path);

#endif
