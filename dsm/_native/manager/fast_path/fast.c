/* The fast path for pages: events, and the inbox that connects its roles (docs/internals/fast-path.md).
 *
 * C carries out the ordinary transactions of the single-writer protocol, on the engine's page table and with the
 * engine's table of transitions.  It does no I/O: the driver performs its effects.  The driver is fast_io.c, or the
 * simulator.
 *
 * C has no code for anything unusual, such as a pin, an eviction, a timeout or a death.  Instead, the engine can adopt
 * all unfinished work between any two steps (ordering rule 49).  So a function that cannot handle its event changes
 * nothing and returns false, and a message that cannot be handled stays in the inbox.
 */
#include "manager/fast_path/roles.h"
#include "manager/paths.h"

#define FAULT_BATCH 32   /* read-ahead sees random reads in batches of this size */
#define MOST_DOUBLINGS 2 /* of that size, while read-ahead proposes nothing; dsm_log also asks for advice at 128 */
#define SHORT_STEP 4     /* a fault this close to either end of a recent window continues it */

/* ---- the hand-over ---- */

static region_t **place_of(struct dsm_fast *path, uint64_t number) {
  region_t **place = &path->regions[number % LENGTH(path->regions)];
  while (*place && (*place)->number != number) place = &(*place)->next;
  return place;
}

void dsm_fast_add(struct dsm_fast *path, region_t *region) { *place_of(path, region->number) = region; }

void dsm_fast_remove(struct dsm_fast *path, region_t *region) {
  *place_of(path, region->number) = region->next;
  path->relayed_count = 0;
}

void dsm_fast_reset(struct dsm_fast *path) {
  path->request_count = path->wait_count = path->transaction_count = path->revocation_count = 0;
  path->hold_count = path->inbox_count = 0;
  path->deadline = path->defer_until = path->stand_until = 0;
  path->is_stuck = false;
}

/* Return the region if C may work on these pages. */
static region_t *available(const struct dsm_fast *path, uint64_t number, uint64_t page, uint64_t count) {
  region_t *region = find_region(path, number);
  if (!region || region->closed || path->is_stuck || !has_room(path)) return NULL;
  if (!count || page >= region->pages || count > request_end(region, page) - page) return NULL;
  return allows_bulk(region) || (count == 1 && region->page_size < DSM_INLINE_BYTES) ? region : NULL;
}

/* ---- the inbox ---- */

static bool take_answer(struct dsm_fast *path, region_t *region, uint32_t sender, const message_t *answer) {
  if (answer->kind == INVALIDATED || answer->kind == CONFIRM) {
    return answer->node == sender && !answer->flags && dsm_continue_transaction(path, region, answer);
  }
  struct dsm_request *request = dsm_answered_request(path, region, sender, answer);
  if (request) dsm_take_answer(path, region, request, answer);
  return request != NULL;
}

static enum outcome handle(struct dsm_fast *path, message_t *message) {
  region_t *region = find_region(path, message->region);
  if (!has_room(path)) return REFUSED;
  if (message->kind == GET || message->kind == AHEAD) return dsm_serve_request(path, region, message);
  if (message->kind == FETCH || message->kind == INVALIDATE) return dsm_revoke_copy(path, region, message);
  return take_answer(path, region, path->node, message) ? DONE : REFUSED;
}

/* After any progress, start again with the oldest message, so that the requests for a page keep their order. */
void dsm_drain(struct dsm_fast *path) {
  path->deadline = 0;
  for (message_t *message = path->inbox; message < path->inbox + path->inbox_count && !path->is_stuck;) {
    enum outcome outcome = handle(path, message);
    if (outcome == DONE) REMOVE(path->inbox, path->inbox_count, message);
    path->is_stuck = outcome == REFUSED;
    message = outcome == WAITS ? message + 1 : path->inbox;
  }
  if (path->is_stuck) perform(path, DSM_DO_CALL_ENGINE, 0, NULL, NULL);
}

/* ---- hold times ---- */

static void set_time(struct dsm_fast *path, uint64_t now) {
  path->now = now;
  for (struct dsm_hold *hold = path->holds + path->hold_count; hold-- > path->holds;) {
    if (hold->until <= now) REMOVE(path->holds, path->hold_count, hold);
  }
}

void dsm_fast_mapped(struct dsm_fast *path, struct dsm_hold *hold, uint64_t time) {
  hold->is_mapped = true;
  hold->until = time + path->hold_ns;
}

void dsm_fast_tick(struct dsm_fast *path, uint64_t now) {
  set_time(path, now);
  dsm_drain(path);
}

void dsm_fast_called(struct dsm_fast *path, uint64_t worker, uint64_t now) {
  path->trails[worker].calls++;
  path->relayed_count = path->timestamp = 0;
  for (message_t *request = path->inbox; request < path->inbox + path->inbox_count; request++) {
    if (request->value == STANDING) request->value = 0;
  }
  for (struct dsm_hold *hold = path->holds; hold < path->holds + path->hold_count; hold++) {
    if (hold->worker == worker && hold->is_mapped) hold->until = 0;
  }
  dsm_fast_tick(path, now);
}

/* ---- this node's workers ---- */

static bool is_near_window(const struct dsm_fast *path, uint64_t key) {
  for (const struct dsm_window *window = path->windows; window < path->windows + LENGTH(path->windows); window++) {
    if (key - (window->key + window->count) < SHORT_STEP || window->key - 1 - key < SHORT_STEP) return true;
  }
  return false;
}

/* Count a random read.  Calls of Python are batched, because each evicts the fast path from the caches. */
static bool completes_batch(struct dsm_fast *path, const region_t *region) {
  uint32_t batch = FAULT_BATCH << (reads_ahead(region) ? path->doublings : 0);
  if (++path->unseen_faults < batch) return false;
  path->doublings += path->doublings < MOST_DOUBLINGS;
  return true;
}

bool dsm_fast_fault(struct dsm_fast *path, uint64_t number, uint64_t page, bool write, uint64_t waiter, uint64_t worker,
                    uint64_t ip, uint64_t now) {
  set_time(path, now);
  uint64_t key = number << REGION_SHIFT | page;
  region_t *region = available(path, number, page, 1);
  if (!region || region->is_paused) return false;
  /* Only the engine lets an instruction keep some pages while it waits for another (ordering rule 52). */
  if (dsm_is_cycling(path, worker, ip, key) || path->wait_count == LENGTH(path->waits)) return false;
  uint8_t state = region->states[page];
  uint32_t directory = directory_of(region, page);
  if (region->notes[page] & DSM_NOTE_BUSY || !is_usable(path, directory)) return false;
  if (region->homes && (write || state != INVALID || directory == path->node)) return false;

  bool is_requested = !permits(state, write) && !is_missing(state, write);
  bool is_foreseen = is_contested(region, page, write) || (is_requested && region->notes[page] & DSM_NOTE_PLANNED);
  struct dsm_trail *trail = &path->trails[worker];
  enum lead lead = is_foreseen || permits(state, write) ? NO_LEAD : dsm_follow_trail(trail, key, write);
  if (write && !is_requested) dsm_fast_note(region, page, 1, DSM_NOTE_MIGRATORY, lead == NO_LEAD);
  if (is_requested && !is_foreseen) lead = STRONG_LEAD; /* the worker has caught up with its read-ahead */
  if (!is_foreseen && !permits(state, write) && region->notes[page] & DSM_NOTE_REMEMBERED) lead = STRONG_LEAD;
  if (lead == WEAK_LEAD && is_near_window(path, key)) lead = STRONG_LEAD;
  if (lead == STRONG_LEAD && !reads_ahead(region)) return false;
  if (lead != NO_LEAD || region->homes) {
    uint32_t detail = trail->calls * 2u + is_requested;
    dsm_log(path, (struct dsm_fast_record){DSM_DID_FAULT, number, page, worker, write, detail});
    if (lead == STRONG_LEAD || (!write && completes_batch(path, region))) {
      perform(path, DSM_DO_ASK_ADVICE, 0, NULL, NULL);
    }
  }
  dsm_await_page(path, region, &(struct dsm_fault_wait){number, page, write, waiter, worker, now});
  dsm_drain(path);
  return true;
}

bool dsm_fast_touched(struct dsm_fast *path, uint64_t number, uint64_t page, uint64_t worker, uint64_t now) {
  region_t *region = available(path, number, page, 1);
  if (!region || !allows_bulk(region)) return false;
  message_t *upgrade = dsm_deferred_upgrade(path, region, page);
  if (upgrade) { /* early.c has marked the page */
    upgrade->value = 0;
    dsm_fast_tick(path, now);
    return true;
  }
  if (!reads_ahead(region)) return false;
  dsm_log(path, (struct dsm_fast_record){.kind = DSM_DID_TOUCH, .region = number, .page = page, .a = worker});
  perform(path, DSM_DO_ASK_ADVICE, 0, NULL, NULL);
  return true;
}

uint64_t dsm_fast_ahead(struct dsm_fast *path, uint64_t number, uint64_t page, uint64_t count, uint32_t flags,
                        uint64_t mark, uint64_t window, uint64_t now) {
  set_time(path, now);
  path->doublings = 0;
  memmove(path->windows + 1, path->windows, sizeof path->windows - sizeof *path->windows);
  path->windows[0] = (struct dsm_window){number << REGION_SHIFT | page, count};
  region_t *region;
  uint64_t end = page + count;
  while (page < end && (region = available(path, number, page, 1))) {
    if (!reads_ahead(region)) break;
    if (is_window_full(path, region)) return flags ? 0 : end - page; /* a late write could do harm */
    const message_t pages = {.page = page, .flags = flags};
    struct dsm_request *request = dsm_ask_ahead(path, region, &pages, MIN(end, region->pages));
    if (!request) break;
    request->mark = flags ? NO_MARK : mark;
    request->window = window;
    page = request->asked.page + request->asked.count;
    dsm_drain(path);
  }
  return path->is_stuck ? end - page : 0;
}

bool dsm_fast_lowered(struct dsm_fast *path, uint64_t token, uint64_t now) {
  set_time(path, now);
  for (uint32_t i = 0; i < path->revocation_count && has_room(path); i++) {
    if (path->revocations[i].token != token) continue;
    dsm_finish_revocation(path, &path->revocations[i]);
    dsm_drain(path);
    return true;
  }
  return false;
}

/* ---- other nodes ---- */

/* The checks of dsm/manager/peers/validation.py, because the engine does not repeat them for the messages that it
 * adopts. */
static bool is_valid_request(const struct dsm_fast *path, const region_t *region, uint32_t sender,
                             const message_t *request) {
  uint32_t directory = directory_of(region, request->page), flags = request->flags & ~(uint32_t)PLANNED;
  if (!is_peer(path, request->node)) return false;
  if (region->homes)
    return request->kind == GET && request->flags <= WRITE && !request->value && directory == path->node;
  if (request->kind == FETCH) return directory == sender && (flags <= WRITE || flags == SPECULATIVE);
  if (request->kind == INVALIDATE) return directory == sender && !flags;
  if (directory != path->node || request->node != sender) return false;
  return !flags || (request->kind == GET ? flags == WRITE || flags == (WRITE | HAVE) : flags == FRESH);
}

region_t *dsm_fast_accepts(struct dsm_fast *path, uint32_t sender, const message_t *message) {
  region_t *region = available(path, message->region, message->page, message->count);
  return region && is_peer(path, sender) && dsm_answered_request(path, region, sender, message) ? region : NULL;
}

bool dsm_fast_receive(struct dsm_fast *path, uint32_t sender, const message_t *message, uint64_t now) {
  set_time(path, now);
  region_t *region = available(path, message->region, message->page, message->count);
  if (!region || !is_peer(path, sender) || message->kind < GET || message->kind > DECLINE) return false;
  if (message->kind > INVALIDATE) {
    if (!take_answer(path, region, sender, message)) return false;
  } else {
    if (!is_valid_request(path, region, sender, message)) return false;
    path->inbox[path->inbox_count++] = *message;
  }
  dsm_drain(path);
  return true;
}
