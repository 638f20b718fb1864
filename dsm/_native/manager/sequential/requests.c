/* The requests that this node has sent, and the states of their pages.
 *
 * A page is in at most one request at a time.  An answer counts only for the pages that are still open in its request.
 * So closing pages is enough to ignore late data: for a read-ahead that an invalidation has overtaken (ordering rule
 * 1), or for a request to a dead node.
 *
 * A request for `bounded` copies has no transaction, and is lost if the owner dies.  It is repeated at growing
 * intervals, under the same number.  Each repetition carries the time at which it was sent, and the answer echoes it.
 */
#include "manager/sequential/roles.h"

/* ---- the bytes of pages ---- */

void dsm_set_bits(uint8_t *bytes, uint64_t count, uint8_t bit, bool on) {
  for (uint64_t i = 0; i < count; i++) bytes[i] = (uint8_t)(on ? bytes[i] | bit : bytes[i] & ~bit);
}

/* If the list of overflows is full, a counter stops at 255. */
void dsm_count(protocol_t *protocol, region_t *region, uint32_t counter, uint64_t page, uint64_t count) {
  uint8_t *counts = region->counters[counter];
  for (uint64_t end = page + count, first; page < end;) {
    for (first = page; page < end && counts[page] == UINT8_MAX;) page++;
    if (page == first) {
      counts[page++]++;
    } else if (protocol->overflow_count < LENGTH(protocol->overflows)) {
      protocol->overflows[protocol->overflow_count++] =
          (struct dsm_overflow){region->number, counter, first, page - first};
      memset(counts + first, 0, page - first);
      if (protocol->overflow_count == LENGTH(protocol->overflows) / 2)
        perform(protocol, DSM_DO_ASK_ADVICE, 0, NULL, NULL);
    }
  }
}

bool dsm_permits(uint8_t state, bool write) {
  return state == EXCLUSIVE || (!write && (state == SHARED || state == UPGRADING || state == DOWNGRADING));
}

bool dsm_transition(protocol_t *protocol, region_t *region, uint32_t event, uint64_t page, uint64_t count) {
  const uint8_t *next = protocol->transitions[event];
  uint8_t *states = region->states + page;
  uint16_t taken = 0;
  for (uint64_t i = 0; i < count; i++) {
    taken |= (uint16_t)(1 << states[i]);
    if (next[states[i]] != ILLEGAL) continue;
    fail(protocol, &(message_t){.region = region->number, .page = page + i, .flags = event},
         "page {page} is {state}: no transition for {event!r}");
    return false;
  }
  for (uint64_t i = 0; i < count; i++) states[i] = next[states[i]];
  protocol->taken[event] |= taken;
  return true;
}

uint64_t dsm_present_end(protocol_t *protocol, region_t *region, uint64_t page, uint64_t end, bool write) {
  while (page < end && dsm_permits(state_of(protocol, region, page), write)) page++;
  return page;
}

/* ---- sending ---- */

static bool is_read_of_copies(const region_t *region, const message_t *asked) {
  return is_bounded(region) && !(asked->flags & WRITE);
}

static void send_request(protocol_t *protocol, region_t *region, message_t asked, uint64_t purpose) {
  /* A `bounded` copy may be stale, so a writer always needs the contents. */
  if (region->states[asked.page] == SHARED && !is_bounded(region)) asked.flags |= HAVE;
  uint32_t event = asked.kind == AHEAD ? DSM_ASK_AHEAD : asked.flags & WRITE ? DSM_ASK_WRITE : DSM_ASK_READ;
  dsm_transition(protocol, region, event, asked.page, asked.count);
  asked.request = ++protocol->last_request;
  *APPEND(protocol->requests) =
      (struct dsm_request){asked, purpose, asked.page, end_of(&asked), protocol->now, protocol->now};
  if (is_read_of_copies(region, &asked))
    protocol->retry_at = dsm_earlier(protocol->retry_at, protocol->now + protocol->retry_ns);
  tell(protocol, region, dsm_directory_of(region->placement, asked.page), asked);
}

message_t dsm_ask_run(protocol_t *protocol, region_t *region, uint64_t page, uint64_t end, uint32_t flags,
                      uint64_t purpose) {
  bool is_guess = purpose > FOR_CALL;
  /* Only a transaction can take pages from their owner. */
  const message_t request = {.kind = is_guess && !(flags & WRITE) ? AHEAD : GET,
                             .region = region->number,
                             .node = protocol->node,
                             .flags = flags};
  for (; page < end && !region->is_recovering; page++) {
    uint8_t state = state_of(protocol, region, page);
    if (!is_missing(state, flags & WRITE)) continue;
    uint64_t stop = page + 1, limit = dsm_min(end, dsm_request_end(region->placement, page));
    while (stop < limit && state_of(protocol, region, stop) == state) stop++;
    message_t run = part_of(&request, page, stop);
    uint32_t directory = dsm_directory_of(region->placement, page);
    if (!has_node(&protocol->dead, directory)) {
      if (is_guess && region->is_gated && !perform(protocol, DSM_DO_ADMIT, 0, region, &run)) break;
      send_request(protocol, region, run, purpose);
      return run;
    }
    run.node = directory;
    if (!is_guess) ask_python(protocol, derived(&run, DSM_DIRECTORY_DEAD, 0));
    page = stop - 1;
  }
  return (message_t){0};
}

void dsm_ask_pages(protocol_t *protocol, region_t *region, uint64_t page, uint64_t end, uint32_t flags,
                   uint64_t purpose) {
  for (message_t run; (run = dsm_ask_run(protocol, region, page, end, flags, purpose)).count;) page = end_of(&run);
}

/* ---- closing ---- */

struct dsm_request *dsm_open_run(protocol_t *protocol, message_t *pages) {
  struct dsm_request *first = NULL;
  for (uint32_t i = 0; pages->count && i < protocol->requests.count; i++) {
    struct dsm_request *it = &protocol->requests.at[i];
    if (it->asked.request != pages->request || !overlap(&it->asked, pages)) continue;
    if (!first || it->asked.page < first->asked.page) first = it;
    if (it->asked.page <= pages->page) break;
  }
  if (first)
    *pages = part_of(pages, dsm_max(pages->page, first->asked.page), dsm_min(end_of(pages), end_of(&first->asked)));
  return first;
}

/* Under `bounded`, a worker may still be reading an expired copy, and the kernel could tear its words. */
bool dsm_accepts_payload(protocol_t *protocol, const region_t *region, const message_t *data) {
  message_t run = *data;
  return !is_bounded(region) && dsm_open_run(protocol, &run) && run.count == data->count;
}

void dsm_close_run(protocol_t *protocol, struct dsm_request *request, const message_t *pages) {
  struct dsm_request rest = *request;
  rest.asked = part_of(&request->asked, end_of(pages), end_of(&request->asked));
  if (pages->page > request->asked.page) {
    request->asked.count = (uint32_t)(pages->page - request->asked.page);
    if (rest.asked.count) *APPEND(protocol->requests) = rest;
  } else if (rest.asked.count) {
    *request = rest;
  } else {
    REMOVE(protocol->requests.at, protocol->requests.count, request);
  }
}

void dsm_abandon_request(protocol_t *protocol, region_t *region, const message_t *pages) {
  struct dsm_request *request;
  for (message_t run = *pages; (request = dsm_open_run(protocol, &run)); run = *pages) {
    dsm_close_run(protocol, request, &run);
    dsm_transition(protocol, region, DSM_ABANDON, run.page, run.count);
  }
}

void dsm_void_read_ahead(protocol_t *protocol, const message_t *pages) {
  for (uint32_t i = protocol->requests.count; i--;) {
    struct dsm_request *request = &protocol->requests.at[i];
    const message_t *asked = &request->asked;
    if (asked->kind != AHEAD || !overlap(asked, pages)) continue;
    const message_t run = part_of(asked, dsm_max(asked->page, pages->page), dsm_min(end_of(asked), end_of(pages)));
    dsm_close_run(protocol, request, &run);
  }
  perform(protocol, DSM_DO_CALL_ENGINE, 0, NULL, NULL); /* their payload may be on its way into the frames */
}

/* ---- repeating ---- */

void dsm_repeat_read(protocol_t *protocol, region_t *region, struct dsm_request *request, const message_t *pages) {
  message_t again = part_of(&request->asked, pages->page, end_of(pages));
  request->last_sent = again.value = protocol->now;
  tell(protocol, region, dsm_directory_of(region->placement, again.page), again);
}

/* The intervals grow, because the answer may merely be slow. */
static uint64_t retry_time(const protocol_t *protocol, const struct dsm_request *request) {
  return request->last_sent + dsm_max(protocol->retry_ns, request->last_sent - request->first_sent);
}

void dsm_repeat_reads(protocol_t *protocol, const region_t *all_of) {
  protocol->retry_at = 0;
  EACH(request, protocol->requests) {
    region_t *region = find_region(protocol, request->asked.region);
    if (!is_read_of_copies(region, &request->asked)) continue;
    if (region == all_of || retry_time(protocol, request) <= protocol->now)
      dsm_repeat_read(protocol, region, request, &request->asked);
    protocol->retry_at = dsm_earlier(protocol->retry_at, retry_time(protocol, request));
  }
}
