/* What the files of the predictor share.  Each calls only those before it: relay.c, plans.c, announcements.c,
 * predictor.c.
 */
#ifndef DSM_PARTS_H
#define DSM_PARTS_H

#include "manager/predictor/predictor.h"
#include "manager/sequential/roles.h"

typedef struct dsm_predictor predictor_t;
typedef struct dsm_planned_run run_t;

#define REPORTED_MISSES 64 /* Python reads so many together, because each call evicts the fast path from the caches */
#define MOST_REQUESTS 192u /* that a directory gets from all nodes; it searches its lists for each message */

static inline uint8_t *notes_of(const region_t *region) { return region->read_ahead->notes; }

static inline void set_note(const region_t *region, const message_t *pages, uint8_t bit, bool on) {
  dsm_set_bits(notes_of(region) + pages->page, pages->count, bit, on);
}

static inline bool has_plans(const region_t *region) { return region && !(region->paths_off & DSM_PATH_PLANS); }

/* The region of a run, if the run belongs to this step. */
static inline region_t *due_region(const predictor_t *predictor, const run_t *run, uint64_t step) {
  region_t *region = step % run->period == run->phase ? find_region(predictor->protocol, run->region) : NULL;
  return has_plans(region) && run->page + run->count <= region->pages ? region : NULL;
}

/* False if Python has a decision to make first, or if enough requests are in flight. */
static inline bool may_ask(const protocol_t *protocol, const region_t *region) {
  uint32_t peers = dsm_max(region->placement->member_count, 2u) - 1;
  return !protocol->decisions.count && protocol->requests.count < dsm_max(MOST_REQUESTS / peers, MOST_REQUESTS / 3);
}

/* Request the first run of missing pages in [page, end), and serve it if this node is its directory.  Returns the
 * requested pages, which are none if no page is missing or the node has no memory for the first one. */
static inline message_t ask_for(predictor_t *predictor, region_t *region, uint64_t page, uint64_t end, uint32_t flags,
                                uint64_t purpose) {
  const message_t asked = dsm_ask_run(predictor->protocol, region, page, end, flags, purpose);
  set_note(region, &asked, DSM_NOTE_PLANNED, purpose == FOR_PLAN);
  dsm_sequential_advance(predictor->protocol);
  return asked;
}

/* The open requests that have this purpose. */
struct flight {
  uint32_t requests, pages;
};

static inline struct flight in_flight(const protocol_t *protocol, uint64_t purpose) {
  struct flight flight = {0};
  EACH(request, protocol->requests) {
    if (request->purpose != purpose) continue;
    flight.requests++;
    flight.pages += request->asked.count;
  }
  return flight;
}

static inline void log_miss(predictor_t *predictor, struct dsm_logged_miss miss) {
  if (predictor->miss_count < LENGTH(predictor->misses)) predictor->misses[predictor->miss_count++] = miss;
  if (predictor->miss_count == REPORTED_MISSES) perform(predictor->protocol, DSM_DO_ASK_ADVICE, 0, NULL, NULL);
}

/* ---- relay.c ---- */

/* Find the spans of a plan's step, and keep them from now on. */
void dsm_relay_begin(predictor_t *predictor, const struct dsm_plan *plan, uint64_t now);
/* Return whether this node may request its relayed runs.  If not, request their lead page. */
bool dsm_relay_take_lead(predictor_t *predictor);
/* Pages have arrived for a plan. */
void dsm_relay_extend(predictor_t *predictor, const message_t *pages);
bool dsm_is_relayed(const struct dsm_relay *relay, const message_t *pages);
/* A thread has missed a relayed page.  Returns whether the node should request its relayed runs again. */
bool dsm_relay_retries(struct dsm_relay *relay);
/* Until when another node's request must wait; 0 if it need not. */
uint64_t dsm_relay_kept_until(const predictor_t *predictor, const region_t *region, const message_t *request);

/* ---- plans.c ---- */

void dsm_plans_advance(predictor_t *predictor, uint64_t now);
/* A thread has missed a page.  Returns whether the plan expects that, because other nodes use the page as well. */
bool dsm_plans_missed(predictor_t *predictor, const region_t *region, uint64_t page, bool write);
/* Pages have arrived for read-ahead.  Find out whether they are used, if that matters. */
void dsm_plans_watch(predictor_t *predictor, region_t *region, const message_t *pages);
/* The same for the rest of a chunk that has had many faults. */
void dsm_plans_watch_chunk(predictor_t *predictor, region_t *region, const message_t *pages);

/* ---- announcements.c ---- */

/* Returns the earliest deadline, or 0. */
uint64_t dsm_announcements_advance(predictor_t *predictor, uint64_t now);

#endif
