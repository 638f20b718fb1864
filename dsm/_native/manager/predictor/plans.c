/* Carries out prefetch plans (docs/internals/prefetching.md).  dsm_plans_advance, at the end, shows the sequence.
 *
 * A *step* lasts from one acquire of a barrier, lock or other object on this node until the next.  When it begins, C
 * requests the runs of the object's plan that are due.  The threads compute in the meantime, and fault on the pages
 * that have yet to arrive.
 *
 * During a step, C collects *findings*: the pages that the plan lacked, and those that it fetched in vain.  If there
 * are enough, Python's planner revises the plan before the next step begins.  A plan that works hides the faults that
 * taught it, so C *probes* its runs now and then: workers map them in pieces, and report each piece that they use.
 */
#include "manager/predictor/parts.h"

#include <stdlib.h>

#define WINDOW 32          /* requests in flight */
#define RELAY_WINDOW 1024  /* pages in flight; if their owners alternate, more would make the directory's lists long */
#define PROBE_INTERVAL 64  /* steps between the probes of a run */
#define SHORT_RUN 16       /* pages; probing such a run costs as much as fetching it */
#define CHUNK_PROBE_STEP 7 /* pages; a prime, so that rows which are dealt out in turn cannot all miss it */
#define MOST_PIECE_ORDER 6 /* as DSM_PROBE allows */
#define RUNS_PER_ERROR 64  /* revising a plan takes time for each run, so a large one tolerates a few wrong pages */
#define MOST_REPORTED 8192 /* findings that Python reads after a step */

static struct dsm_plan *place_of(struct dsm_plans *plans, uint32_t object) {
  return &plans->plans[object % LENGTH(plans->plans)];
}

/* The run at this position of the current plan; NULL after the last one. */
static run_t *run_at(const struct dsm_plans *plans, uint32_t index) {
  return plans->current && index < plans->current->run_count ? &plans->current->runs[index] : NULL;
}

/* True if another node usually takes this page away within the step, so that no request could avoid its fault. */
static bool is_contested(const predictor_t *predictor, const region_t *region, uint64_t page, bool write) {
  const run_t *run;
  for (uint32_t i = 0; (run = run_at(&predictor->plans, i)) && run->kind == DSM_RUN_CONTESTED; i++) {
    if (page - run->page >= run->count || run->write != write) continue;
    if (due_region(predictor, run, predictor->plans.current->step) == region) return true;
  }
  return false;
}

/* ---- findings ---- */

static bool is_learning(const struct dsm_plans *plans) {
  return plans->current && plans->current->step >= plans->current->quiet_until;
}

/* Extend `run` by a finding that begins in it or directly after it. */
static bool extend(struct dsm_finding *run, const struct dsm_finding *found) {
  if (run->kind != found->kind || run->region != found->region || run->write != found->write) return false;
  if (found->page - run->page > run->count) return false;
  run->count = dsm_max(run->count, found->page + found->count - run->page);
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

void dsm_predictor_found(predictor_t *predictor, struct dsm_finding found) {
  const region_t *region = find_region(predictor->protocol, found.region);
  if (!has_plans(region) || found.page >= region->pages || !found.count || found.count > region->pages - found.page)
    return;
  if (found.kind == DSM_FOUND_USED) {
    if (!is_learning(&predictor->plans) || notes_of(region)[found.page] & DSM_NOTE_PLANNED) return;
    bool is_announced = found.region == predictor->plans.announced_region;
    if (found.count == 1 && (is_announced || is_contested(predictor, region, found.page, found.write))) return;
  }
  add_finding(&predictor->plans, found);
}

bool dsm_plans_missed(predictor_t *predictor, const region_t *region, uint64_t page, bool write) {
  struct dsm_plans *plans = &predictor->plans;
  const run_t *next = run_at(plans, plans->next_run);
  if (next) plans->is_overtaken[write] |= next->kind != DSM_RUN_RELAYED && (next->write || !write);
  bool is_relayed = dsm_is_relayed(&predictor->relay, &(message_t){.region = region->number, .page = page, .count = 1});
  if (is_relayed && write && !next && dsm_relay_retries(&predictor->relay)) {
    while ((next = run_at(plans, plans->next_run - 1)) && next->kind == DSM_RUN_RELAYED) plans->next_run--;
  }
  return is_relayed || is_contested(predictor, region, page, write);
}

/* ---- probes ---- */

/* Return log2 of the largest size that divides these pages into at least this many pieces. */
static uint32_t piece_order(uint64_t pages, uint64_t pieces) {
  uint32_t order = 0;
  while (order < MOST_PIECE_ORDER && pages >> (order + 1) >= pieces) order++;
  return order;
}

/* Wrong guesses for writing take pages from their users, so they are probed even while the planner pauses. */
void dsm_plans_watch(predictor_t *predictor, region_t *region, const message_t *pages) {
  if (pages->flags & FRESH || !(pages->flags & WRITE || is_learning(&predictor->plans))) return;
  perform(predictor->protocol, DSM_DO_TAKE_USES, 0, NULL, NULL); /* before the rings overflow */
  perform(predictor->protocol, DSM_DO_PROBE, piece_order(pages->count, 4), region, pages);
}

/* The chunk arrives in short runs, so probing all of them would cost a fault for each page.  A few pages show whether
 * other nodes write to parts of it, in which case read-ahead will not take it again. */
void dsm_plans_watch_chunk(predictor_t *predictor, region_t *region, const message_t *pages) {
  bool write = pages->flags & WRITE;
  dsm_predictor_found(predictor,
                      (struct dsm_finding){DSM_FOUND_USED, region->number, pages->page, pages->count, write});
  for (uint64_t page = pages->page; write && page < pages->page + pages->count; page++) {
    if (page % CHUNK_PROBE_STEP == 0)
      perform(predictor->protocol, DSM_DO_PROBE, 0, region, &(message_t){.page = page, .count = 1});
  }
}

static bool is_probe_due(const run_t *run, uint64_t step) {
  return step % PROBE_INTERVAL == 0 && (run->count > SHORT_RUN || step / PROBE_INTERVAL % run->period == 0);
}

static void probe(protocol_t *protocol, region_t *region, run_t *run, const message_t *asked) {
  run->probes |= DSM_PROBE_BEGUN;
  perform(protocol, DSM_DO_PROBE, piece_order(run->count, 8), region, asked);
  /* The planner has seen the ends only as precisely as dsm_plans_watch divides a window of read-ahead. */
  uint64_t width = run->probes & (DSM_PROBE_HEAD | DSM_PROBE_TAIL) ? UINT64_C(1) << piece_order(run->count, 2) : 0;
  /* Reading a few pages too many does little harm, but writing them takes them away from their users. */
  uint32_t order = run->write ? 0 : piece_order(width, 8);
  /* A run that reaches an end of the region has no neighbour there, so its pieces are exact enough. */
  bool has_head = run->probes & DSM_PROBE_HEAD && run->page > 0;
  bool has_tail = run->probes & DSM_PROBE_TAIL && run->page + run->count < region->pages;
  for (uint64_t page = asked->page; width && page < asked->page + asked->count; page++) {
    bool is_head = has_head && page - run->page < width, is_tail = has_tail && run->page + run->count - page <= width;
    if (is_head || is_tail) perform(protocol, DSM_DO_PROBE, order, region, &(message_t){.page = page, .count = 1});
  }
}

static void end_probes(predictor_t *predictor, struct dsm_plan *plan) {
  for (run_t *run = plan->runs; run < plan->runs + plan->run_count; run++) {
    if (!(run->probes & DSM_PROBE_BEGUN)) continue;
    region_t *region = due_region(predictor, run, plan->step);
    const message_t pages = {.page = run->page, .count = (uint32_t)run->count, .flags = run->write ? WRITE : 0};
    if (region) perform(predictor->protocol, DSM_DO_END_PROBE, 0, region, &pages);
    run->probes = 0;
  }
}

/* ---- steps ---- */

static bool needs_revision(const struct dsm_plans *plans, const struct dsm_plan *plan) {
  uint64_t pages = 0;
  for (uint32_t i = 0; i < plans->finding_count; i++) pages += plans->findings[i].count;
  return plan->is_stale || pages > plan->run_count / RUNS_PER_ERROR;
}

/* Complete the findings, and let Python read them if they matter. */
static void end_step(predictor_t *predictor) {
  struct dsm_plans *plans = &predictor->plans;
  struct dsm_plan *plan = plans->current;
  perform(predictor->protocol, DSM_DO_TAKE_USES, 0, NULL, NULL);
  if (plans->finding_count > MOST_REPORTED / 32) {
    merge_findings(plans);
    qsort(plans->findings, plans->finding_count, sizeof *plans->findings, compare_lengths);
  }
  plans->finding_count = dsm_min(plans->finding_count, MOST_REPORTED);
  end_probes(predictor, plan);
  plans->current = NULL;
  if (!needs_revision(plans, plan)) return;
  plans->report = plan;
  perform(predictor->protocol, DSM_DO_ASK_ADVICE, 0, NULL, NULL);
}

static void begin_step(predictor_t *predictor, uint64_t now) {
  struct dsm_plans *plans = &predictor->plans;
  struct dsm_plan *plan = place_of(plans, plans->acquired);
  /* A program with more objects than places must not pay for a report in each step. */
  if (plan->object != plans->acquired)
    *plan = (struct dsm_plan){.object = plans->acquired, .quiet_until = plan->object ? 2 : 0};
  plan->step++;
  dsm_relay_begin(predictor, plan, now);
  for (run_t *run = plan->runs; run < plan->runs + plan->run_count; run++) {
    if (is_probe_due(run, plan->step)) run->probes |= DSM_PROBE_PIECES;
  }
  plans->current = plan;
  plans->acquired = 0;
  plans->next_run = 0;
  plans->next_page = 0;
  plans->finding_count = 0;
  plans->is_scattered = false;
  plans->announced_region = 0;
  plans->is_overtaken[false] = plans->is_overtaken[true] = false;
}

/* Request further runs, as far as there is room. */
static void request_runs(predictor_t *predictor) {
  struct dsm_plans *plans = &predictor->plans;
  for (run_t *run; (run = run_at(plans, plans->next_run));) {
    region_t *region = run->kind == DSM_RUN_CONTESTED ? NULL : due_region(predictor, run, plans->current->step);
    message_t asked = {0};
    if (region && servable_region(predictor->protocol, run->region)) {
      const struct flight flight = in_flight(predictor->protocol, FOR_PLAN);
      if (!may_ask(predictor->protocol, region) || flight.requests >= WINDOW) return;
      if (run->kind == DSM_RUN_RELAYED && (flight.pages >= RELAY_WINDOW || !dsm_relay_take_lead(predictor))) return;
      asked = ask_for(predictor, region, run->page + plans->next_page, run->page + run->count, run->write ? WRITE : 0,
                      FOR_PLAN);
    }
    if (asked.count && run->probes) probe(predictor->protocol, region, run, &asked);
    plans->next_page = asked.count ? asked.page + asked.count - run->page : 0;
    plans->next_run += !asked.count;
  }
}

/* The threads that leave a barrier together share one step.  If several objects are acquired together, only the last
 * one's plan runs. */
void dsm_predictor_acquired(predictor_t *predictor, uint32_t object) {
  struct dsm_plans *plans = &predictor->plans;
  struct dsm_plan *skipped = place_of(plans, plans->acquired);
  if (plans->acquired != object && skipped->object == plans->acquired && skipped != plans->current) skipped->step++;
  plans->acquired = object;
}

/* When a barrier or lock lets its threads continue, dsm_complete (manager.c) tells sequential/page_driver.c, which
 * calls dsm_predictor_acquired.  The threads are woken without waiting for the plan.  The manager's next pass then gets
 * here:
 *
 *   1  The previous step ends.  If its plan was wrong, `report` is set, and the wait returns to Python.
 *   2  Predictor.advise in predictor.py revises that plan, clears `report`, and continues the wait.
 *   3  The new step begins.
 *   4  Its runs are requested: first the writes, then the reads, and last the relayed runs (relay.c).  Each later call
 *      continues with those for which there was no room.
 *
 * The answers are those of any other request.  Workers map the pages when they first touch them.
 */
void dsm_plans_advance(predictor_t *predictor, uint64_t now) {
  const struct dsm_plans *plans = &predictor->plans;
  if (plans->acquired && plans->current) end_step(predictor);
  if (plans->report) return;
  if (plans->acquired) begin_step(predictor, now);
  request_runs(predictor);
}
