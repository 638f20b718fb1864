/* Offers work to the short paths.  paths.h states the rules. */
#include "links.h"
#include "os.h"
#include "shared.h"

/* ---- for hooks ---- */

bool dsm_path_reaches(const struct dsm_path *path, uint32_t node) {
  const struct dsm_links *links = path->paths->links;
  return node < links->nodes && links->by_node[node];
}

void dsm_path_send(struct dsm_path *path, uint32_t node, const struct dsm_header *header, const void *payload,
                   bool later) {
  struct dsm_links *links = path->paths->links;
  if (node >= links->nodes) return;
  struct dsm_header whole = *header;
  whole.magic = DSM_WIRE_MAGIC;
  whole.version = (uint8_t)links->version;
  whole.epoch = links->epoch;
  if (dsm_path_reaches(path, node)) {
    dsm_link_send(links->by_node[node], (const char *)&whole, payload, whole.length, later);
  } else {
    dsm_links_add_stray(links, (int)node, &whole, payload);
    dsm_path_alert(path);
  }
}

void dsm_path_recorded(struct dsm_path *path) { path->paths->has_records = true; }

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

static bool offer_event(struct dsm_paths *paths, const struct dsm_event *event) {
  for (uint32_t i = 0; i < paths->count && !paths->to_python; i++) {
    struct dsm_path *path = paths->added[i];
    if (path->event && path->event(path, event)) return true;
  }
  return false;
}

uint32_t dsm_offer_events(struct dsm_paths *paths, struct dsm_event *events, uint32_t count) {
  sort_no_reply_first(events, count);
  uint32_t taken = 0;
  while (taken < count && offer_event(paths, events + taken)) taken++;
  if (taken == count) return 0;
  memmove(events, events + taken, (count - taken) * sizeof *events);
  paths->to_python = true;
  return count - taken;
}

static bool offer_message(struct dsm_paths *paths, const struct dsm_link *link, const struct dsm_header *header) {
  if (link->node < 0 || header->length > DSM_INLINE_BYTES) return false;
  const uint8_t *payload = link->buffer + link->start + sizeof *header;
  for (uint32_t i = 0; i < paths->count && !paths->to_python; i++) {
    struct dsm_path *path = paths->added[i];
    if (path->message && path->message(path, (uint32_t)link->node, header, payload)) return true;
  }
  return false;
}

uint32_t dsm_offer_messages(struct dsm_paths *paths, struct dsm_link *link) {
  struct dsm_header header;
  while (dsm_link_peek(link, &header) && offer_message(paths, link, &header)) {
    link->start += sizeof header + header.length;
    link->messages_in++;
  }
  uint32_t news = dsm_link_cut(link);
  if (news) paths->to_python = true;
  return news;
}
