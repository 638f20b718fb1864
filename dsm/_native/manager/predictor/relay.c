/* Relays: nodes that write to many of the same pages in one step do so one after the other.
 *
 * The planner marks such runs as *relayed*, and runs that are close together form a *span*.  One page of a long span
 * is the *lead page*, and its directory puts the nodes in order:
 *
 *   1  After the rest of its plan, each node requests the lead page for writing.
 *   2  The node that gets it fetches all its relayed runs.
 *   3  It defers other nodes' requests for its spans until a worker synchronizes, or until a deadline (ordering
 *      rule 66).
 *   4  If a thread misses a page of a span all the same, its node starts again.
 *
 * Each node derives the lead page from its own spans.  Nodes that choose different ones wait until the deadline.
 */
#include "manager/predictor/parts.h"

#define MOST_ATTEMPTS 32 /* new starts and requests for the lead page in one step; the page may be lost */
/* A node keeps its spans for `patience_ns` per KEPT_BYTES, about five times as long as moving them takes.  A short run
 * counts as RUN_BYTES, so other nodes wait about as long as their faults would take. */
#define KEPT_BYTES (UINT64_C(4) << 20)
#define MOST_KEPT_BYTES (25 * KEPT_BYTES)
#define RUN_BYTES UINT64_C(65536)

/* Bisect the region until a page lies in the middle half of the span.  So nodes whose spans differ slightly at the ends
 * almost always choose the same page. */
static uint64_t lead_page_of(const region_t *region, const message_t *span) {
  uint64_t first = span->page + span->count / 4, end = span->page + span->count - span->count / 4;
  for (uint64_t low = 0, high = region->pages;;) {
    uint64_t page = (low + high) / 2;
    if (page < first) {
      low = page;
    } else if (page >= end) {
      high = page;
    } else {
      return page;
    }
  }
}

/* Returns the bytes of their runs. */
static uint64_t find_spans(predictor_t *predictor, const struct dsm_plan *plan) {
  struct dsm_relay *relay = &predictor->relay;
  message_t *span = NULL;
  uint64_t bytes = 0;
  for (const run_t *run = plan->runs; run < plan->runs + plan->run_count; run++) {
    const region_t *region = run->kind == DSM_RUN_RELAYED && run->count ? due_region(predictor, run, plan->step) : NULL;
    if (!region) continue;
    bytes += dsm_max(run->count * region->page_size, RUN_BYTES);
    if (span && span->region == run->region && run->page - span->page <= span->count + DSM_SPAN_GAP) {
      span->count = (uint32_t)dsm_max(span->count, run->page + run->count - span->page);
    } else if (relay->span_count < LENGTH(relay->spans)) {
      span = &relay->spans[relay->span_count++];
      *span = (message_t){.region = (uint32_t)run->region, .page = run->page, .count = (uint32_t)run->count};
    }
  }
  return bytes;
}

void dsm_relay_begin(predictor_t *predictor, const struct dsm_plan *plan, uint64_t now) {
  struct dsm_relay *relay = &predictor->relay;
  relay->span_count = relay->attempts = 0;
  uint64_t bytes = find_spans(predictor, plan), lead_count = 0;
  for (const message_t *span = relay->spans; span < relay->spans + relay->span_count; span++) {
    /* The spans' lengths differ between nodes, so a later span wins only if it is more than twice as long. */
    if (span->count <= 2 * lead_count) continue;
    lead_count = span->count;
    const region_t *region = find_region(predictor->protocol, span->region);
    relay->lead = (message_t){.region = region->number, .page = lead_page_of(region, span)};
  }
  relay->keep_ns = predictor->patience_ns * dsm_min(bytes, MOST_KEPT_BYTES) / KEPT_BYTES;
  relay->kept_until = now + relay->keep_ns;
}

bool dsm_is_relayed(const struct dsm_relay *relay, const message_t *pages) {
  for (const message_t *span = relay->spans; span < relay->spans + relay->span_count; span++) {
    if (overlap(span, pages)) return true;
  }
  return false;
}

static bool has_lead(const predictor_t *predictor) {
  const region_t *region = find_region(predictor->protocol, predictor->relay.lead.region);
  return region && region->states[predictor->relay.lead.page] == EXCLUSIVE;
}

bool dsm_relay_take_lead(predictor_t *predictor) {
  struct dsm_relay *relay = &predictor->relay;
  region_t *region = relay->span_count ? servable_region(predictor->protocol, relay->lead.region) : NULL;
  if (!region) return false;
  if (relay->attempts < MOST_ATTEMPTS)
    relay->attempts += ask_for(predictor, region, relay->lead.page, relay->lead.page + 1, WRITE, FOR_PLAN).count;
  return has_lead(predictor);
}

void dsm_relay_extend(predictor_t *predictor, const message_t *pages) {
  if (dsm_is_relayed(&predictor->relay, pages))
    predictor->relay.kept_until = predictor->protocol->now + predictor->relay.keep_ns;
}

bool dsm_relay_retries(struct dsm_relay *relay) { return relay->attempts++ < MOST_ATTEMPTS; }

/* The node defers only requests for its writable pages, because its own request for others would wait behind them. */
uint64_t dsm_relay_kept_until(const predictor_t *predictor, const region_t *region, const message_t *request) {
  if (!dsm_is_relayed(&predictor->relay, request) || !has_lead(predictor)) return 0;
  for (uint64_t page = request->page; page < request->page + request->count; page++) {
    if (region->states[page] != EXCLUSIVE) return 0;
  }
  return predictor->relay.kept_until;
}
