/* The holder: sends this node's pages (FETCH) or drops them (INVALIDATE) when their directory requests it.
 *
 * Such a *revocation* first waits in the inbox for pins and hold times.  Then the workers lose access.  Once all of
 * them have acknowledged that, the node sends or discards the frames (ordering rule 7).  With replicas, Python reports
 * the acknowledgement only when the contents are safe (ordering rule 27).
 */
#include "manager/sequential/roles.h"

/* ---- answers ---- */

static void answer(protocol_t *protocol, region_t *region, const message_t *asked) {
  if (region->is_recovering) return;
  uint32_t directory = dsm_directory_of(region->placement, asked->page);
  if (asked->kind == INVALIDATE) {
    message_t done = derived(asked, INVALIDATED, 0);
    done.node = protocol->node;
    region->invalidations += asked->count;
    tell(protocol, region, directory, done);
    return;
  }
  bool has_transaction = !(asked->flags & SPECULATIVE);
  message_t data = derived(asked, DATA, asked->flags);
  if (has_transaction && directory != protocol->node) data.flags |= MUST_CONFIRM;
  if (has_replicas(region)) data.value = protocol->clock;
  tell(protocol, region, asked->node, data);
  /* The directory's next message takes the same link as these pages (ordering rule 5). */
  if (has_transaction && directory == protocol->node) dsm_take_confirm(protocol, region, asked);
}

/* A `bounded` copy waits for nothing, and the workers keep their access. */
static void send_copy(protocol_t *protocol, region_t *region, const message_t *asked) {
  message_t data = *asked;
  data.kind = DATA;
  if (asked->node == protocol->node ||
      dsm_present_end(protocol, region, asked->page, end_of(asked), true) < end_of(asked)) {
    fail(protocol, asked, "node {node} requested copies of pages {page}+{count}, which this node cannot send");
  } else {
    perform(protocol, DSM_DO_SEND_COPY, asked->node, region, &data);
  }
}

/* ---- revocations ---- */

static void end_revocation(protocol_t *protocol, region_t *region, const message_t *asked) {
  if (!dsm_transition(protocol, region, takes_all(asked) ? DSM_INVALIDATED : DSM_DOWNGRADED, asked->page, asked->count))
    return;
  answer(protocol, region, asked);
  if (takes_all(asked)) perform(protocol, DSM_DO_DISCARD, 0, region, asked);
  dsm_pages_changed(protocol, region, asked);
}

struct dsm_revocation *dsm_revocation_of(protocol_t *protocol, uint64_t token) {
  EACH(it, protocol->revocations) {
    if (it->token == token) return it;
  }
  return NULL;
}

void dsm_finish_revocation(protocol_t *protocol, struct dsm_revocation *revocation) {
  const message_t asked = revocation->asked;
  region_t *region = find_region(protocol, asked.region);
  REMOVE(protocol->revocations.at, protocol->revocations.count, revocation);
  dsm_set_bits(region->marks + asked.page, asked.count, DSM_IS_REVOKING, false);
  end_revocation(protocol, region, &asked);
}

static void lower(protocol_t *protocol, region_t *region, const message_t *asked) {
  protocol->hooks->revoking(protocol, region, asked);
  uint64_t token = ++protocol->last_token;
  if (perform(protocol, DSM_DO_LOWER, takes_all(asked) ? DSM_NONE : DSM_READ, region, asked)) {
    end_revocation(protocol, region, asked);
    return;
  }
  *APPEND(protocol->revocations) = (struct dsm_revocation){*asked, token};
  dsm_set_bits(region->marks + asked->page, asked->count, DSM_IS_REVOKING, true);
  /* An unfinished pin must fetch these pages again (ordering rule 41). */
  if (region->is_watched) ask_python(protocol, derived(asked, DSM_PAGES_CHANGED, 0));
}

static void begin_revocation(protocol_t *protocol, region_t *region, const message_t *asked) {
  uint32_t in_flight = 0;
  for (uint64_t page = asked->page; page < end_of(asked); page++) in_flight += region->states[page] == READING_AHEAD;
  if (!dsm_transition(protocol, region, takes_all(asked) ? DSM_INVALIDATE : DSM_DOWNGRADE, asked->page, asked->count))
    return;
  if (in_flight) dsm_void_read_ahead(protocol, asked);
  if (in_flight < asked->count) {
    lower(protocol, region, asked);
  } else {
    answer(protocol, region, asked);
    dsm_pages_changed(protocol, region, asked);
  }
}

static bool is_revocation(const message_t *message) { return message->kind == FETCH || message->kind == INVALIDATE; }

bool dsm_withdraw_revocations(protocol_t *protocol, const message_t *pages) {
  uint32_t before = protocol->inbox.count;
  REMOVE_IF(it, protocol->inbox, is_revocation(it) && !(it->flags & SPECULATIVE) && overlap(it, pages));
  return protocol->inbox.count < before;
}

/* ---- reasons to wait ---- */

/* Revocations of a page start in order of arrival, and one at a time (ordering rule 64). */
static bool follows_revocation(const protocol_t *protocol, const region_t *region, const message_t *request,
                               uint32_t position) {
  for (uint64_t page = request->page; page < end_of(request); page++) {
    if (region->marks[page] & DSM_IS_REVOKING) return true;
  }
  for (const message_t *earlier = protocol->inbox.at; earlier < protocol->inbox.at + position; earlier++) {
    if (is_revocation(earlier) && overlap(earlier, request)) return true;
  }
  return false;
}

/* An unfinished pin must not block the revocation of the page that it is waiting for, because that page can arrive only
 * afterwards.  Nor may it block a read-ahead, which such a revocation may have to follow. */
static bool is_pinned(const region_t *region, const message_t *request) {
  for (const struct dsm_pin *pin = region->pins; pin != region->pins + region->pin_count; pin++) {
    if (pin->is_unfinished && (request->flags & SPECULATIVE || contains(request, region->number, pin->end))) continue;
    bool is_inside = dsm_max(pin->page, request->page) < dsm_min(pin->end, end_of(request));
    if (is_inside && (pin->write || takes_all(request))) return true;
  }
  return false;
}

/* With replicas, a writer may be waiting for the end of a backup batch.  Its page must not leave before it has run. */
static bool has_waiting_writer(const protocol_t *protocol, const region_t *region, const message_t *request) {
  EACH(it, protocol->faults) {
    if (contains(request, it->region, it->page) && region->states[it->page] == EXCLUSIVE) return true;
  }
  return false;
}

/* True if the predictor wants the pages to stay for now.  Sets the deadline for the next attempt (ordering rule 66). */
static bool is_deferred(protocol_t *protocol, const region_t *region, const message_t *request) {
  uint64_t until = protocol->hooks->deferred_until(protocol, region, request);
  if (until > protocol->now) wake_at(protocol, until);
  return until > protocol->now;
}

/* ---- requests ---- */

static bool is_read_only(uint8_t state) { return state == SHARED || state == UPGRADING; }

/* The end of the first pages that are all read-only, or all not. */
static uint64_t alike_end(const region_t *region, const message_t *request) {
  uint64_t page = request->page + 1;
  while (page < end_of(request) && is_read_only(region->states[page]) == is_read_only(region->states[request->page]))
    page++;
  return page;
}

/* A read-ahead has no transaction, so the grant for an UPGRADING page could arrive while the workers are losing access
 * to its neighbours.  Such pages are answered separately.  A pin also delays only its own pages. */
static void shorten_read_ahead(const region_t *region, message_t *request) {
  uint64_t end = alike_end(region, request);
  for (const struct dsm_pin *pin = region->pins; pin != region->pins + region->pin_count; pin++) {
    uint64_t edge = pin->page > request->page ? pin->page : pin->end;
    if (!pin->is_unfinished && edge > request->page) end = dsm_min(end, edge);
  }
  *request = part_of(request, request->page, end);
}

bool dsm_revoke_pages(protocol_t *protocol, region_t *region, message_t *request, uint32_t position) {
  if (is_bounded(region) && !takes_all(request)) {
    send_copy(protocol, region, request);
    return true;
  }
  if (request->flags & SPECULATIVE) shorten_read_ahead(region, request);
  /* A FETCH for read-only pages must not wait for a pin: a page may be UPGRADING, and its grant follows the FETCH. */
  bool needs_lowering = takes_all(request) || !is_read_only(region->states[request->page]) ||
                        alike_end(region, request) < end_of(request);
  if (needs_lowering && (is_pinned(region, request) || has_waiting_writer(protocol, region, request) ||
                         is_deferred(protocol, region, request) || dsm_is_held(protocol, request)))
    return false;
  if (follows_revocation(protocol, region, request, position)) return false;
  (needs_lowering ? begin_revocation : answer)(protocol, region, request);
  return true;
}
