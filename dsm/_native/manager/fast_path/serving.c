/* The serving side of the fast path, like dsm/protocol/coherence/sequential/serving.py: the directory assigns pages,
 * and the holder sends or drops them.  Under the home-based protocol, the holder also acts as the home of single
 * pages.
 */
#include "manager/fast_path/roles.h"

/* Remove the pages that have been served from the front of a request. */
static enum outcome advance(message_t *request, uint32_t count) {
  request->page += count;
  request->count -= count;
  return request->count ? ADVANCED : DONE;
}

/* ---- the directory ---- */

/* Directory._record. */
static void enter_copy(region_t *region, const message_t *asked, bool exclusive) {
  for (uint64_t page = asked->page; page < asked->page + asked->count; page++) {
    if (exclusive) region->owners[page] = (uint16_t)(asked->node + 1);
    region->copysets[page] = (exclusive ? 0 : region->copysets[page]) | BIT(asked->node);
  }
}

static void complete(struct dsm_fast *path, region_t *region, struct dsm_transaction *transaction) {
  enter_copy(region, &transaction->asked, transaction->asked.flags & WRITE);
  REMOVE(path->transactions, path->transaction_count, transaction);
}

/* Ask the owner for the pages or, for an upgrade, grant write access.  All other copies must be gone for a write. */
static void transfer(struct dsm_fast *path, region_t *region, struct dsm_transaction *transaction) {
  const message_t *asked = &transaction->asked;
  if (transaction->upgrade) {
    tell(path, region, asked->node, GRANT, asked->flags & (WRITE | PLANNED), asked);
    complete(path, region, transaction);
  } else {
    transaction->source = region->owners[asked->page] - 1;
    tell(path, region, (uint32_t)transaction->source, FETCH, asked->flags & (WRITE | PLANNED), asked);
  }
}

static void begin_transaction(struct dsm_fast *path, region_t *region, const message_t *get) {
  uint64_t copyset = region->copysets[get->page];
  struct dsm_transaction *transaction = &path->transactions[path->transaction_count++];
  *transaction = (struct dsm_transaction){.asked = *get, .source = -1};
  if (get->flags & WRITE) {
    transaction->upgrade = get->flags & HAVE && copyset & BIT(get->node);
    uint64_t spared = transaction->upgrade ? 0 : BIT(region->owners[get->page] - 1);
    transaction->awaiting = copyset & ~BIT(get->node) & ~spared;
  }
  message_t about = *get;
  if (!(get->flags & PLANNED)) about.value = 0; /* readers must not defer a fault's request */
  for (uint64_t nodes = transaction->awaiting; nodes; nodes &= nodes - 1) {
    tell(path, region, (uint32_t)__builtin_ctzll(nodes), INVALIDATE, 0, &about);
  }
  if (!transaction->awaiting) transfer(path, region, transaction);
}

static struct dsm_transaction *find_transaction(struct dsm_fast *path, const message_t *pages) {
  for (uint32_t i = 0; i < path->transaction_count; i++) {
    const message_t *asked = &path->transactions[i].asked;
    if (overlap(asked, pages)) {
      return asked->page == pages->page && asked->count == pages->count ? &path->transactions[i] : NULL;
    }
  }
  return NULL;
}

bool dsm_continue_transaction(struct dsm_fast *path, region_t *region, const message_t *answer) {
  struct dsm_transaction *transaction = find_transaction(path, answer);
  if (!transaction) return false;
  if (answer->kind == CONFIRM) {
    bool is_due = transaction->source >= 0 && transaction->source != (int32_t)path->node;
    if (!is_due || answer->node != transaction->asked.node) return false;
    complete(path, region, transaction);
    return true;
  }
  if (!(transaction->awaiting & BIT(answer->node))) return false;
  transaction->awaiting &= ~BIT(answer->node);
  if (!transaction->awaiting) transfer(path, region, transaction);
  return true;
}

/* Directory.uniform_runs: shorten `run` to the pages with the same owner, copyset and transaction as its first page.
 * Returns whether they are in a transaction. */
static bool cut_uniform(const struct dsm_fast *path, const region_t *region, message_t *run) {
  const uint16_t *owners = region->owners + run->page;
  const uint64_t *copysets = region->copysets + run->page;
  uint32_t count = 1;
  while (count < run->count && owners[count] == owners[0] && copysets[count] == copysets[0]) count++;
  run->count = count;
  bool is_busy = false;
  for (uint32_t i = 0; i < path->transaction_count; i++) {
    const message_t *busy = &path->transactions[i].asked;
    if (!overlap(busy, run)) continue;
    is_busy |= busy->page <= run->page;
    uint64_t edge = busy->page <= run->page ? busy->page + busy->count : busy->page;
    run->count = (uint32_t)MIN(run->count, edge - run->page);
  }
  return is_busy;
}

/* Let the idle pages of a GET pass the busy ones before them, which may be waiting for a pin. */
static enum outcome split(struct dsm_fast *path, message_t *get, uint32_t busy) {
  if (busy == get->count) return WAITS;
  memmove(get + 1, get, (size_t)(path->inbox + path->inbox_count++ - get) * sizeof *get);
  get->count = busy;
  return advance(get + 1, busy);
}

static enum outcome serve_as_directory(struct dsm_fast *path, region_t *region, message_t *request) {
  message_t run = *request;
  bool is_busy = cut_uniform(path, region, &run), is_ahead = run.kind == AHEAD;
  uint32_t owner = region->owners[run.page] - 1u;
  uint64_t copyset = region->copysets[run.page];
  bool is_fresh = !region->owners[run.page];
  if (is_busy && !is_ahead) return split(path, request, run.count);
  /* A copyset with bit 63 is a key that only the engine can read. */
  if (has_note(region, &run, DSM_NOTE_BUSY) || copyset >> NODES || copyset & path->dead) return REFUSED;
  if (!is_fresh && !is_usable(path, owner)) return REFUSED;
  if (is_fresh) {
    enter_copy(region, &run, true);
    tell(path, region, run.node, GRANT, WRITE | FRESH | (is_ahead ? SPECULATIVE : 0), &run);
  } else if (!is_ahead) {
    if (owner == run.node && !(run.flags & HAVE && copyset & BIT(owner))) return REFUSED; /* an impossible request */
    begin_transaction(path, region, &run);
  } else if (is_busy || owner == run.node || copyset & BIT(run.node) || run.flags & FRESH) {
    tell(path, region, run.node, DECLINE, 0, &run);
  } else {
    enter_copy(region, &run, false);
    tell(path, region, owner, FETCH, SPECULATIVE | (run.flags & PLANNED), &run);
  }
  path->requests_served += run.node != path->node;
  return advance(request, run.count);
}

/* ---- the holder ---- */

static bool takes_all(const message_t *asked) {
  return asked->kind == INVALIDATE || (asked->kind == FETCH && asked->flags & WRITE);
}

static bool is_read_only(uint8_t state) { return state == SHARED || state == UPGRADING; }

/* Holder._answer and Home._answer. */
static void answer(struct dsm_fast *path, region_t *region, const message_t *asked) {
  message_t about = *asked;
  uint32_t directory = directory_of(region, asked->page);
  path->requests_served += directory != path->node;
  if (asked->kind == INVALIDATE) {
    path->invalidations += asked->count;
    about.node = path->node;
    tell(path, region, directory, INVALIDATED, 0, &about);
  } else if (region->homes) {
    about.value = path->node + 1;
    tell(path, region, asked->node, DATA, asked->flags, &about);
    enter_copy(region, asked, false);
  } else if (asked->flags & SPECULATIVE) {
    tell(path, region, asked->node, DATA, asked->flags, asked);
  } else if (directory != path->node) {
    tell(path, region, asked->node, DATA, asked->flags | MUST_CONFIRM, asked);
  } else {
    tell(path, region, asked->node, DATA, asked->flags, asked);
    complete(path, region, find_transaction(path, asked)); /* the link keeps the order (ordering rule 10) */
  }
}

static void end_revocation(struct dsm_fast *path, region_t *region, const message_t *asked) {
  transition(path, region, takes_all(asked) ? DSM_INVALIDATED : DSM_DOWNGRADED, asked);
  answer(path, region, asked);
  if (takes_all(asked)) perform(path, DSM_DO_DISCARD, 0, region, asked);
  dsm_serve_waiters(path, region, asked);
}

void dsm_finish_revocation(struct dsm_fast *path, struct dsm_revocation *revocation) {
  message_t asked = revocation->asked;
  REMOVE(path->revocations, path->revocation_count, revocation);
  end_revocation(path, find_region(path, asked.region), &asked);
}

static bool begin_revocation(struct dsm_fast *path, region_t *region, const message_t *asked) {
  if (!transition(path, region, takes_all(asked) ? DSM_INVALIDATE : DSM_DOWNGRADE, asked)) return false;
  if (takes_all(asked) && path->timestamp) memset(region->taken + asked->page, path->timestamp, asked->count);
  if (asked->value && asked->count == 1 && takes_all(asked)) region->notes[asked->page] |= DSM_NOTE_MIGRATORY;
  /* Predict that the next request for this run takes as much access as this one (hints.c). */
  if (asked->count > 1 && asked->kind == FETCH && asked->flags & PLANNED) {
    dsm_fast_note(region, asked->page, asked->count, DSM_NOTE_MIGRATORY, takes_all(asked));
  }
  uint64_t token = ++path->last_token;
  if (perform(path, DSM_DO_LOWER, takes_all(asked) ? DSM_NONE : DSM_READ, region, asked)) {
    end_revocation(path, region, asked);
  } else {
    path->revocations[path->revocation_count++] = (struct dsm_revocation){*asked, token};
  }
  return true;
}

/* Revocations of a page start in order of arrival, and one at a time (ordering rule 76). */
static bool follows_revocation(const struct dsm_fast *path, const message_t *request) {
  for (uint32_t i = 0; i < path->revocation_count; i++) {
    if (overlap(&path->revocations[i].asked, request)) return true;
  }
  for (const message_t *earlier = path->inbox; earlier < request; earlier++) {
    if ((earlier->kind == FETCH || earlier->kind == INVALIDATE) && overlap(earlier, request)) return true;
  }
  return false;
}

/* True if the request is for a relayed span, and this node has the lead page.  The node does not defer requests for its
 * read-only copies, because its own upgrade would wait behind them. */
static bool keeps_span(const struct dsm_fast *path, const region_t *region, const message_t *request) {
  return is_relayed(path, request) && has_lead(path) && !memchr(region->states + request->page, SHARED, request->count);
}

/* True if a request must wait until this node's threads are done with its pages.  It does not wait past a deadline,
 * or if this node or another request here needs the pages first (ordering rule 78). */
static bool is_deferred(struct dsm_fast *path, const region_t *region, const message_t *request) {
  /* A child that arrives first may already name the round after this node's next one. */
  bool is_early = is_for_next_round(path, request) || request->value == path->next_round + 1;
  uint64_t until = request->value == STANDING ? path->stand_until : is_early * path->defer_until;
  if (path->now < path->relay_until && keeps_span(path, region, request)) until = MAX(until, path->relay_until);
  path->was_asked_early |= is_for_next_round(path, request);
  if (path->now >= until) return false;
  for (uint64_t page = request->page; page < request->page + request->count; page++) {
    if (region->states[page] != EXCLUSIVE && (region->states[page] != SHARED || !takes_all(request))) return false;
  }
  for (const message_t *other = path->inbox; other < path->inbox + path->inbox_count; other++) {
    if (overlap(other, request) && other->value != request->value) return false;
  }
  path->deadline = dsm_earlier(path->deadline, until);
  return true;
}

message_t *dsm_deferred_upgrade(struct dsm_fast *path, const region_t *region, uint64_t page) {
  for (message_t *request = path->inbox; request < path->inbox + path->inbox_count; request++) {
    bool is_page = request->region == region->number && request->page == page && request->count == 1;
    if (is_page && request->kind == INVALIDATE && is_for_next_round(path, request)) return request;
  }
  return NULL;
}

/* True if a hold time delays the revocation of these pages.  Sets the deadline for the next attempt.  An unmapped page
 * stays held for at least `hold_ns`, and an earlier attempt could preempt the thread that must map it. */
static bool is_held(struct dsm_fast *path, const message_t *pages) {
  for (const struct dsm_hold *hold = path->holds; hold < path->holds + path->hold_count; hold++) {
    if (hold->region != pages->region || hold->page - pages->page >= pages->count || hold->until <= path->now) continue;
    path->deadline = dsm_earlier(path->deadline, hold->is_mapped ? hold->until : path->now + path->hold_ns);
    return true;
  }
  return false;
}

static bool is_for_engine(const region_t *region, const message_t *request) {
  if (has_note(region, request, DSM_NOTE_BUSY | DSM_NOTE_PINNED | DSM_NOTE_HELD)) return true;
  /* Only the engine can void a read-ahead (ordering rule 5). */
  return memchr(region->states + request->page, READING_AHEAD, request->count);
}

enum outcome dsm_revoke_copy(struct dsm_fast *path, region_t *region, message_t *request) {
  if (is_for_engine(region, request)) return REFUSED;
  if (follows_revocation(path, request) || is_deferred(path, region, request)) return WAITS;
  message_t run = *request;
  const uint8_t *states = region->states + run.page;
  uint32_t alike = 1;
  while (alike < run.count && is_read_only(states[alike]) == is_read_only(states[0])) alike++;
  if (run.flags & SPECULATIVE) run.count = alike; /* Holder._start_parts */
  if (!takes_all(&run) && is_read_only(states[0]) && alike == run.count) {
    answer(path, region, &run);
  } else if (is_held(path, &run)) {
    return WAITS;
  } else if (!begin_revocation(path, region, &run)) {
    return REFUSED;
  }
  return advance(request, run.count);
}

/* ---- the home ---- */

static enum outcome serve_as_home(struct dsm_fast *path, region_t *region, const message_t *get) {
  uint64_t page = get->page;
  uint8_t state = region->states[page];
  bool is_unclaimed = region->first_touch && !region->homes[page];
  if (get->node == path->node || is_unclaimed || region->twinned[page] || region->copysets[page] >> NODES) {
    return REFUSED;
  }
  if ((state != SHARED && state != EXCLUSIVE) || is_for_engine(region, get)) return REFUSED;
  if (state == EXCLUSIVE && !region->copysets[page]) {
    begin_revocation(path, region, get); /* ordering rule 8 */
  } else {
    answer(path, region, get);
  }
  path->requests_served++;
  return DONE;
}

enum outcome dsm_serve_request(struct dsm_fast *path, region_t *region, message_t *request) {
  return region->homes ? serve_as_home(path, region, request) : serve_as_directory(path, region, request);
}
