/* The requester of the fast path, like dsm/protocol/coherence/sequential/requester.py: from a fault to a request, and
 * from the answer to the waiting thread.
 */
#include "manager/fast_path/roles.h"

/* ---- the bytes of pages ---- */

void dsm_set_bits(uint8_t *bytes, uint64_t count, uint8_t bit, bool on) {
  for (uint64_t i = 0; i < count; i++) bytes[i] = (uint8_t)(on ? bytes[i] | bit : bytes[i] & ~bit);
}

/* PageCounts.run.  If the list of overflows is full, a counter stops at 255. */
void dsm_count(struct dsm_fast *path, region_t *region, uint32_t counter, uint64_t page, uint64_t count) {
  uint8_t *counts = region->counters[counter];
  for (uint64_t end = page + count, first; page < end;) {
    for (first = page; page < end && counts[page] == UINT8_MAX;) page++;
    if (page == first) {
      counts[page++]++;
    } else if (path->overflow_count < LENGTH(path->overflows)) {
      path->overflows[path->overflow_count++] = (struct dsm_overflow){region->number, counter, first, page - first};
      memset(counts + first, 0, page - first);
      if (path->overflow_count == LENGTH(path->overflows) / 2) perform(path, DSM_DO_ASK_ADVICE, 0, NULL, NULL);
    }
  }
}

/* ---- requests ---- */

/* Request pages that have the same state and directory node. */
static message_t ask(struct dsm_fast *path, region_t *region, uint32_t kind, uint64_t page, uint64_t count,
                     uint32_t flags, uint64_t purpose) {
  if (region->states[page] == SHARED) flags |= HAVE;
  const message_t asked = {kind, region->number, page, (uint32_t)count, ++path->last_request, path->node, flags, 0};
  transition(path, region, kind == AHEAD ? DSM_ASK_AHEAD : flags & WRITE ? DSM_ASK_WRITE : DSM_ASK_READ, &asked);
  path->requests[path->request_count++] = (struct dsm_request){asked, purpose};
  tell(path, region, directory_of(region, page), kind, flags, &asked);
  return asked;
}

message_t dsm_ask_ahead(struct dsm_fast *path, region_t *region, uint64_t page, uint64_t end, uint32_t flags,
                        uint64_t purpose) {
  const uint8_t *states = region->states, *reserved = region->reserved;
  for (; page < end; page++) {
    if (!is_missing(states[page], flags & WRITE) || reserved[page] & DSM_RESERVED_BUSY) continue;
    if (!is_usable(path, directory_of(region, page))) continue;
    uint64_t stop = page + 1, limit = dsm_min(end, request_end(region, page));
    while (stop < limit && states[stop] == states[page] && !(reserved[stop] & DSM_RESERVED_BUSY)) stop++;
    const message_t run = {.page = page, .count = (uint32_t)(stop - page)};
    if (region->is_gated && !perform(path, DSM_DO_ADMIT, 0, region, &run)) break;
    /* Only a transaction can take pages from their owner. */
    return ask(path, region, flags & WRITE ? GET : AHEAD, page, stop - page, flags, purpose);
  }
  return (message_t){0};
}

/* ---- waiting threads ---- */

void dsm_await_page(struct dsm_fast *path, region_t *region, const struct dsm_fault *wait) {
  uint8_t state = region->states[wait->page];
  dsm_count(path, region, wait->write ? DSM_COUNT_WRITES : DSM_COUNT_READS, wait->page, 1);
  if (permits(state, wait->write)) {
    perform(path, DSM_DO_WAKE, wait->waiter, region, NULL);
    return;
  }
  path->waits[path->wait_count++] = *wait;
  if (!is_missing(state, wait->write)) return; /* it is in flight */
  path->hooks->missed(path, region, wait);
  ask(path, region, GET, wait->page, 1, wait->write ? WRITE : 0, 0);
}

static bool has_writer(const struct dsm_fast *path, const struct dsm_fault *wait) {
  for (const struct dsm_fault *other = path->waits; other < path->waits + path->wait_count; other++) {
    if (other->write && other->region == wait->region && other->page == wait->page) return true;
  }
  return false;
}

void dsm_serve_waiters(struct dsm_fast *path, region_t *region, const message_t *pages) {
  for (struct dsm_fault *wait = path->waits; wait < path->waits + path->wait_count;) {
    uint64_t page = wait->page;
    if (wait->region != region->number || page < pages->page || page >= pages->page + pages->count) {
      wait++;
    } else if (permits(region->states[page], wait->write)) {
      path->holds[path->hold_count++] = (struct dsm_hold){
          wait->region, page, wait->waiter, wait->worker, path->now + path->unmapped_ns, false, false};
      perform(path, DSM_DO_WAKE, wait->waiter, region, NULL);
      path->faults++;
      REMOVE(path->waits, path->wait_count, wait);
    } else {
      if (is_missing(region->states[page], wait->write)) {
        ask(path, region, GET, page, 1, has_writer(path, wait) ? WRITE : 0, 0);
      }
      wait++;
    }
  }
}

/* ---- answers ---- */

static bool is_expected(const region_t *region, const message_t *asked, uint32_t sender, const message_t *answer) {
  if (answer->value) return false;
  bool from_directory = sender == directory_of(region, answer->page);
  uint32_t flags = answer->flags, speculative = asked->kind == AHEAD ? SPECULATIVE : 0;
  if (answer->kind == DECLINE) return from_directory && speculative && !flags;
  if (answer->kind == DATA) {
    return flags == (speculative ? SPECULATIVE : (asked->flags & WRITE) | (from_directory ? 0 : MUST_CONFIRM));
  }
  if (flags == (WRITE | FRESH | speculative)) return from_directory && !region->has_fill;
  return from_directory && flags == WRITE && asked->flags & HAVE;
}

struct dsm_request *dsm_answered_request(struct dsm_fast *path, const region_t *region, uint32_t sender,
                                         const message_t *answer) {
  for (struct dsm_request *request = path->requests; request < path->requests + path->request_count; request++) {
    const message_t *asked = &request->asked;
    if (asked->request != answer->request || !overlap(asked, answer)) continue;
    bool is_inside = asked->page <= answer->page && answer->page + answer->count <= asked->page + asked->count;
    return is_inside && answer->node == path->node && is_expected(region, asked, sender, answer) ? request : NULL;
  }
  return NULL;
}

static void close_pages(struct dsm_fast *path, struct dsm_request *request, const message_t *answer) {
  struct dsm_request rest = *request;
  rest.asked.page = answer->page + answer->count;
  rest.asked.count = (uint32_t)(request->asked.page + request->asked.count - rest.asked.page);
  request->asked.count = (uint32_t)(answer->page - request->asked.page);
  if (!request->asked.count) REMOVE(path->requests, path->request_count, request);
  if (rest.asked.count) path->requests[path->request_count++] = rest;
}

void dsm_take_answer(struct dsm_fast *path, region_t *region, struct dsm_request *request, const message_t *answer) {
  uint64_t purpose = request->purpose;
  const message_t pages = *answer;
  close_pages(path, request, &pages);
  if (pages.kind == DECLINE) {
    transition(path, region, DSM_DECLINED, &pages);
  } else {
    transition(path, region, pages.flags & WRITE ? DSM_INSTALL_EXCLUSIVE : DSM_INSTALL_SHARED, &pages);
    dsm_count(path, region, DSM_COUNT_VERSIONS, pages.page, pages.count);
    perform(path, DSM_DO_RAISE, path->hooks->arrived(path, region, &pages, purpose), region, &pages);
  }
  dsm_serve_waiters(path, region, &pages);
  if (pages.flags & MUST_CONFIRM) tell(path, region, directory_of(region, pages.page), CONFIRM, 0, &pages);
}
