/* The points at which the protocol and its driver call the predictor. */
#include "manager/predictor/parts.h"

#define FAULTS_BETWEEN_USES (DSM_USES / 4) /* each fault reports a use, and the workers' rings must not overflow */

static predictor_t *predictor_of(const struct dsm_fast *path) { return (predictor_t *)path->hooks; }

/* ---- read-ahead ---- */

static void queue_guesses(predictor_t *predictor, const region_t *region, const struct dsm_fault *fault) {
  bool was_here = region->counters[DSM_COUNT_VERSIONS][fault->page];
  uint64_t offset = fault->page * region->page_size + fault->address % region->page_size;
  const struct dsm_miss miss = {offset, fault->write, was_here, fault->write && !was_here, 0, {0}};
  struct dsm_guess guesses[DSM_MOST_GUESSES];
  uint32_t count = dsm_read_ahead(region->read_ahead, &miss, guesses);
  for (uint32_t i = 0; i < count && predictor->queued_count < LENGTH(predictor->queued); i++) {
    uint32_t flags = guesses[i].kind == DSM_GUESS_UNTOUCHED ? FRESH : fault->write ? WRITE : 0;
    uint32_t purpose = guesses[i].kind == DSM_GUESS_CHUNK ? FOR_CHUNK : FOR_READ_AHEAD;
    predictor->queued[predictor->queued_count++] =
        (struct dsm_queued_guess){region->number, flags, purpose, guesses[i].page, guesses[i].end};
  }
}

static void request_guesses(predictor_t *predictor) {
  while (predictor->queued_count) {
    struct dsm_queued_guess *guess = predictor->queued;
    region_t *region = open_region(predictor->path, guess->region);
    if (region && !may_ask(predictor->path, region)) return;
    message_t asked = {0};
    if (region) asked = ask_for(predictor, region, guess->page, guess->end, guess->flags, guess->purpose);
    guess->page = asked.page + asked.count;
    if (!asked.count) REMOVE(predictor->queued, predictor->queued_count, guess);
  }
}

/* ---- called by the protocol ---- */

static void on_miss(struct dsm_fast *path, region_t *region, const struct dsm_fault *fault) {
  predictor_t *predictor = predictor_of(path);
  if (++predictor->faults % FAULTS_BETWEEN_USES == 0) perform(path, DSM_DO_TAKE_USES, 0, NULL, NULL);
  log_miss(predictor, (struct dsm_logged_miss){region->number, fault->page, fault->write, fault->worker});
  bool is_expected = dsm_plans_missed(predictor, region, fault->page, fault->write);
  if (!is_expected) queue_guesses(predictor, region, fault);
}

/* If another node will probably take the pages next, workers drop their access when they next release memory.  The
 * revocation then has to wake no thread (self_invalidation.c). */
static uint32_t self_invalidation(const region_t *region, const message_t *pages, uint64_t purpose) {
  bool was_taken = notes_of(region)[pages->page] & DSM_NOTE_TAKEN;
  if (purpose != FOR_PLAN && (purpose != FOR_FAULT || !was_taken)) return 0;
  return pages->flags & WRITE && !was_taken ? DSM_SELF_DOWNGRADE : DSM_SELF_INVALIDATE;
}

static uint32_t on_arrival(struct dsm_fast *path, region_t *region, const message_t *pages, uint64_t purpose) {
  predictor_t *predictor = predictor_of(path);
  set_note(region, pages, DSM_NOTE_PLANNED, purpose == FOR_PLAN);
  if (purpose == FOR_READ_AHEAD) dsm_plans_watch(predictor, region, pages);
  if (purpose == FOR_CHUNK) dsm_plans_watch_chunk(predictor, region, pages);
  if (purpose == FOR_PLAN) {
    predictor->pages_planned += pages->count;
    dsm_relay_extend(predictor, pages);
  }
  /* The page table that users see must show the faults that were avoided, or false sharing would be hidden. */
  uint32_t avoided = pages->flags & WRITE ? DSM_COUNT_WRITES : DSM_COUNT_READS;
  if (purpose >= FOR_PLAN) dsm_count(path, region, avoided, pages->page, pages->count);
  return self_invalidation(region, pages, purpose);
}

static void on_revocation(struct dsm_fast *path, region_t *region, const message_t *request) {
  set_note(region, request, DSM_NOTE_TAKEN, takes_all(request));
  perform(path, DSM_DO_NOTE_UNUSED, 0, region, request);
}

static uint64_t deferred_until(struct dsm_fast *path, const region_t *region, const message_t *request) {
  return dsm_relay_kept_until(predictor_of(path), region, request);
}

void dsm_predictor_attach(predictor_t *predictor, struct dsm_fast *path) {
  predictor->hooks = (struct dsm_fast_hooks){on_miss, on_arrival, on_revocation, deferred_until};
  predictor->path = path;
  path->hooks = &predictor->hooks;
}

/* ---- called by the driver ---- */

/* Other nodes may now need the pages that the worker was going to use. */
void dsm_predictor_called(predictor_t *predictor, uint64_t worker) {
  predictor->queued_count = 0;
  predictor->relay.span_count = 0;
  predictor->miss_count = predictor->announced[worker] = 0;
}

uint64_t dsm_predictor_advance(predictor_t *predictor, uint64_t now) {
  dsm_plans_advance(predictor, now);
  request_guesses(predictor);
  return dsm_announcements_advance(predictor, now);
}
