/* The regions of a node, and the inbox that passes each message to its role.
 *
 * Messages from other nodes, from other roles and from Python all share this one queue.  A message that must wait
 * stays in it, and is tried again after each event, which takes about 20 ns.  An attempt that fails must have no
 * effects, or it could end each of the manager's waits before the awaited message is read.
 */
#include "manager/sequential/roles.h"

/* ---- regions ---- */

static region_t **place_of(protocol_t *protocol, uint64_t number) {
  region_t **place = &protocol->regions[number % LENGTH(protocol->regions)];
  while (*place && (*place)->number != number) place = &(*place)->next;
  return place;
}

void dsm_sequential_add(protocol_t *protocol, region_t *region) { *place_of(protocol, region->number) = region; }

void dsm_sequential_drop(protocol_t *protocol, region_t *region) {
  uint32_t number = region->number;
  *place_of(protocol, number) = region->next;
  REMOVE_IF(it, protocol->requests, it->asked.region == number);
  REMOVE_IF(it, protocol->transactions, it->asked.region == number);
  REMOVE_IF(it, protocol->revocations, it->asked.region == number);
}

void dsm_sequential_free(protocol_t *protocol) {
  void *lists[] = {protocol->requests.at, protocol->faults.at, protocol->transactions.at, protocol->revocations.at,
                   protocol->holds.at,    protocol->inbox.at,  protocol->decisions.at};
  for (size_t i = 0; i < LENGTH(lists); i++) free(lists[i]);
}

/* ---- messages ---- */

void dsm_post_message(protocol_t *protocol, const message_t *message) { post(protocol, *message); }

static bool is_for_python(const region_t *region, const message_t *message) {
  bool restores = message->kind == FETCH && message->flags & FRESH;
  return !region || message->kind < GET || message->kind > DECLINE || restores;
}

/* May shorten the message to its first pages.  Returns false if those must wait. */
static bool handle(protocol_t *protocol, message_t *message, uint32_t position) {
  region_t *region = find_region(protocol, message->region);
  if (region && region->is_recovering) return false;
  if (is_for_python(region, message)) {
    ask_python(protocol, *message);
    return true;
  }
  switch (message->kind) {
    case GET:
    case AHEAD: return dsm_serve_request(protocol, region, message);
    case FETCH:
    case INVALIDATE: return dsm_revoke_pages(protocol, region, message, position);
    case INVALIDATED: dsm_take_invalidated(protocol, region, message); break;
    case CONFIRM: dsm_take_confirm(protocol, region, message); break;
    default: dsm_take_answer(protocol, region, message);
  }
  return true;
}

/* Let the rest of a request pass its first pages, which may be waiting for a pin. */
static void split(struct dsm_page_messages *inbox, uint32_t position, const message_t *first) {
  const message_t rest = part_of(&inbox->at[position], end_of(first), end_of(&inbox->at[position]));
  if (!rest.count) return;
  (void)APPEND(*inbox);
  memmove(&inbox->at[position + 2], &inbox->at[position + 1], (inbox->count - position - 2) * sizeof rest);
  inbox->at[position] = *first;
  inbox->at[position + 1] = rest;
}

/* After any progress, start again with the oldest message, so that the requests for a page keep their order. */
void dsm_sequential_advance(protocol_t *protocol) {
  struct dsm_page_messages *inbox = &protocol->inbox;
  REMOVE_IF(it, protocol->holds, it->until <= protocol->now);
  if (protocol->retry_at && protocol->retry_at <= protocol->now) dsm_repeat_reads(protocol, NULL);
  protocol->deadline = 0;
  for (uint32_t position = 0; position < inbox->count && !protocol->decisions.count;) {
    message_t run = inbox->at[position];
    if (!handle(protocol, &run, position)) {
      split(inbox, position++, &run);
      continue;
    }
    message_t *rest = &inbox->at[position];
    *rest = part_of(rest, end_of(&run), end_of(rest));
    if (!rest->count) REMOVE(inbox->at, inbox->count, rest);
    position = 0;
  }
  wake_at(protocol, protocol->retry_at);
}
