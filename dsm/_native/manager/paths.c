/* Offers work to the fast paths.  paths.h states the rules. */
#include "common/shared.h"
#include "common/signal_safe/os.h"
#include "manager/links.h"

/* ---- for hooks ---- */

bool dsm_is_call(const struct dsm_event *event) { return event->op == DSM_OP_GATHERED || event->op >= DSM_OP_CALL; }

bool dsm_path_reaches(const struct dsm_path *path, uint32_t node) {
  const struct dsm_links *links = path->paths->links;
  return node < links->limits.nodes && links->by_node[node];
}

static struct dsm_header completed(const struct dsm_links *links, struct dsm_header header) {
  header.magic = DSM_WIRE_MAGIC;
  header.version = (uint8_t)links->limits.version;
  header.epoch = links->epoch;
  return header;
}

void dsm_path_send(struct dsm_path *path, uint32_t node, const struct dsm_header *header, const void *payload) {
  struct dsm_links *links = path->paths->links;
  if (node >= links->limits.nodes) return;
  struct dsm_header whole = completed(links, *header);
  if (dsm_path_reaches(path, node)) {
    dsm_link_send(links->by_node[node], (const char *)&whole, payload, whole.length);
  } else {
    dsm_links_add_pending_message(links, (int)node, &whole, payload);
    dsm_path_alert(path);
  }
}

void dsm_path_send_by(struct dsm_path *path, uint32_t node, const struct dsm_header *header, const void *payload,
                      uint64_t deadline) {
  struct dsm_links *links = path->paths->links;
  bool was_urgent = !dsm_path_reaches(path, node) || links->by_node[node]->is_urgent;
  dsm_path_send(path, node, header, payload);
  if (was_urgent) return;
  links->by_node[node]->is_urgent = false;
  links->flush_at = dsm_earlier(links->flush_at, deadline);
}

void dsm_path_hurry(struct dsm_path *path) {
  if (path->paths->links->flush_at) path->paths->links->flush_at = 1;
}

void dsm_path_send_frames(struct dsm_path *path, uint32_t node, const struct dsm_header *header,
                          struct dsm_extent frames) {
  struct dsm_links *links = path->paths->links;
  struct dsm_header whole = completed(links, *header);
  if (dsm_path_reaches(path, node)) {
    dsm_link_refer(links->by_node[node], &whole, frames, whole.length);
  } else {
    dsm_path_send(path, node, header, frames.memory);
  }
}

struct dsm_event *dsm_path_parked(const struct dsm_path *path, const struct dsm_event *previous) {
  struct dsm_paths *paths = path->paths;
  ptrdiff_t index = previous ? previous + 1 - paths->parked : 0;
  return index < paths->parked_count ? &paths->parked[index] : NULL;
}

void dsm_path_drop_parked(struct dsm_path *path, struct dsm_event *event) {
  struct dsm_paths *paths = path->paths;
  memmove(event, event + 1, (size_t)(paths->parked + --paths->parked_count - event) * sizeof *event);
}

uint64_t dsm_path_wait_number(const struct dsm_path *path) { return path->paths->waits; }

bool dsm_path_is_in_wait(const struct dsm_path *path) { return path->paths->is_in_wait; }

bool dsm_path_is_alerted(const struct dsm_path *path) { return path->paths->to_python; }

void dsm_path_ask_pass(struct dsm_path *path) { path->paths->needs_pass = true; }

void dsm_path_ask_advice(struct dsm_path *path) { path->paths->wants_advice = true; }

void dsm_path_needs_take_back(struct dsm_path *path) { path->paths->has_records = true; }

void dsm_path_alert(struct dsm_path *path) { path->paths->to_python = true; }

/* ---- for the wait ---- */

/* Slots are not collected in the order in which they were posted, and a thread that does not wait for a reply may
 * already have posted its next call. */
static void sort_no_reply_first(struct dsm_event *events, uint32_t count) {
  for (uint32_t i = 0, sorted = 0; i < count; i++) {
    if (!(events[i].op & DSM_OP_NO_REPLY)) continue;
    struct dsm_event event = events[i];
    memmove(events + sorted + 1, events + sorted, (i - sorted) * sizeof event);
    events[sorted++] = event;
  }
}

static void report_call(struct dsm_paths *paths, const struct dsm_event *event) {
  for (uint32_t i = 0; dsm_is_call(event) && i < paths->count && !paths->to_python; i++) {
    if (paths->added[i]->call) paths->added[i]->call(paths->added[i], event);
  }
}

void dsm_path_report_call(struct dsm_path *path, const struct dsm_event *call) { report_call(path->paths, call); }

static bool absorb_event(struct dsm_paths *paths, const struct dsm_event *event) {
  for (uint32_t i = 0; i < paths->count; i++) {
    if (paths->added[i]->absorb && paths->added[i]->absorb(paths->added[i], event)) return true;
  }
  return false;
}

static bool offer_event(struct dsm_paths *paths, const struct dsm_event *event) {
  report_call(paths, event);
  for (uint32_t i = 0; i < paths->count && !paths->to_python; i++) {
    struct dsm_path *path = paths->added[i];
    if (path->event && path->event(path, event)) return true;
  }
  return false;
}

/* `ahead` events are parked before this one. */
static bool must_park(struct dsm_paths *paths, struct dsm_event *event, uint32_t ahead, bool is_new) {
  bool waits = false;
  for (uint32_t i = 0; i < paths->count && !paths->to_python; i++) {
    if (paths->added[i]->park) waits |= paths->added[i]->park(paths->added[i], event, is_new);
  }
  for (uint32_t i = 0; i < ahead && dsm_is_call(event); i++)
    waits |= dsm_is_call(&paths->parked[i]) && !(paths->parked[i].ip & DSM_IS_DELAYED);
  return waits;
}

static bool take_event(struct dsm_paths *paths, struct dsm_event *event) {
  if (paths->to_python || paths->parked_count == DSM_PARKED) return false;
  if (absorb_event(paths, event)) return true;
  if (!must_park(paths, event, paths->parked_count, true)) return offer_event(paths, event);
  if (!paths->parked_count) paths->parked_since = 0;
  paths->parked[paths->parked_count++] = *event;
  return true;
}

/* A call must not wait for long behind one whose release needs a stopped node.  Python orders calls by worker. */
#define PARKING_NS 50000000

/* Returns the time at which Python must get the remaining events, or 0. */
static uint64_t offer_parked(struct dsm_paths *paths) {
  uint32_t kept = 0;
  for (struct dsm_event *event = paths->parked; event < paths->parked + paths->parked_count; event++) {
    bool stays = paths->to_python || must_park(paths, event, kept, false);
    if (!stays && offer_event(paths, event)) {
      paths->needs_pass = true;
      paths->parked_since = 0;
      continue;
    }
    paths->to_python |= !stays;
    paths->parked[kept++] = *event;
  }
  paths->parked_count = kept;
  if (kept < 2) return 0;
  if (!paths->parked_since) paths->parked_since = dsm_now();
  paths->to_python |= dsm_now() >= paths->parked_since + PARKING_NS;
  return paths->parked_since + PARKING_NS;
}

uint32_t dsm_unpark(struct dsm_paths *paths, struct dsm_event *events, uint32_t count) {
  uint32_t parked = paths->parked_count;
  if (!parked) return count;
  memmove(events + parked, events, count * sizeof *events);
  memcpy(events, paths->parked, parked * sizeof *events);
  paths->parked_count = 0;
  return parked + count;
}

uint32_t dsm_offer_events(struct dsm_paths *paths, struct dsm_event *events, uint32_t count) {
  sort_no_reply_first(events, count);
  uint32_t taken = 0;
  while (taken < count && take_event(paths, events + taken)) taken++;
  if (taken == count) return 0;
  memmove(events, events + taken, (count - taken) * sizeof *events);
  paths->to_python = true;
  return count - taken;
}

static bool offer_message(struct dsm_paths *paths, const struct dsm_link *link, const struct dsm_header *header) {
  const uint8_t *payload = link->buffer + link->start + sizeof *header;
  for (uint32_t i = 0; i < paths->count && !paths->to_python; i++) {
    struct dsm_path *path = paths->added[i];
    if (path->message && path->message(path, (uint32_t)link->node, header, payload)) return true;
  }
  return false;
}

static void offer_header(struct dsm_paths *paths, struct dsm_link *link, const struct dsm_header *header) {
  for (uint32_t i = 0; i < paths->count && !paths->to_python; i++) {
    struct dsm_path *path = paths->added[i];
    if (!path->header) continue;
    struct dsm_extent sink = path->header(path, (uint32_t)link->node, header);
    if (!sink.memory) continue;
    link->receiver = path;
    memcpy(link->arriving, header, sizeof *header);
    dsm_link_begin(link, header->length);
    dsm_link_sink(link, sink.memory, sink.fd, sink.offset);
    return;
  }
}

static void offer_payload(struct dsm_paths *paths, struct dsm_link *link) {
  struct dsm_path *path = link->receiver;
  struct dsm_header header;
  memcpy(&header, link->arriving, sizeof header);
  if (paths->to_python || !path->message(path, (uint32_t)link->node, &header, NULL)) return;
  link->receiver = NULL;
  link->length = 0;
  link->messages_in++;
}

static void offer_input(struct dsm_paths *paths, struct dsm_link *link) {
  struct dsm_header header;
  if (link->receiver && !link->missing) offer_payload(paths, link);
  while (dsm_link_peek(link, &header) && offer_message(paths, link, &header)) {
    link->start += sizeof header + header.length;
    link->messages_in++;
  }
  if (dsm_link_peek_long(link, &header)) offer_header(paths, link, &header);
}

uint32_t dsm_offer_messages(struct dsm_paths *paths, struct dsm_link *link) {
  if (link->node >= 0) offer_input(paths, link);
  uint32_t news = dsm_link_cut(link);
  if (news) paths->to_python = true;
  return news;
}

bool dsm_offer_answer(struct dsm_paths *paths, uint32_t worker, uint32_t slot) {
  for (uint32_t i = 0; i < paths->count; i++) {
    if (paths->added[i]->answer && paths->added[i]->answer(paths->added[i], worker, slot)) return true;
  }
  return false;
}

void dsm_offer_acquire(struct dsm_paths *paths, uint32_t object) {
  for (uint32_t i = 0; i < paths->count; i++) {
    if (paths->added[i]->acquire) paths->added[i]->acquire(paths->added[i], object);
  }
}

uint64_t dsm_offer_pass(struct dsm_paths *paths) {
  uint64_t earliest = 0;
  paths->needs_pass = false;
  for (uint32_t i = 0; i < paths->count && !paths->to_python; i++) {
    uint64_t deadline = paths->added[i]->pass ? paths->added[i]->pass(paths->added[i]) : 0;
    earliest = dsm_earlier(earliest, deadline);
  }
  if (paths->parked_count) earliest = dsm_earlier(earliest, offer_parked(paths));
  paths->to_python |= paths->wants_advice && paths->parked_count; /* Python may end the wait after its advice */
  return paths->needs_pass ? dsm_now() : earliest;
}
