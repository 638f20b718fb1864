/* Carries out prefetch plans (docs/internals/plans.md).
 *
 * A *step* lasts from one grant of a barrier, lock or other object on this node until the next.  At a grant, C requests
 * the runs of the object's plan that are due, unless early.c has done so.  These are ordinary requests, so a wrong plan
 * can only cost time.
 *
 * Usually the granted threads compute while the pages arrive.  But once a thread has caught up with a run, the run is
 * *urgent* for a while: the threads then sleep until the pages have arrived, which spares them a fault for each
 * message.  They continue earlier if the pages stop arriving (ordering rule 77).
 *
 * Several nodes write to the pages of *relayed* runs in one step.  Runs that are close together form a *span*.  The
 * node that owns the *lead page* fetches its runs, and keeps the spans until its next synchronization call.
 *
 * During a step, C collects *findings*: the pages that the plan lacked and, if the step is probed, those that it
 * fetched in vain.  Python sees only the findings, and gets those of a few steps together if they are small.
 */
#include "manager/predictor/plans.h"
#include "common/shared.h"
#include "manager/fast_path/roles.h"

#include <stdlib.h>

#define WINDOW 32         /* requests in flight */
#define RELAY_WINDOW 1024 /* pages in flight; if their owners alternate, more would overflow the directory's lists */
#define MOST_ATTEMPTS 32  /* rewinds and requests for the lead page in one step; the page may be lost */
#define PROBE_INTERVAL 64 /* grants between the probes of a run; see is_probe_due */
#define URGENT_STEPS 64   /* a run stays urgent for this many of its steps */
#define MANY_RUNS 256     /* this many runs make a step urgent, because a thread would overtake their requests */
#define TOLERATED_PAGES 4 /* wrong pages that go unreported, per MANY_RUNS runs */
#define MOST_PIECE_ORDER 6
#define MOST_REPORTED 8192 /* used runs that Python reads after a step */
#define POSTPONED_PAGES 7  /* more missing pages may form a group (plans.py), so they are reported immediately */
#define REPORT_INTERVAL 4  /* grants between the reports of postponed findings */
/* A node keeps its spans for `deferral_ns` per KEPT_BYTES, about five times as long as moving them whole takes. */
#define KEPT_BYTES (UINT64_C(4) << 20)
#define MOST_KEPT_BYTES (25 * KEPT_BYTES)
/* In sparse spans, a run counts as this many bytes, so other nodes wait about as long as their faults would take. */
#define SPARSE_RUN_BYTES 65536

_Static_assert((REPORT_INTERVAL - 1) * POSTPONED_PAGES <= LENGTH(((struct dsm_plans *)0)->postponed),
               "the findings between two reports must fit");

static struct dsm_plan *place_of(struct dsm_plans *plans, uint32_t object) {
  return &plans->plans[object % LENGTH(plans->plans)];
}

/* ---- runs ---- */

region_t *dsm_due_region(const struct dsm_plans *plans, const struct dsm_planned_run *run, uint64_t grant) {
  if (grant % run->period != run->phase) return NULL;
  region_t *region = find_region(plans->path, run->region);
  return region && run->page + run->count <= region->pages && !region->homes ? region : NULL;
}

static region_t *due_region(const struct dsm_plans *plans, const struct dsm_planned_run *run) {
  return dsm_due_region(plans, run, plans->current->grant);
}

struct dsm_planned_run *dsm_find_run(const struct dsm_plans *plans, uint64_t kind, const region_t *region,
                                     uint64_t page) {
  const struct dsm_plan *plan = plans->current;
  for (struct dsm_planned_run *run = plan->runs; run < plan->runs + plan->run_count; run++) {
    if (run->kind == kind && page - run->page < run->count && due_region(plans, run) == region) return run;
  }
  return NULL;
}

/* True if the current step requests a run at its grant.  At a tree barrier, shared runs are left to early.c. */
static bool is_fetched(const struct dsm_plans *plans, const struct dsm_planned_run *run) {
  if (run->kind == DSM_RUN_SHARED) return !run->write && plans->current->object != plans->early.round >> 32;
  return run->kind != DSM_RUN_IRREGULAR;
}

/* ---- relayed runs ---- */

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

struct span_counts {
  uint64_t runs, gap_pages;
};

/* Join the next step's relayed runs into spans. */
static struct span_counts find_spans(struct dsm_plans *plans, const struct dsm_plan *plan) {
  struct dsm_fast *path = plans->path;
  message_t *span = NULL;
  struct span_counts counts = {0};
  for (const struct dsm_planned_run *run = plan->runs; run < plan->runs + plan->run_count; run++) {
    if (run->kind != DSM_RUN_RELAYED || !run->count || !dsm_due_region(plans, run, plan->grant + 1)) continue;
    if (span && span->region == run->region && run->page - span->page <= span->count + DSM_SPAN_GAP) {
      counts.gap_pages += MAX(run->page - span->page, span->count) - span->count;
      span->count = (uint32_t)MAX(span->count, run->page + run->count - span->page);
    } else if (path->relayed_count < LENGTH(path->relayed)) {
      span = &path->relayed[path->relayed_count++];
      *span = (message_t){.region = (uint32_t)run->region, .page = run->page, .count = (uint32_t)run->count};
    } else {
      break;
    }
    counts.runs++;
  }
  return counts;
}

/* Defer other nodes' requests for the next step's spans until this node's next call (serving.c).
 * These requests may arrive before the step begins, while Python reads a report. */
static void keep_spans(struct dsm_plans *plans, uint64_t now) {
  uint32_t object = plans->grants[plans->begun_count].object;
  const struct dsm_plan *plan = place_of(plans, object);
  struct dsm_fast *path = plans->path;
  uint64_t pages = 0, bytes = 0, lead_count = 0;
  path->relayed_count = 0;
  if (plan->object != object) return;
  const struct span_counts counts = find_spans(plans, plan);
  for (const message_t *span = path->relayed; span < path->relayed + path->relayed_count; span++) {
    const region_t *region = find_region(path, span->region);
    pages += span->count;
    bytes += (uint64_t)span->count * region->page_size;
    /* The spans' lengths differ between nodes, so a later span wins only if it is more than twice as long. */
    if (span->count <= 2 * lead_count) continue;
    lead_count = span->count;
    path->lead = (message_t){.region = region->number, .page = lead_page_of(region, span), .flags = PLANNED | WRITE};
    /* If the only other node has the lead page, all requests can wait there, which saves a round trip.  If the spans
     * have gaps, the lead page may lie in one, and needs its own request. */
    plans->needs_lead = counts.gap_pages || !region->has_two_nodes || permits(region->states[path->lead.page], false);
  }
  plans->is_sparse = counts.gap_pages > pages / 4;
  if (plans->is_sparse) bytes = MIN(bytes, counts.runs * SPARSE_RUN_BYTES);
  path->relay_ns = plans->deferral_ns * MIN(bytes, MOST_KEPT_BYTES) / KEPT_BYTES;
  path->relay_until = now + path->relay_ns;
}

/* After all relayed runs were requested, a write fault on them shows that another node has taken them too soon.  Start
 * again with the first of these runs, which the planner puts last.  Sparse spans are left to faults once the lead
 * page is gone, because the step is then long enough to gain from running on all nodes. */
static void rewind_relay(struct dsm_plans *plans) {
  const struct dsm_plan *plan = plans->current;
  if (plans->next_run < plan->run_count || plans->attempts >= MOST_ATTEMPTS) return;
  if (plans->is_sparse && !has_lead(plans->path)) return;
  plans->attempts++;
  plans->needs_lead = true;
  while (plans->next_run && plan->runs[plans->next_run - 1].kind == DSM_RUN_RELAYED) plans->next_run--;
}

/* Return whether this node may request its relayed runs.  If not, request their lead page. */
static bool take_lead(struct dsm_plans *plans) {
  struct dsm_fast *path = plans->path;
  if (!path->relayed_count || !plans->needs_lead) return true;
  region_t *region = find_region(path, path->lead.region);
  bool may_ask = !region->closed && plans->attempts < MOST_ATTEMPTS;
  if (may_ask && dsm_ask_ahead(path, region, &path->lead, path->lead.page + 1)) {
    plans->attempts++;
    dsm_drain(path);
  }
  return has_lead(path);
}

/* ---- findings ---- */

static bool is_learning(const struct dsm_plans *plans, const region_t *region) {
  return plans->current && plans->current->grant >= plans->current->quiet_until && allows_bulk(region);
}

/* Return log2 of the largest size that divides these pages into at least this many pieces. */
static uint32_t piece_order(uint64_t pages, uint64_t pieces) {
  uint32_t order = 0;
  while (order < MOST_PIECE_ORDER && pages >> (order + 1) >= pieces) order++;
  return order;
}

void dsm_plans_watch(struct dsm_plans *plans, region_t *region, const message_t *pages, uint64_t window) {
  /* Write-ahead must find out about its errors even while the planner pauses. */
  bool is_harmful = plans->current && pages->flags & WRITE;
  if (pages->flags & (PLANNED | FRESH) || !(is_harmful || is_learning(plans, region))) return;
  perform(plans->path, DSM_DO_TAKE_USES, 0, NULL, NULL); /* before the ring overflows */
  perform(plans->path, DSM_DO_PROBE, piece_order(window, 4), region, pages);
}

/* Extend `run` by a finding that begins in it or directly after it. */
static bool extend(struct dsm_finding *run, const struct dsm_finding *found) {
  if (run->kind != found->kind || run->region != found->region || run->write != found->write) return false;
  if (found->page - run->page > run->count) return false;
  run->count = MAX(run->count, found->page + found->count - run->page);
  return true;
}

static int compare_findings(const void *left, const void *right) {
  const struct dsm_finding *a = left, *b = right;
  if (a->write != b->write) return a->write ? -1 : 1;
  if (a->region != b->region) return a->region < b->region ? -1 : 1;
  return (a->page > b->page) - (a->page < b->page);
}

static int compare_lengths(const void *left, const void *right) {
  const struct dsm_finding *a = left, *b = right;
  return a->count == b->count ? compare_findings(a, b) : a->count > b->count ? -1 : 1;
}

/* A step may use all pages of a long run in random order. */
static void merge_findings(struct dsm_plans *plans) {
  struct dsm_finding *last = plans->findings;
  qsort(plans->findings, plans->finding_count, sizeof *last, compare_findings);
  for (uint32_t i = 1; i < plans->finding_count; i++) {
    if (!extend(last, &plans->findings[i])) *++last = plans->findings[i];
  }
  plans->finding_count = (uint32_t)(last + 1 - plans->findings);
}

static void add_finding(struct dsm_plans *plans, struct dsm_finding found) {
  if (plans->finding_count && extend(&plans->findings[plans->finding_count - 1], &found)) return;
  if (plans->finding_count == LENGTH(plans->findings) && !plans->is_scattered) {
    merge_findings(plans);
    plans->is_scattered = plans->finding_count > LENGTH(plans->findings) / 8 * 7;
  }
  if (plans->finding_count < LENGTH(plans->findings)) plans->findings[plans->finding_count++] = found;
}

/* True if the planner could learn nothing from a fault on this page. */
static bool is_explained(const struct dsm_plans *plans, const region_t *region, uint64_t page, bool write) {
  if (region->number == plans->announced_region) return true;
  if (plans->early.is_disturbed && dsm_find_run(plans, DSM_RUN_PLANNED, region, page)) return true;
  if (!is_contested(region, page, write)) return false;
  return dsm_find_run(plans, DSM_RUN_SHARED, region, page) || dsm_find_run(plans, DSM_RUN_IRREGULAR, region, page);
}

void dsm_plans_found(struct dsm_plans *plans, uint64_t kind, uint64_t number, uint64_t page, uint64_t count,
                     bool write) {
  const region_t *region = find_region(plans->path, number);
  if (!region || page >= region->pages || !count || count > region->pages - page) return;
  if (kind == DSM_FOUND_USED) {
    if (!is_learning(plans, region) || region->notes[page] & DSM_NOTE_PLANNED) return;
    if (count == 1 && is_explained(plans, region, page, write)) return;
  }
  add_finding(plans, (struct dsm_finding){kind, number, page, count, write});
}

void dsm_plans_faulted(struct dsm_plans *plans, uint64_t number, uint64_t page, bool write) {
  const region_t *region = find_region(plans->path, number);
  if (++plans->faults % (DSM_USES / 4) == 0) perform(plans->path, DSM_DO_TAKE_USES, 0, NULL, NULL);
  if (!plans->current || !region || page >= region->pages) return;
  if (plans->next_run < plans->current->run_count) {
    const struct dsm_planned_run *next = &plans->current->runs[plans->next_run];
    plans->is_overtaken[write] |= next->kind != DSM_RUN_RELAYED && (next->write || !write);
  }
  if (!(region->notes[page] & DSM_NOTE_PLANNED)) {
    const message_t faulted = {.region = region->number, .page = page, .count = 1};
    if (write && is_relayed(plans->path, &faulted)) rewind_relay(plans);
    return;
  }
  for (uint32_t i = 0; i < plans->current->run_count; i++) {
    struct dsm_planned_run *run = &plans->current->runs[i];
    if (!is_fetched(plans, run) || page - run->page >= run->count || due_region(plans, run) != region) continue;
    run->urgent_until = plans->current->grant + URGENT_STEPS * run->period;
  }
}

/* Python's caches are cold, so a report costs as much as several faults.  A few uses therefore wait until every
 * fourth grant, when the nodes of a barrier usually report together. */
static void report_findings(struct dsm_plans *plans, struct dsm_plan *plan) {
  uint64_t pages = 0;
  bool may_wait = plan->grant % REPORT_INTERVAL && plans->grants[plans->begun_count].object == plan->object;
  may_wait &= !plan->is_stale && !plans->is_overtaken[false] && !plans->is_overtaken[true];
  for (uint32_t i = 0; i < plans->finding_count; i++) {
    pages += plans->findings[i].count;
    may_wait &= plans->findings[i].kind == DSM_FOUND_USED;
  }
  /* Revising a plan takes time in proportion to its runs, so a large one tolerates a few wrong pages. */
  if (!plan->is_stale && pages <= plans->due_runs / MANY_RUNS * TOLERATED_PAGES) plans->finding_count = 0;
  if (may_wait && pages <= POSTPONED_PAGES) {
    for (uint32_t i = 0; i < plans->finding_count; i++) {
      plans->postponed[plans->postponed_count++] = (struct dsm_postponed){plan->grant, plans->findings[i]};
    }
  } else if (plans->finding_count || plans->postponed_count || plan->is_stale) {
    plans->report = plan;
    perform(plans->path, DSM_DO_ASK_ADVICE, 0, NULL, NULL);
  }
}

static void end_step(struct dsm_plans *plans) {
  struct dsm_plan *plan = plans->current;
  perform(plans->path, DSM_DO_TAKE_USES, 0, NULL, NULL);
  if (plans->finding_count > MANY_RUNS) {
    merge_findings(plans);
    qsort(plans->findings, plans->finding_count, sizeof *plans->findings, compare_lengths);
  }
  plans->finding_count = MIN(plans->finding_count, MOST_REPORTED);
  plans->announced_region = 0;
  for (uint32_t i = 0; i < plan->run_count; i++) {
    struct dsm_planned_run *run = &plan->runs[i];
    if (!(run->probes & DSM_PROBE_BEGUN)) continue;
    region_t *region = due_region(plans, run);
    const message_t pages = {.page = run->page, .count = (uint32_t)run->count, .flags = run->write ? WRITE : 0};
    if (region) perform(plans->path, DSM_DO_END_PROBE, 0, region, &pages);
    run->probes = 0;
  }
  plans->is_scattered = false;
  plans->current = NULL;
  plans->early.stalled = NULL;
  plans->early.is_disturbed = false;
  report_findings(plans, plan);
}

/* ---- requests ---- */

/* How long threads wait for the next page.  Other nodes may still be revising equally large plans. */
static uint64_t timeout_of(const struct dsm_plans *plans) {
  return plans->timeout_ns * (1 + plans->awaited_runs / MANY_RUNS);
}

/* A probe of a short run costs as much as its transfer, so its interval grows with its period. */
static bool is_probe_due(const struct dsm_planned_run *run, uint64_t grant) {
  return grant % PROBE_INTERVAL == 0 && (run->count > DSM_FAST_RUN || grant / PROBE_INTERVAL % run->period == 0);
}

/* The threads that leave a barrier together share one step. */
static void begin_step(struct dsm_plans *plans, uint64_t now) {
  uint32_t object = plans->grants[plans->begun_count].object;
  bool is_first = !plans->begun_count;
  while (plans->begun_count < plans->grant_count && plans->grants[plans->begun_count].object == object) {
    plans->begun_count++;
  }
  struct dsm_plan *plan = plans->current = place_of(plans, object);
  /* A program with more objects than places must not pay for a report at each grant. */
  if (plan->object != object) *plan = (struct dsm_plan){.object = object, .quiet_until = plan->object ? 2 : 0};
  plan->grant++;
  plans->path->timestamp = plans->timestamp = plans->timestamp % UINT8_MAX + 1;
  plans->due_runs = plans->awaited_runs = 0;
  for (struct dsm_planned_run *run = plan->runs; run < plan->runs + plan->run_count; run++) {
    if (is_probe_due(run, plan->grant)) run->probes |= DSM_PROBE_PIECES;
    if (!due_region(plans, run)) continue;
    plans->is_urgent |= plan->grant < run->urgent_until;
    if (!is_fetched(plans, run)) continue;
    plans->due_runs++;
    plans->awaited_runs += run->kind != DSM_RUN_RELAYED; /* threads can read while relayed runs are still missing */
  }
  plans->next_run = plans->finding_count = plans->attempts = 0;
  plans->next_page = 0;
  plans->is_overtaken[false] = plans->is_overtaken[true] = false;
  plans->is_urgent |= plans->awaited_runs >= MANY_RUNS;
  if (is_first) plans->deadline = now + timeout_of(plans); /* later grants must not prolong the wait */
}

static void probe(struct dsm_plans *plans, region_t *region, struct dsm_planned_run *run, const message_t *asked) {
  run->probes |= DSM_PROBE_BEGUN;
  perform(plans->path, DSM_DO_PROBE, piece_order(run->count, 8), region, asked);
  /* The planner has seen the ends only as precisely as dsm_plans_watch divides a window of read-ahead. */
  uint64_t width = run->probes & (DSM_PROBE_HEAD | DSM_PROBE_TAIL) ? UINT64_C(1) << piece_order(run->count, 2) : 0;
  /* Reading a few pages too many does little harm, but writing them takes them away from their users. */
  uint32_t order = run->write ? 0 : piece_order(width, 8);
  /* A run that reaches an end of the region has no neighbour there, so its pieces are exact enough. */
  bool has_head = run->probes & DSM_PROBE_HEAD && run->page > 0;
  bool has_tail = run->probes & DSM_PROBE_TAIL && run->page + run->count < region->pages;
  for (uint64_t page = asked->page; width && page < asked->page + asked->count; page++) {
    bool is_head = has_head && page - run->page < width, is_tail = has_tail && run->page + run->count - page <= width;
    if (is_head || is_tail) perform(plans->path, DSM_DO_PROBE, order, region, &(message_t){.page = page, .count = 1});
  }
}

void dsm_begin_run(struct dsm_plans *plans, region_t *region, struct dsm_planned_run *run) {
  for (; run->early_mask; run->early_mask &= run->early_mask - 1) {
    uint64_t page = run->early_page + (uint64_t)__builtin_ctzll(run->early_mask);
    if (is_missing(region->states[page], run->write)) {
      run->has_failed = true;
      /* A child's request has taken the page, so both nodes write to it. */
      if (plans->early.children && run->write) {
        add_finding(plans, (struct dsm_finding){DSM_FOUND_USED, run->region, page, 1, true});
      }
    } else if (run->probes) {
      probe(plans, region, run, &(message_t){.page = page, .count = 1});
    }
  }
}

struct flight {
  uint32_t requests, pages;
};

/* The requests of the current step that have no answer yet. */
static struct flight in_flight(const struct dsm_fast *path) {
  struct flight flight = {0};
  for (const struct dsm_request *request = path->requests; request < path->requests + path->request_count; request++) {
    if (!(request->asked.flags & PLANNED) || is_for_next_round(path, &request->asked)) continue;
    flight.requests++;
    flight.pages += request->asked.count;
  }
  return flight;
}

/* Request further runs.  Returns whether the plan is complete. */
static bool request_runs(struct dsm_plans *plans) {
  struct dsm_fast *path = plans->path;
  while (plans->current && plans->next_run < plans->current->run_count) {
    struct dsm_planned_run *run = &plans->current->runs[plans->next_run];
    region_t *region = due_region(plans, run);
    if (region) dsm_begin_run(plans, region, run);
    bool is_open = region && !region->closed && allows_bulk(region);
    if (!is_open || !is_fetched(plans, run) || plans->next_page == run->count) {
      plans->next_run++;
      plans->next_page = 0;
      continue;
    }
    const struct flight flight = in_flight(path);
    if (path->is_stuck || !has_room(path) || flight.requests >= WINDOW) return false;
    if (run->kind == DSM_RUN_RELAYED && (flight.pages >= RELAY_WINDOW || !take_lead(plans))) return false;
    const message_t pages = {.page = run->page + plans->next_page, .flags = run->write ? PLANNED | WRITE : PLANNED};
    struct dsm_request *request = dsm_ask_ahead(path, region, &pages, run->page + run->count);
    plans->next_page = request ? request->asked.page + request->asked.count - run->page : run->count;
    if (request && run->probes) probe(plans, region, run, &request->asked);
    dsm_drain(path);
  }
  return !in_flight(path).requests;
}

/* ---- grants ---- */

bool dsm_plans_grant(struct dsm_plans *plans, uint32_t object, uint64_t waiter) {
  if (plans->grant_count == LENGTH(plans->grants)) return false;
  const struct dsm_plan *plan = place_of(plans, object);
  bool is_withheld = plan->object == object && plan->run_count;
  plans->grants[plans->grant_count++] = (struct dsm_grant){object, is_withheld, waiter};
  return is_withheld;
}

bool dsm_plans_skip(struct dsm_plans *plans, uint32_t object) {
  struct dsm_plan *plan = place_of(plans, object);
  if (plan->object != object || plan->run_count || plans->grant_count) return false;
  if (plans->finding_count || plans->postponed_count) return false;
  plan->grant++;
  plans->current = plan;
  plans->due_runs = plans->awaited_runs = 0;
  return true;
}

void dsm_plans_resume(struct dsm_plans *plans) {
  for (struct dsm_grant *grant = plans->grants; grant < plans->grants + plans->grant_count; grant++) {
    if (grant->is_withheld) perform(plans->path, DSM_DO_RESUME, grant->waiter, NULL, NULL);
    grant->is_withheld = false;
  }
}

uint64_t dsm_plans_advance(struct dsm_plans *plans, uint64_t now) {
  while (!plans->report && plans->begun_count < plans->grant_count) {
    keep_spans(plans, now);
    plans->path->timestamp = 0;
    if (plans->current) {
      end_step(plans);
    } else {
      perform(plans->path, DSM_DO_TAKE_USES, 0, NULL, NULL); /* they belong to no step */
      begin_step(plans, now);
      request_runs(plans);
    }
  }
  if (plans->report) return 0;
  bool is_complete = request_runs(plans);
  if (!plans->grant_count) return 0;
  if (plans->pages_planned != plans->path->pages_planned) plans->deadline = now + timeout_of(plans);
  plans->pages_planned = plans->path->pages_planned;
  if (!is_complete && plans->is_urgent && now < plans->deadline) return plans->deadline;
  dsm_plans_resume(plans);
  plans->grant_count = plans->begun_count = 0;
  plans->is_urgent = false;
  return 0;
}
