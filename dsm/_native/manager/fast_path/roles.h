/* Shared by the roles of the fast path for pages: the protocol's constants, the page table, and lists of work.
 *
 * Each file calls only those before it: requester.c, serving.c, trails.c, fast.c, plans.c, early.c, migration.c,
 * gather.c, fast_io.c.
 */
#ifndef DSM_ROLES_H
#define DSM_ROLES_H

#include "common/shared.h"
#include "common/signal_safe/os.h"
#include "manager/fast_path/fast.h"
#include "shim.h"

/* As in dsm/protocol/coherence: messages.py, states.py, copysets.py and hold.py. */
enum { GET = 1, AHEAD, FETCH, INVALIDATE, INVALIDATED, DATA, GRANT, CONFIRM, DECLINE };
enum { WRITE = 1, HAVE = 2, FRESH = 4, SPECULATIVE = 8, MUST_CONFIRM = 16, PLANNED = 64 };
enum { INVALID, SHARED, EXCLUSIVE, READING, WRITING, UPGRADING, READING_AHEAD, DOWNGRADING, INVALIDATING };
enum { ILLEGAL = 255, NODES = 63, REGION_SHIFT = 44 };

/* A request's `value` is 0, or lets the holder defer it: a barrier's round (early.c) or STANDING (migration.c). */
#define STANDING 1
#define NO_MARK UINT64_MAX
#define LENGTH(array) (sizeof(array) / sizeof *(array))
#define BIT(node) (UINT64_C(1) << (node))
#define MIN(a, b) ((a) < (b) ? (a) : (b))
#define MAX(a, b) ((a) > (b) ? (a) : (b))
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

/* Placement.directory and Homes.directory. */
static inline uint32_t directory_of(const region_t *region, uint64_t page) {
  if (region->homes && region->homes[page]) return region->homes[page] - 1u;
  uint64_t run = page / region->run_pages;
  if (region->first_touch) run = run * 0x9E3779B1u >> 7;
  return region->members[run % region->member_count];
}

/* Placement.request_end. */
static inline uint64_t request_end(const region_t *region, uint64_t page) {
  uint64_t chunk = page - page % region->chunk_pages + region->chunk_pages;
  uint64_t run = page - page % region->run_pages + region->run_pages;
  return MIN(MIN(chunk, run), region->pages);
}

/* Ordering rule 53. */
static inline bool is_usable(const struct dsm_fast *path, uint64_t node) {
  return node < NODES && !(path->dead & BIT(node));
}

static inline bool is_peer(const struct dsm_fast *path, uint64_t node) {
  return node != path->node && is_usable(path, node);
}

/* True if C may move runs of pages of this region, and request pages that no thread needs yet. */
static inline bool allows_bulk(const region_t *region) { return !(region->paths_off & DSM_PATH_PLANS); }

/* Otherwise, the engine reads ahead. */
static inline bool reads_ahead(const region_t *region) {
  return !(region->paths_off & (DSM_PATH_PLANS | DSM_PATH_READ_AHEAD));
}

/* ---- pages ---- */

static inline bool permits(uint8_t state, bool write) {
  return state == EXCLUSIVE || (!write && (state == SHARED || state == UPGRADING || state == DOWNGRADING));
}

static inline bool is_missing(uint8_t state, bool write) { return state == INVALID || (write && state == SHARED); }

static inline bool is_contested(const region_t *region, uint64_t page, bool write) {
  return region->notes[page] & (write ? DSM_NOTE_CONTESTED_WRITE : DSM_NOTE_CONTESTED_READ);
}

static inline bool has_note(const region_t *region, const message_t *pages, uint8_t bits) {
  uint8_t all = 0;
  for (uint32_t i = 0; i < pages->count; i++) all |= region->notes[pages->page + i];
  return all & bits;
}

static inline bool overlap(const message_t *a, const message_t *b) {
  return a->region == b->region && a->page < b->page + b->count && b->page < a->page + a->count;
}

/* True if this is an early request, and this node's threads have yet to arrive at its round. */
static inline bool is_for_next_round(const struct dsm_fast *path, const message_t *request) {
  return request->value && request->value == path->next_round;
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

static inline bool is_relayed(const struct dsm_fast *path, const message_t *pages) {
  for (const message_t *span = path->relayed; span < path->relayed + path->relayed_count; span++) {
    if (overlap(span, pages)) return true;
  }
  return false;
}

/* Valid only while there are relayed runs. */
static inline bool has_lead(const struct dsm_fast *path) {
  return find_region(path, path->lead.region)->states[path->lead.page] == EXCLUSIVE;
}

/* ---- output ---- */

/* True if the lists have room for everything that one event or message can add. */
static inline bool has_room(const struct dsm_fast *path) {
  const uint32_t most = LENGTH(path->waits) + 2; /* each waiting thread may request its page again */
  return path->request_count + most <= LENGTH(path->requests) && path->inbox_count + most <= LENGTH(path->inbox) &&
         path->hold_count + most <= LENGTH(path->holds) && path->record_count + 2 <= LENGTH(path->records) &&
         path->transaction_count < LENGTH(path->transactions) && path->revocation_count < LENGTH(path->revocations);
}

/* True if further requests in advance could fill the lists of this node or another, whose engine would then run. */
static inline bool is_window_full(const struct dsm_fast *path, const region_t *region) {
  uint32_t peers = MAX(region->member_count, 2u) - 1;
  return path->request_count >= MAX(LENGTH(path->requests) * 3 / 4 / peers, LENGTH(path->requests) / 4);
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
  if (kind > INVALIDATE && !region->homes) message.value = 0; /* only requests name a round */
  if (node == path->node) {
    path->inbox[path->inbox_count++] = message;
  } else {
    perform(path, DSM_DO_SEND, node, region, &message);
  }
}

/* ---- requester.c ---- */

/* Add a record to the log; false if it is full. */
bool dsm_log(struct dsm_fast *path, struct dsm_fast_record record);
void dsm_count(struct dsm_fast *path, region_t *region, uint32_t counter, uint64_t page, uint64_t count);
/* Wake a faulting thread as soon as this node has its page. */
void dsm_await_page(struct dsm_fast *path, region_t *region, const struct dsm_fault_wait *wait);
/* Request the first run of missing pages in [like->page, end), with the flags and value of `like`.  NULL if no page is
 * missing, or if the node has no memory for the first one. */
struct dsm_request *dsm_ask_ahead(struct dsm_fast *path, region_t *region, const message_t *like, uint64_t end);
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
/* The INVALIDATE for this single page that is waiting for this node's next arrival, or NULL. */
message_t *dsm_deferred_upgrade(struct dsm_fast *path, const region_t *region, uint64_t page);

/* ---- trails.c ---- */

/* Record a fault.  True if its instruction keeps faulting on several pages in turn. */
bool dsm_is_cycling(struct dsm_fast *path, uint64_t worker, uint64_t ip, uint64_t key);

enum lead { NO_LEAD, WEAK_LEAD, STRONG_LEAD }; /* read-ahead ignores the fault, sees it later, must see it now */
/* Record a fault, and return what it means for read-ahead. */
enum lead dsm_follow_trail(struct dsm_trail *trail, uint64_t key, bool write);

/* ---- fast.c ---- */

/* Serve the inbox as far as possible. */
void dsm_drain(struct dsm_fast *path);

/* ---- plans.c ---- */

struct dsm_plans;
struct dsm_plan;
struct dsm_planned_run;

/* The region of a run that is due at this grant, if C may fetch its pages. */
region_t *dsm_due_region(const struct dsm_plans *plans, const struct dsm_planned_run *run, uint64_t grant);
/* The first run of the current plan that has this kind and page, and is due in this step; otherwise NULL. */
struct dsm_planned_run *dsm_find_run(const struct dsm_plans *plans, uint64_t kind, const region_t *region,
                                     uint64_t page);
/* The step of a run has begun.  Probe the pages that were requested early, and check that they are still here. */
void dsm_begin_run(struct dsm_plans *plans, region_t *region, struct dsm_planned_run *run);

#endif
