/* The serving side of the fast path, like dsm/protocol/coherence/sequential/serving.py: the directory assigns pages,
 * and the holder sends or drops them.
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
    tell(path, region, asked->node, GRANT, asked->flags & WRITE, asked);
    complete(path, region, transaction);
  } else {
    transaction->source = region->owners[asked->page] - 1;
    tell(path, region, (uint32_t)transaction->source, FETCH, asked->flags & WRITE, asked);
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
  for (uint64_t nodes = transaction->awaiting; nodes; nodes &= nodes - 1) {
    tell(path, region, (uint32_t)__builtin_ctzll(nodes), INVALIDATE, 0, get);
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
    run->count = (uint32_t)dsm_min(run->count, edge - run->page);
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

enum outcome dsm_serve_request(struct dsm_fast *path, region_t *region, message_t *request) {
  message_t run = *request;
  bool is_busy = cut_uniform(path, region, &run), is_ahead = run.kind == AHEAD;
  uint32_t owner = region->owners[run.page] - 1u;
  uint64_t copyset = region->copysets[run.page];
  bool is_fresh = !region->owners[run.page];
  if (is_busy && !is_ahead) return split(path, request, run.count);
  /* A copyset with bit 63 is a key that only the engine can read. */
  if (is_reserved(region, &run, DSM_RESERVED_BUSY) || copyset >> NODES || copyset & path->dead) return REFUSED;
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
    tell(path, region, owner, FETCH, SPECULATIVE, &run);
  }
  path->requests_served += run.node != path->node;
  return advance(request, run.count);
}

/* ---- the holder ---- */

static bool is_read_only(uint8_t state) { return state == SHARED || state == UPGRADING; }

/* Holder._answer. */
static void answer(struct dsm_fast *path, region_t *region, const message_t *asked) {
  message_t about = *asked;
  uint32_t directory = directory_of(region, asked->page);
  path->requests_served += directory != path->node;
  if (asked->kind == INVALIDATE) {
    path->invalidations += asked->count;
    about.node = path->node;
    tell(path, region, directory, INVALIDATED, 0, &about);
  } else if (asked->flags & SPECULATIVE) {
    tell(path, region, asked->node, DATA, asked->flags, asked);
  } else if (directory != path->node) {
    tell(path, region, asked->node, DATA, asked->flags | MUST_CONFIRM, asked);
  } else {
    tell(path, region, asked->node, DATA, asked->flags, asked);
    complete(path, region, find_transaction(path, asked)); /* the link keeps the order (ordering rule 5) */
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
  path->hooks->revoking(path, region, asked);
  uint64_t token = ++path->last_token;
  if (perform(path, DSM_DO_LOWER, takes_all(asked) ? DSM_NONE : DSM_READ, region, asked)) {
    end_revocation(path, region, asked);
  } else {
    path->revocations[path->revocation_count++] = (struct dsm_revocation){*asked, token};
  }
  return true;
}

/* Revocations of a page start in order of arrival, and one at a time (ordering rule 64). */
static bool follows_revocation(const struct dsm_fast *path, const message_t *request) {
  for (uint32_t i = 0; i < path->revocation_count; i++) {
    if (overlap(&path->revocations[i].asked, request)) return true;
  }
  for (const message_t *earlier = path->inbox; earlier < request; earlier++) {
    if ((earlier->kind == FETCH || earlier->kind == INVALIDATE) && overlap(earlier, request)) return true;
  }
  return false;
}

/* True if the predictor wants the pages to stay for now.  Sets the deadline for the next attempt (ordering rule 66). */
static bool is_deferred(struct dsm_fast *path, const region_t *region, const message_t *request) {
  uint64_t until = path->hooks->deferred_until(path, region, request);
  if (until > path->now) path->deadline = dsm_earlier(path->deadline, until);
  return until > path->now;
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
  if (is_reserved(region, request, DSM_RESERVED_BUSY | DSM_RESERVED_PINNED | DSM_RESERVED_HELD)) return true;
  /* Only the engine can void a read-ahead (ordering rule 1). */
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
