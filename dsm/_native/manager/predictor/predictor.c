/* The points at which the protocol and its driver call the predictor. */
#include "manager/predictor/parts.h"

#define FAULTS_BETWEEN_USES (DSM_USES / 4) /* each fault reports a use, and the workers' rings must not overflow */

static predictor_t *predictor_of(const protocol_t *protocol) { return (predictor_t *)protocol->hooks; }

/* ---- read-ahead ---- */

static void queue_guesses(predictor_t *predictor, region_t *region, const struct dsm_fault *fault) {
  bool was_here = region->counters[DSM_COUNT_VERSIONS][fault->page];
  uint64_t offset = fault->page * region->page_size + fault->address % region->page_size;
  /* With replicas, a speculative grant is read-only, because backups must learn of every written page. */
  const struct dsm_miss miss = {offset, fault->write, was_here, fault->write && !was_here && !has_replicas(region),
                                0,      {0}};
  struct dsm_guess guesses[DSM_MOST_GUESSES];
  uint32_t count = dsm_read_ahead(region->read_ahead, &miss, guesses);
  for (uint32_t i = 0; i < count && predictor->queued_count < LENGTH(predictor->queued); i++) {
    if (region->states[fault->page] == EXCLUSIVE) { /* a scan through clean pages */
      const message_t pages = part_of(&(message_t){0}, guesses[i].page, guesses[i].end);
      perform(predictor->protocol, DSM_DO_ALLOW_WRITES, 0, region, &pages);
      continue;
    }
    uint32_t flags = guesses[i].kind == DSM_GUESS_UNTOUCHED ? FRESH : fault->write ? WRITE : 0;
    uint32_t purpose = guesses[i].kind == DSM_GUESS_CHUNK ? FOR_CHUNK : FOR_READ_AHEAD;
    predictor->queued[predictor->queued_count++] =
        (struct dsm_queued_guess){region->number, flags, purpose, guesses[i].page, guesses[i].end};
  }
}

void dsm_predictor_read_ahead(predictor_t *predictor) {
  while (predictor->queued_count) {
    struct dsm_queued_guess *guess = predictor->queued;
    region_t *region = servable_region(predictor->protocol, guess->region);
    if (region && !may_ask(predictor->protocol, region)) return;
    message_t asked = {0};
    if (region) asked = ask_for(predictor, region, guess->page, guess->end, guess->flags, guess->purpose);
    guess->page = asked.page + asked.count;
    if (!asked.count) REMOVE(predictor->queued, predictor->queued_count, guess);
  }
}

/* ---- called by the protocol ---- */

static void on_miss(protocol_t *protocol, region_t *region, const struct dsm_fault *fault) {
  predictor_t *predictor = predictor_of(protocol);
  if (++predictor->faults % FAULTS_BETWEEN_USES == 0) perform(protocol, DSM_DO_TAKE_USES, 0, NULL, NULL);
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

static uint32_t on_arrival(protocol_t *protocol, region_t *region, const message_t *pages, uint64_t purpose) {
  predictor_t *predictor = predictor_of(protocol);
  if (!has_plans(region)) return 0;
  set_note(region, pages, DSM_NOTE_PLANNED, purpose == FOR_PLAN);
  if (purpose == FOR_READ_AHEAD) dsm_plans_watch(predictor, region, pages);
  if (purpose == FOR_CHUNK) dsm_plans_watch_chunk(predictor, region, pages);
  if (purpose == FOR_PLAN) {
    predictor->pages_planned += pages->count;
    dsm_relay_extend(predictor, pages);
  }
  /* The page table that users see must show the faults that were avoided, or false sharing would be hidden. */
  uint32_t avoided = pages->flags & WRITE ? DSM_COUNT_WRITES : DSM_COUNT_READS;
  if (purpose >= FOR_PLAN) dsm_count(protocol, region, avoided, pages->page, pages->count);
  return self_invalidation(region, pages, purpose);
}

static void on_revocation(protocol_t *protocol, region_t *region, const message_t *request) {
  if (!has_plans(region)) return;
  set_note(region, request, DSM_NOTE_TAKEN, takes_all(request));
  perform(protocol, DSM_DO_NOTE_UNUSED, 0, region, request);
}

static uint64_t deferred_until(protocol_t *protocol, const region_t *region, const message_t *request) {
  return dsm_relay_kept_until(predictor_of(protocol), region, request);
}

void dsm_predictor_attach(predictor_t *predictor, protocol_t *protocol) {
  predictor->hooks = (struct dsm_sequential_hooks){on_miss, on_arrival, on_revocation, deferred_until};
  predictor->protocol = protocol;
  protocol->hooks = &predictor->hooks;
}

/* ---- called by the driver ---- */

/* Other nodes may now need the pages that the worker was going to use. */
void dsm_predictor_called(predictor_t *predictor, uint64_t worker) {
  predictor->queued_count = 0;
  predictor->relay.span_count = 0;
  predictor->miss_count = predictor->announced[worker] = 0;
}

uint64_t dsm_predictor_advance(predictor_t *predictor, uint64_t now) {
  predictor->protocol->now = now;
  dsm_plans_advance(predictor, now);
  dsm_predictor_read_ahead(predictor);
  return dsm_announcements_advance(predictor, now);
}
