/* Early requests: a plan's few missing pages travel with the messages of a barrier (docs/internals/plans.md).
 *
 * While one barrier completes its rounds quickly, a node requests the pages of a step before the step begins.  The
 * request names the round that begins the step, and the holder defers it until its own threads have arrived at that
 * round (serving.c).  To the protocol, that is only a slow network.
 *
 *   a child, at its arrival   answers the deferred requests, and requests the next step's pages; this joins ARRIVE
 *   the root, at its grant    has answered these, and requests the pages of the step after next; this joins PROCEED
 *
 * Two nodes write a *shared* run in turn, within one step.  The child goes first.  The root's request for the *last
 * turn* waits until the child has arrived, which costs nothing if the root has no other work left.  If the root reads
 * the page before the child writes to it, the child's upgrade waits for that read instead of the barrier.
 *
 * An early request *fails* if it keeps a thread from working, or if its pages are lost again before they are used.
 */
#include "manager/fast_path/roles.h"
#include "manager/predictor/plans.h"

#define STEADY_ROUNDS 8 /* quick rounds needed for early requests; each slow round subtracts half of this */
#define MOST_PAGES 16   /* missing in a run; more would gain little, and lose much if they were served too soon */
#define LONGEST_RUN 256
#define MOST_REQUESTS 16
#define MOST_FAILURES 3     /* after so many in a row, a run moves on to its next stage */
#define MOST_CREDIT 16      /* a run's successes excuse later failures, which may be due to a busy machine ... */
#define FAILURE_CREDIT 2    /* ... at this rate */
#define MOST_LOSSES 8       /* in a step, or the roots of two barriers could take a page from each other forever */
#define FIRST_RETRY 512     /* all nodes retry in this round, at each later power of two ... */
#define RETRY_INTERVAL 8192 /* ... and at each multiple of this */
#define MOST_STALL_NS 75000 /* a turn fails if the child waits longer for it, or the root computes longer after it */
#define GATHER_NS 200000    /* how long a barrier's message waits for revocations */
#define MARGIN_NS 1000000   /* added to each estimate of a step's duration */
/* With a distant deadline, the manager need not set its timer in every step.  So deferrals may last longer, by
 * 1 / CALM_SHARE of the time since this node last missed a deadline. */
#define CALM_SHARE 8
#define MOST_EXTRA_NS 6000000

typedef struct dsm_planned_run run_t;

/* When a run that both nodes write is requested.  Other runs are requested early only in the first stage. */
enum stage {
  AT_BARRIER,
  AFTER_READ,  /* the child gets the page after the root's first read; the root then asks for it back */
  AFTER_FAULT, /* the child gets the page with a fault; the root then asks for it back */
  NEVER_EARLY,
};

_Static_assert(MOST_PAGES < 8 * sizeof((run_t *)0)->early_mask, "a bit for each page");

static uint64_t round_key(uint32_t barrier, uint64_t round) { return (uint64_t)barrier << 32 | (uint32_t)round; }

static bool is_root(const struct dsm_plans *plans) { return plans->early.children > 0; }

static bool takes_turns(const run_t *run) { return run->kind == DSM_RUN_SHARED && run->write; }

static bool has_last_turn(const struct dsm_plans *plans, const run_t *run) {
  return is_root(plans) && takes_turns(run);
}

static enum stage stage_of(const run_t *run) { return (enum stage)MIN(run->failures / MOST_FAILURES, NEVER_EARLY); }

static bool follows_read(const run_t *run) {
  return takes_turns(run) && run->count == 1 && stage_of(run) == AFTER_READ;
}

/* ---- requests ---- */

/* The root must not request a page for the next step that it will need in this one. */
static bool is_wanted(const struct dsm_plans *plans, const region_t *region, const run_t *run, uint64_t page) {
  if (!is_missing(region->states[page], run->write)) return false;
  if (!is_root(plans) || has_last_turn(plans, run)) return true;
  return !dsm_find_run(plans, DSM_RUN_SHARED, region, page);
}

/* Count the outcome of the run's previous request.  Returns true if the run moves to its next stage. */
static bool count_outcome(run_t *run) {
  if (!run->has_failed) {
    run->failures -= run->failures % MOST_FAILURES; /* this does not re-enable requests at the start of a step */
    run->credit += run->credit < MOST_CREDIT;
    return false;
  }
  run->has_failed = false;
  if (run->credit < FAILURE_CREDIT) return ++run->failures % MOST_FAILURES == 0;
  run->credit -= FAILURE_CREDIT;
  return false;
}

static void request_run(struct dsm_plans *plans, region_t *region, run_t *run) {
  struct dsm_fast *path = plans->path;
  if (region->closed || !allows_bulk(region) || run->count > LONGEST_RUN) return;
  uint64_t first = run->page, end = first + run->count;
  while (first < end && !is_wanted(plans, region, run, first)) first++;
  for (uint64_t page = first; page < end; page++) {
    if (is_missing(region->states[page], run->write) && !is_wanted(plans, region, run, page)) end = page;
  }
  while (first < end && !is_missing(region->states[end - 1], run->write)) end--;
  if (first == end || end - first > MOST_PAGES || count_outcome(run)) return;
  run->early_mask = 0;
  run->early_page = first;
  message_t pages = {.page = first, .flags = run->write ? PLANNED | WRITE : PLANNED};
  pages.value = is_root(plans) || follows_read(run) ? path->next_round : plans->early.round;
  while (!path->is_stuck && has_room(path) && path->request_count < MOST_REQUESTS) {
    struct dsm_request *request = dsm_ask_ahead(path, region, &pages, end);
    if (!request) return;
    run->early_mask |= (BIT(request->asked.count) - 1) << (request->asked.page - first);
    pages.page = request->asked.page + request->asked.count;
    dsm_drain(path);
  }
}

static void request_next_step(struct dsm_plans *plans) {
  struct dsm_plan *plan = plans->current;
  uint32_t round = (uint32_t)plans->early.round;
  bool is_retry = round >= FIRST_RETRY && (round % RETRY_INTERVAL == 0 || !(round & (round - 1)));
  for (run_t *run = plan->runs; run < plan->runs + plan->run_count; run++) {
    /* If the root keeps reading the page first, a request at the barrier would only fail again. */
    bool is_settled = follows_read(run) && run->credit && !run->has_failed && !is_root(plans);
    if (is_retry && stage_of(run) != AT_BARRIER && !is_settled) run->failures = run->credit = run->has_failed = 0;
    if (run->kind == DSM_RUN_IRREGULAR || run->kind == DSM_RUN_RELAYED) continue;
    region_t *region = has_last_turn(plans, run) ? NULL : dsm_due_region(plans, run, plan->grant + 1);
    if (!region) continue;
    /* Only the root of two nodes watches for reads. */
    bool is_upgrade = follows_read(run) && region->states[run->page] == SHARED && region->has_two_nodes;
    if (stage_of(run) == AT_BARRIER || is_upgrade) request_run(plans, region, run);
  }
}

/* If the child is waiting to upgrade this page, let the thread that reads it report that (marks.c). */
static void watch_read(struct dsm_fast *path, region_t *region, uint64_t page) {
  if (region->closed || !allows_bulk(region)) return;
  if (region->states[page] != SHARED || !dsm_deferred_upgrade(path, region, page)) return;
  const message_t copy = {.region = region->number, .page = page, .count = 1, .flags = PLANNED};
  perform(path, DSM_DO_RAISE, page, region, &copy);
}

/* Ask for the shared runs that the child has taken.  At the start of a step, this fails if the root reads a run before
 * the child writes to it. */
static void request_last_turns(struct dsm_plans *plans, bool is_start) {
  struct dsm_plan *plan = plans->current;
  if (plans->early.children > 1) return; /* a third node could have to wait behind the request */
  for (run_t *run = plan->runs; run < plan->runs + plan->run_count; run++) {
    region_t *region = has_last_turn(plans, run) ? dsm_due_region(plans, run, plan->grant) : NULL;
    if (!region) continue;
    if (is_start && stage_of(run) <= AFTER_READ) watch_read(plans->path, region, run->page);
    if (stage_of(run) > (is_start ? AT_BARRIER : AFTER_FAULT) || region->states[run->page] != INVALID) continue;
    request_run(plans, region, run);
    if (!is_start) run->early_mask = 0; /* no probe, because the root may have had its turn already */
    dsm_begin_run(plans, region, run);
  }
}

uint64_t dsm_early_advance(struct dsm_plans *plans, uint64_t now) {
  const struct dsm_fast *path = plans->path;
  const struct dsm_plan *plan = plans->current;
  struct dsm_early *early = &plans->early;
  if (early->is_stalled) early->stalled_until = now;
  /* An upgrade was not deferred unless the root lost its copy first. */
  if (early->is_stalled && !path->wait_count && path->last_token < early->upgrade_token) early->stalled = NULL;
  early->is_stalled &= path->wait_count > 0;
  if (!early->grant || !plan || plan->grant != early->grant || plan->object != early->round >> 32) return 0;
  if (!early->has_requested) {
    if (is_root(plans) && plans->next_run < plan->run_count) return 0; /* the current step goes first */
    if (!early->gather_until) early->gather_until = now + GATHER_NS;
    if (path->revocation_count && now < early->gather_until) return early->gather_until;
    request_last_turns(plans, true);
    request_next_step(plans);
  } else if (path->revocation_count) {
    return 0;
  } else if (early->last_token != path->last_token && early->losses++ < MOST_LOSSES) { /* pages were revoked */
    request_last_turns(plans, false);
  }
  early->has_requested = true;
  early->last_token = path->last_token;
  return 0;
}

/* ---- this node's threads ---- */

void dsm_early_arrive(struct dsm_plans *plans, uint32_t barrier, uint64_t round, uint32_t children, uint64_t now) {
  struct dsm_fast *path = plans->path;
  const struct dsm_early last = plans->early;
  uint64_t step_ns = now - last.arrived_at;
  bool is_late = path->defer_until && now >= path->defer_until;
  uint64_t stall_ns = last.children ? now - last.stalled_until : last.stalled_until - last.stalled_at;
  if (last.stalled && (is_late || stall_ns > MOST_STALL_NS)) last.stalled->has_failed = true;

  struct dsm_early *early = &plans->early;
  *early = (struct dsm_early){.round = round_key(barrier, round), .arrived_at = now, .children = children};
  early->is_disturbed = (last.quick_rounds >= STEADY_ROUNDS || path->was_asked_early) && now >= path->defer_until;
  path->was_asked_early = false;
  bool is_quick = step_ns < plans->deferral_ns / 2;
  if (early->round == path->next_round && plans->current && plans->current->object == barrier) {
    early->quick_rounds = is_quick ? MIN(last.quick_rounds + 1, 2 * STEADY_ROUNDS)
                                   : last.quick_rounds - MIN(last.quick_rounds, STEADY_ROUNDS / 2);
    /* A step that waited for a deferral to end must not make the next deferral much longer. */
    early->longest_ns = MAX(last.longest_ns - last.longest_ns / 16, MIN(step_ns, last.longest_ns + MARGIN_NS / 2));
    early->calm_ns = is_late ? 0 : MIN(last.calm_ns + step_ns, CALM_SHARE * MOST_EXTRA_NS);
  }
  if (is_quick && early->quick_rounds >= STEADY_ROUNDS && !early->is_disturbed) {
    early->grant = plans->current->grant + (children > 0);
  }
  perform(path, DSM_DO_TAKE_USES, 0, NULL, NULL); /* before new requests make the pages look planned */

  /* Other nodes' writes remain concurrent with this step until the round is complete. */
  if (plans->current && plans->current->object == barrier) path->timestamp = plans->timestamp;
  path->next_round = round_key(barrier, round + 1);
  path->defer_until = now + MIN(plans->deferral_ns, 3 * early->longest_ns + MARGIN_NS + early->calm_ns / CALM_SHARE);
  dsm_fast_tick(path, now);
}

/* If the root's upgrade crosses the child's and loses, it becomes a request for the last turn.  Otherwise, the
 * directory drops its round (serving.c). */
void dsm_early_will_write(struct dsm_plans *plans, uint64_t number, uint64_t page) {
  struct dsm_fast *path = plans->path;
  if (!plans->early.grant || plans->early.children != 1 || !plans->current) return;
  region_t *region = find_region(path, number);
  run_t *run = region ? dsm_find_run(plans, DSM_RUN_SHARED, region, page) : NULL;
  if (!run || !has_last_turn(plans, run) || stage_of(run) == NEVER_EARLY) return;
  if (region->closed || region->is_paused || !allows_bulk(region) || path->is_stuck || !has_room(path)) return;
  if (region->states[page] != SHARED || count_outcome(run)) return;
  dsm_ask_ahead(path, region, &(message_t){.page = page, .flags = WRITE, .value = path->next_round}, page + 1);
  dsm_drain(path);
}

/* The round that the open request for this page names; 0 without such a request. */
static uint64_t requested_round(const struct dsm_fast *path, const region_t *region, uint64_t page) {
  const message_t faulted = {.region = region->number, .page = page, .count = 1};
  for (const struct dsm_request *request = path->requests; request < path->requests + path->request_count; request++) {
    if (overlap(&request->asked, &faulted)) return request->asked.value;
  }
  return 0;
}

/* The run that has requested this page for the next step, or NULL. */
static run_t *find_early_run(const struct dsm_plan *plan, const region_t *region, uint64_t page) {
  for (run_t *run = plan->runs; run < plan->runs + plan->run_count; run++) {
    uint64_t index = page - run->early_page;
    if (run->region == region->number && index < MOST_PAGES && run->early_mask & BIT(index)) return run;
  }
  return NULL;
}

void dsm_early_faulted(struct dsm_plans *plans, uint64_t number, uint64_t page) {
  const region_t *region = find_region(plans->path, number);
  const struct dsm_plan *plan = plans->current;
  struct dsm_early *early = &plans->early;
  if (!early->grant || !plan || !region || page >= region->pages) return;
  run_t *shared = dsm_find_run(plans, DSM_RUN_SHARED, region, page);
  uint64_t round = requested_round(plans->path, region, page);
  run_t *asked = round ? find_early_run(plan, region, page) : NULL;
  bool follows_root = shared && !is_root(plans) && follows_read(shared) && round == plans->path->next_round;
  if (asked && !follows_root) {
    asked->has_failed = true;
  } else if (shared && (follows_root || has_last_turn(plans, shared))) {
    if (round != plans->path->next_round || early->stalled) return;
    early->stalled = shared;
    early->is_stalled = true;
    early->stalled_at = early->stalled_until = plans->path->now;
    early->upgrade_token = is_root(plans) && region->states[page] == UPGRADING ? plans->path->last_token + 1 : 0;
  } else if (shared && !(region->notes[page] & DSM_NOTE_PLANNED)) {
    shared->has_failed = true;
  }
}
