/* The fast path for pages: events, and the inbox that connects its roles (docs/internals/fast-path.md).
 *
 * C carries out the ordinary transactions of `sequential` regions, on the engine's page table and with the
 * engine's table of transitions.  It does no I/O: the driver performs its effects.  The driver is fast_io.c, or the
 * simulator.
 *
 * C has no code for anything unusual, such as a pin, an eviction, a timeout or a death.  Instead, the engine can adopt
 * all unfinished work between any two events (ordering rule 40).  So a function that cannot handle its event changes
 * nothing and returns false, and a message that cannot be handled stays in the inbox.
 *
 * This file and the roles make no guesses.  The predictor does, through struct dsm_fast_hooks and dsm_ask_ahead.
 */
#include "manager/fast_path/roles.h"

#define MOST_CYCLES 8 /* ordinary programs also return to a page now and then */

/* ---- the hand-over ---- */

static region_t **place_of(struct dsm_fast *path, uint64_t number) {
  region_t **place = &path->regions[number % LENGTH(path->regions)];
  while (*place && (*place)->number != number) place = &(*place)->next;
  return place;
}

void dsm_fast_add(struct dsm_fast *path, region_t *region) { *place_of(path, region->number) = region; }

void dsm_fast_remove(struct dsm_fast *path, region_t *region) { *place_of(path, region->number) = region->next; }

void dsm_fast_reset(struct dsm_fast *path) {
  path->request_count = path->wait_count = path->transaction_count = path->revocation_count = 0;
  path->hold_count = path->inbox_count = 0;
  path->deadline = 0;
  path->is_stuck = false;
}

/* Return the region if C may work on these pages. */
static region_t *available(const struct dsm_fast *path, uint64_t number, uint64_t page, uint64_t count) {
  region_t *region = find_region(path, number);
  if (!region || region->closed || path->is_stuck || !has_room(path)) return NULL;
  return count && page < region->pages && count <= request_end(region, page) - page ? region : NULL;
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
  path->calls[worker]++;
  for (struct dsm_hold *hold = path->holds; hold < path->holds + path->hold_count; hold++) {
    if (hold->worker == worker && hold->is_mapped) hold->until = 0;
  }
  dsm_fast_tick(path, now);
}

/* ---- this node's workers ---- */

/* Record a fault.  True if its instruction keeps faulting on several pages in turn. */
static bool is_cycling(struct dsm_fast *path, const struct dsm_fault *fault) {
  struct dsm_instruction *all = path->instructions, *last = all + LENGTH(path->instructions) - 1, *found = all;
  while (found < last && (found->worker != fault->worker || found->ip != fault->ip)) found++;
  struct dsm_instruction it = *found;
  if (it.worker != fault->worker || it.ip != fault->ip || it.calls != path->calls[fault->worker]) {
    it = (struct dsm_instruction){.worker = fault->worker, .ip = fault->ip, .calls = path->calls[fault->worker]};
  }
  uint64_t key = fault->region << REGION_SHIFT | fault->page;
  size_t age = 0;
  while (age < LENGTH(it.pages) - 1 && it.pages[age] != key) age++;
  if (age) it.cycles = it.pages[age] == key ? it.cycles + 1 : 0;
  memmove(it.pages + 1, it.pages, age * sizeof key);
  it.pages[0] = key;
  memmove(all + 1, all, (size_t)(found - all) * sizeof it);
  all[0] = it;
  return age && it.cycles > MOST_CYCLES;
}

bool dsm_fast_fault(struct dsm_fast *path, const struct dsm_fault *fault) {
  set_time(path, fault->since);
  region_t *region = available(path, fault->region, fault->page, 1);
  if (!region || region->is_paused) return false;
  /* Only the engine lets an instruction keep some pages while it waits for another (ordering rule 43). */
  if (is_cycling(path, fault) || path->wait_count == LENGTH(path->waits)) return false;
  if (region->reserved[fault->page] & DSM_RESERVED_BUSY || !is_usable(path, directory_of(region, fault->page)))
    return false;
  dsm_await_page(path, region, fault);
  dsm_drain(path);
  return true;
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
  uint32_t directory = directory_of(region, request->page), flags = request->flags;
  if (!is_peer(path, request->node) || request->value) return false;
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
