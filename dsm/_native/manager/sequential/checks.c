/* Checks the messages of other nodes before anything acts on them (see dsm/manager/peers/validation.py).
 *
 * Python also checks the answers to its own searches and evictions.
 */
#include "manager/sequential/roles.h"

static bool is_for_directory(uint32_t kind) {
  return kind == GET || kind == AHEAD || kind == EVICT || kind == INVALIDATED || kind == CONFIRM || kind == PRESENT ||
         kind == ABSENT;
}

static bool is_for_requester(uint32_t kind) {
  return kind == DATA || kind == GRANT || kind == DECLINE || kind == VOID || kind == LOST;
}

static const char *check_fields(const region_t *region, const message_t *message) {
  uint32_t kind = message->kind;
  const char *wrong = dsm_check_request(region->placement, message->page, message->count);
  if (wrong) return wrong;
  if (message->flags & ~(uint32_t)ALL_FLAGS) return "unknown flags {flags:#x}";
  if (is_bounded(region) && (kind == INVALIDATE || kind == INVALIDATED || (kind >= EVICT && kind <= KEEPER)))
    return "pages of a bounded region are never invalidated";
  return NULL;
}

static bool is_due(protocol_t *protocol, const message_t *answer) {
  const struct dsm_transaction *transaction = dsm_transaction_for(protocol, answer);
  if (!transaction) return false;
  if (answer->kind == INVALIDATED) return has_node(&transaction->awaiting, answer->node);
  return transaction->asked.node == answer->node && transaction->source >= 0;
}

const char *dsm_check_sender(uint32_t sender, const message_t *message) {
  return message->node == sender ? NULL : "node {sender} sent it on behalf of node {node}";
}

static const char *check_for_directory(protocol_t *protocol, const region_t *region, uint32_t sender,
                                       const message_t *message) {
  const char *wrong = dsm_check_sender(sender, message);
  if (wrong) return wrong;
  if (dsm_directory_of(region->placement, message->page) != protocol->node)
    return "the directory node of page {page} is node {directory}";
  if ((message->kind == INVALIDATED || message->kind == CONFIRM) && !is_due(protocol, message))
    return "node {node} sent an answer about pages {page}+{count}, but was not asked";
  return NULL;
}

/* A late answer to a finished request is allowed. */
static const char *check_for_requester(protocol_t *protocol, const region_t *region, const message_t *answer) {
  if (answer->node != protocol->node && answer->kind != LOST) return "it answers a request from node {node}";
  EACH(it, protocol->requests) {
    if (it->asked.request != answer->request || it->asked.region != answer->region) continue;
    if (answer->page < it->first_page || end_of(answer) > it->end)
      return "it covers pages {page}+{count}, but request {request} was for other pages";
    if (!overlap(&it->asked, answer)) continue;
    bool has_time = is_bounded(region) && answer->kind == DATA && answer->value && !(answer->flags & WRITE);
    if (has_time && (answer->value < it->first_sent || answer->value > it->last_sent))
      return "it answers a request sent at {value}, but no request was sent then";
    if (answer->kind == DECLINE && it->asked.kind != AHEAD) return "it declines request {request}, which is no guess";
    break;
  }
  return NULL;
}

const char *dsm_check_message(protocol_t *protocol, const region_t *region, uint32_t sender, const message_t *message) {
  const char *wrong = check_fields(region, message);
  if (wrong) return wrong;
  if (is_for_directory(message->kind)) return check_for_directory(protocol, region, sender, message);
  if (is_for_requester(message->kind)) {
    if ((wrong = check_for_requester(protocol, region, message))) return wrong;
  } else if (message->flags & FRESH) {
    if (message->kind != FETCH || !has_replicas(region)) return "this node has no backup of page {page}";
  } else if (message->node == protocol->node && message->kind != KEEPER) {
    return "it revokes pages from this node on behalf of this node";
  }
  if (message->kind != DATA && dsm_directory_of(region->placement, message->page) != sender)
    return "node {sender} is not the directory node of page {page}";
  return NULL;
}
