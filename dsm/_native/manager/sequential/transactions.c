/* The directory: keeps the owner and the copyset of pages, and assigns pages to the nodes that request them
 * (write-invalidate with fixed distributed managers: Li and Hudak, 1989).
 *
 * For a GET, the directory asks the owner to send the pages (FETCH).  For a write, it first invalidates all other
 * copies.  A page is in one such transaction at a time (ordering rule 5), and other requests for it wait in the inbox.
 * The transaction ends once the directory's next message to the requester is sure to arrive after the pages.
 *
 * A read-ahead has no transaction.  It is served immediately or declined, so it never makes a writer wait.  A read of
 * a `bounded` region has none either, and the copyset omits its reader.
 *
 * With replicas, an owner with an empty copyset has the page only in a backup store.  A FETCH with the flag FRESH
 * makes it hand that page to the requester.
 */
#include "manager/sequential/roles.h"

typedef struct dsm_transaction transaction_t;

/* ---- entries ---- */

static uint32_t owner_of(const region_t *region, const message_t *pages) { return region->owners[pages->page] - 1u; }

uint64_t dsm_uniform_end(const region_t *region, uint64_t page, uint64_t end) {
  uint64_t stop = page + 1;
  while (stop < end && region->owners[stop] == region->owners[page] && same_sets(region->copysets, page, stop) &&
         !((region->marks[stop] ^ region->marks[page]) & DSM_IS_BUSY))
    stop++;
  return stop;
}

static void enter_reader(region_t *region, const message_t *asked) {
  nodes_t copyset = set_at(region->copysets, asked->page);
  add_node(&copyset, asked->node);
  dsm_sets_assign(region->copysets, region->pages, asked->page, end_of(asked), &copyset);
}

void dsm_enter_writer(region_t *region, const message_t *asked) {
  nodes_t copyset = {0};
  add_node(&copyset, asked->node);
  dsm_sets_assign(region->copysets, region->pages, asked->page, end_of(asked), &copyset);
  for (uint64_t page = asked->page; page < end_of(asked); page++) region->owners[page] = (uint16_t)(asked->node + 1);
}

static void enter_saver(region_t *region, const message_t *asked) {
  for (uint64_t page = asked->page; has_replicas(region) && page < end_of(asked); page++)
    region->savers[page] |= UINT64_C(1) << asked->node;
}

/* ---- transactions ---- */

transaction_t *dsm_transaction_at(protocol_t *protocol, uint32_t region, uint64_t page) {
  EACH(it, protocol->transactions) {
    if (contains(&it->asked, region, page)) return it;
  }
  return NULL;
}

transaction_t *dsm_transaction_for(protocol_t *protocol, const message_t *pages) {
  transaction_t *found = dsm_transaction_at(protocol, pages->region, pages->page);
  return found && found->asked.page == pages->page && found->asked.count == pages->count ? found : NULL;
}

static transaction_t *answered_transaction(protocol_t *protocol, const message_t *answer) {
  transaction_t *found = dsm_transaction_for(protocol, answer);
  if (found) return found;
  fail(protocol, answer,
       answer->kind == INVALIDATED ? "INVALIDATED for pages {page}+{count}: no such transaction"
                                   : "CONFIRM for pages {page}+{count}: no such transaction");
  return NULL;
}

static transaction_t *add_transaction(protocol_t *protocol, region_t *region, const message_t *asked) {
  dsm_set_bits(region->marks + asked->page, asked->count, DSM_IS_BUSY, true);
  if (asked->flags & WRITE) enter_saver(region, asked);
  transaction_t *transaction = APPEND(protocol->transactions);
  *transaction = (transaction_t){.asked = *asked, .source = -1};
  return transaction;
}

void dsm_end_transaction(protocol_t *protocol, region_t *region, transaction_t *transaction) {
  dsm_set_bits(region->marks + transaction->asked.page, transaction->asked.count, DSM_IS_BUSY, false);
  *transaction = protocol->transactions.at[--protocol->transactions.count];
}

/* Leave a transaction to Python if it needs a dead node (ordering rule 43). */
static bool stalls(protocol_t *protocol, const transaction_t *transaction, uint32_t node) {
  if (!has_node(&protocol->dead, node)) return false;
  ask_python(protocol, derived(&transaction->asked, DSM_TRANSACTION_STALLED, 0));
  return true;
}

static void complete(protocol_t *protocol, region_t *region, transaction_t *transaction) {
  const message_t *asked = &transaction->asked;
  if (stalls(protocol, transaction, asked->node)) return;
  (asked->flags & WRITE ? dsm_enter_writer : enter_reader)(region, asked);
  if (!stalls(protocol, transaction, owner_of(region, asked))) dsm_end_transaction(protocol, region, transaction);
}

static void fetch(protocol_t *protocol, region_t *region, transaction_t *transaction, uint32_t flags) {
  uint32_t owner = owner_of(region, &transaction->asked);
  if (stalls(protocol, transaction, owner)) return;
  transaction->source = (int32_t)owner;
  tell(protocol, region, owner, derived(&transaction->asked, FETCH, flags));
}

/* Ask the owner for the pages or, for an upgrade, grant write access.  All other copies must be gone for a write. */
static void transfer(protocol_t *protocol, region_t *region, transaction_t *transaction) {
  const message_t *asked = &transaction->asked;
  if (stalls(protocol, transaction, asked->node)) return;
  if (transaction->upgrade) {
    tell(protocol, region, asked->node, derived(asked, GRANT, WRITE));
    complete(protocol, region, transaction);
  } else {
    fetch(protocol, region, transaction, asked->flags & WRITE);
  }
}

static void begin_transaction(protocol_t *protocol, region_t *region, const message_t *get, const nodes_t *copyset) {
  uint32_t owner = owner_of(region, get);
  bool upgrade = get->flags & HAVE && has_node(copyset, get->node);
  if (owner == get->node && !upgrade) {
    fail(protocol, get, "node {node} requested a copy of page {page}, which it owns");
    return;
  }
  transaction_t *transaction = add_transaction(protocol, region, get);
  if (get->flags & WRITE) {
    transaction->upgrade = upgrade;
    transaction->awaiting = *copyset;
    remove_node(&transaction->awaiting, get->node);
    if (!upgrade) remove_node(&transaction->awaiting, owner);
  }
  EACH_NODE(node, &transaction->awaiting) tell(protocol, region, node, derived(get, INVALIDATE, 0));
  if (is_empty(&transaction->awaiting)) transfer(protocol, region, transaction);
}

void dsm_take_invalidated(protocol_t *protocol, region_t *region, const message_t *answer) {
  transaction_t *transaction = answered_transaction(protocol, answer);
  if (!transaction) return;
  remove_node(&transaction->awaiting, answer->node);
  if (is_empty(&transaction->awaiting)) transfer(protocol, region, transaction);
}

void dsm_take_confirm(protocol_t *protocol, region_t *region, const message_t *pages) {
  transaction_t *transaction = answered_transaction(protocol, pages);
  if (transaction) complete(protocol, region, transaction);
}

/* ---- requests ---- */

/* The first claim of a page is final (ordering rule 9). */
static void grant_untouched(protocol_t *protocol, region_t *region, const message_t *run) {
  enter_saver(region, run);
  dsm_enter_writer(region, run);
  tell(protocol, region, run->node, derived(run, GRANT, WRITE | FRESH | (run->kind == AHEAD ? SPECULATIVE : 0)));
}

/* Let the owner send copies without a transaction.  The request keeps its value, which may be a time. */
static void forward(protocol_t *protocol, region_t *region, const message_t *run) {
  if (!is_bounded(region)) enter_reader(region, run);
  message_t request = derived(run, FETCH, SPECULATIVE);
  request.value = run->value;
  tell(protocol, region, owner_of(region, run), request);
}

/* Serve idle pages that have the same owner and copyset. */
static void serve_idle(protocol_t *protocol, region_t *region, const message_t *run) {
  uint32_t entry = region->owners[run->page];
  const nodes_t copyset = set_at(region->copysets, run->page);
  if (!entry) {
    grant_untouched(protocol, region, run);
  } else if (entry < LOST_WITH && is_empty(&copyset)) {
    const message_t get = derived(run, GET, WRITE);
    fetch(protocol, region, add_transaction(protocol, region, &get), WRITE | FRESH);
  } else if (run->kind == AHEAD) {
    if (entry >= LOST_WITH || has_node(&copyset, run->node) || run->flags & FRESH) {
      tell(protocol, region, run->node, derived(run, DECLINE, 0));
    } else {
      forward(protocol, region, run);
    }
  } else if (entry >= LOST_WITH) {
    message_t lost = derived(run, LOST, 0);
    lost.node = entry - LOST_WITH;
    tell(protocol, region, run->node, lost);
  } else if (!is_bounded(region) || run->flags & WRITE) {
    begin_transaction(protocol, region, run, &copyset);
  } else if (owner_of(region, run) != run->node) { /* otherwise an earlier answer to this request made it the owner */
    forward(protocol, region, run);
  }
}

/* A repeated request may find its own transaction, which restores the pages.  A DECLINE could overtake them. */
static void decline_busy(protocol_t *protocol, region_t *region, message_t *run) {
  const transaction_t *busy = has_replicas(region) ? dsm_transaction_at(protocol, run->region, run->page) : NULL;
  if (busy) *run = part_of(run, run->page, dsm_min(end_of(run), end_of(&busy->asked)));
  if (!busy || busy->asked.node != run->node || busy->asked.request != run->request)
    tell(protocol, region, run->node, derived(run, DECLINE, 0));
}

bool dsm_serve_request(protocol_t *protocol, region_t *region, message_t *request) {
  if (region->is_incomplete && !region->owners[request->page]) perform(protocol, DSM_DO_MARK_LOST, 0, region, request);
  *request = part_of(request, request->page, dsm_uniform_end(region, request->page, end_of(request)));
  if (!(region->marks[request->page] & DSM_IS_BUSY)) {
    serve_idle(protocol, region, request);
  } else if (request->kind == AHEAD) {
    decline_busy(protocol, region, request);
  } else {
    return false;
  }
  return true;
}
