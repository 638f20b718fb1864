/* Steady releases: those that consist only of exchanges (docs/internals/carried-diffs.md).
 *
 * This is the common case of carrier.py and exchanges.py in dsm/protocol/coherence/release, on the same arrays.  It
 * changes no page's state, home or copyset, and issues no write notice.  Python handles every message with a page that
 * would have to be refused, and adopts the unanswered exchanges whenever the wait returns (ordering rule 89).
 *
 * Under the race check, Python must record every change (ordering rule 93).  So C runs only releases that have none.
 *
 * The messages are short, so a node applies its partner's changes while it still has the pages in its cache.
 */
#include "release/exchange.h"
#include "manager/fast_path/roles.h"
#include "manager/paths.h"
#include "release/diff.h"

enum { DIFFED = 16, EXCHANGE = 31 }; /* dsm/protocol/coherence/messages.py */

#define PAYLOAD_RUNS (DSM_INLINE_BYTES / 16) /* at most; see dsm_patch_runs */

_Static_assert(sizeof((struct dsm_exchanges *)0)->payloads == 32 * DSM_INLINE_BYTES, "one for each bit of in_flight");

static uint32_t shift_of(const region_t *table) { return (uint32_t)__builtin_ctz(table->page_size); }

static uint64_t longest_diff(const region_t *table) { return table->page_size / DSM_BLOCK * dsm_entry_max(); }

static void log_change(struct dsm_carried_region *region, uint8_t *counts, uint64_t page) {
  if (!region->sent[page] && !region->received[page]) region->changed[region->changed_count++] = page;
  counts[page] += counts[page] < UINT8_MAX;
}

/* ---- the sender ---- */

static bool has_changes(const struct dsm_exchange_group *group) {
  const struct dsm_carried_region *region = group->region;
  for (const uint64_t *page = group->pages; page < group->pages + group->count; page++) {
    const uint64_t run[2] = {*page, 1};
    if (dsm_differs(region->table->frames, region->twins, shift_of(region->table), run, 1)) return true;
  }
  return false;
}

bool dsm_exchange_is_ready(const struct dsm_exchanges *all, uint64_t round) {
  if (all->tree || (all->review_period && round % all->review_period == 0)) return false;
  for (const struct dsm_exchange_group *group = all->groups; group < all->groups + all->group_count; group++) {
    if (group->region->idle_rounds >= group->region->max_idle_rounds) return false;
    if (longest_diff(group->region->table) > DSM_INLINE_BYTES) return false;
    if (all->is_checked && has_changes(group)) return false;
  }
  return true;
}

void dsm_exchange_begin(struct dsm_exchanges *all, struct dsm_tree *tree) {
  all->tree = tree;
  all->next_index = 0;
  all->next_group = all->is_checked ? all->group_count : 0;
  for (uint32_t i = 0; i < all->group_count; i++) {
    struct dsm_carried_region *region = all->groups[i].region;
    if (i && region == all->groups[i - 1].region) continue;
    region->rounds++;
    region->idle_rounds++;
  }
}

bool dsm_exchange_can_send(const struct dsm_exchanges *all) {
  return all->tree && all->next_group < all->group_count && all->in_flight != UINT32_MAX;
}

/* Write the changes of the group's next pages, as long as a whole page is sure to fit. */
static struct dsm_exchange compare_pages(struct dsm_exchanges *all, const struct dsm_exchange_group *group,
                                         uint8_t *payload) {
  struct dsm_carried_region *region = group->region;
  const region_t *table = region->table;
  uint64_t most = longest_diff(table);
  struct dsm_exchange made = {.region = region, .partner = group->partner};
  while (all->next_index < group->count && made.length + most <= DSM_INLINE_BYTES) {
    uint64_t page = group->pages[all->next_index++], next = group->pages[MIN(all->next_index, group->count - 1)];
    uint64_t bytes = dsm_diff_carried(table->frames, region->twins, shift_of(table), page, next, payload + made.length);
    if (!bytes) continue;
    if (!made.page_count++) made.first = page;
    made.end = page + 1;
    made.length += (uint32_t)bytes;
    region->streaks[page] += region->streaks[page] < UINT8_MAX;
    region->idle_rounds = 0;
    log_change(region, region->sent, page);
  }
  return made;
}

static void send_next(struct dsm_exchanges *all, struct dsm_path *path) {
  const struct dsm_exchange_group *group = &all->groups[all->next_group];
  int slot = __builtin_ctz(~all->in_flight);
  struct dsm_exchange made = compare_pages(all, group, all->payloads[slot]);
  if (all->next_index == group->count) {
    all->next_group++;
    all->next_index = 0;
  }
  if (!made.length) return;
  made.request = ++all->fast_path->last_request;
  all->window[slot] = made;
  all->in_flight |= 1u << slot;
  const struct dsm_header header = {.family = DSM_FAMILY_COHERENCE,
                                    .kind = EXCHANGE,
                                    .node = (uint16_t)all->fast_path->node,
                                    .length = made.length,
                                    .region = made.region->table->number,
                                    .count = (uint32_t)(made.end - made.first),
                                    .request = made.request,
                                    .page = made.first};
  dsm_path_send(path, made.partner, &header, all->payloads[slot], false);
}

bool dsm_exchange_advance(struct dsm_exchanges *all, struct dsm_path *path) {
  if (all->group_count) dsm_path_recorded(path);
  if (dsm_exchange_can_send(all)) send_next(all, path);
  return all->next_group == all->group_count && !all->in_flight;
}

static bool take_answer(struct dsm_exchanges *all, uint32_t sender, const struct dsm_header *answer) {
  for (uint32_t slots = all->in_flight; slots; slots &= slots - 1) {
    const struct dsm_exchange *sent = &all->window[__builtin_ctz(slots)];
    if (sent->request != answer->request) continue;
    if (sent->partner != sender || sent->page_count != answer->value) return false;
    all->in_flight &= ~(1u << __builtin_ctz(slots));
    return true;
  }
  return false;
}

/* ---- the receiver ---- */

static struct dsm_carried_region *find_carried(const struct dsm_exchanges *all, uint32_t number) {
  for (uint32_t i = 0; i < all->group_count; i++) {
    if (all->groups[i].region->table->number == number) return all->groups[i].region;
  }
  return NULL;
}

/* Ordering rule 86.  A region with pins is never steady. */
static bool are_usable(const region_t *table, uint32_t node, uint32_t partner, const uint64_t *runs, int64_t count) {
  for (const uint64_t *run = runs; run < runs + 2 * count; run += 2) {
    for (uint64_t page = run[0]; page < run[0] + run[1]; page++) {
      if (table->states[page] != SHARED && table->states[page] != EXCLUSIVE) return false;
      uint32_t home = directory_of(table, page);
      if (home != partner && (home != node || table->copysets[page] != BIT(partner))) return false;
    }
  }
  return true;
}

/* Ordering rule 83.  The payload changes pages in [first, end). */
static bool crosses_own(const struct dsm_exchanges *all, const struct dsm_carried_region *region, uint64_t first,
                        uint64_t end, const uint8_t *payload, uint32_t length) {
  uint64_t runs[2 * PAYLOAD_RUNS];
  for (uint32_t slots = all->in_flight; slots; slots &= slots - 1) {
    int slot = __builtin_ctz(slots);
    const struct dsm_exchange *own = &all->window[slot];
    if (own->region != region || own->end <= first || end <= own->first) continue;
    if (dsm_patch_overlap(shift_of(region->table), payload, length, all->payloads[slot], own->length, runs))
      return true;
  }
  return false;
}

/* Do the bookkeeping of Exchanges._apply, except for the credit for updates, and return the number of pages. */
static uint64_t note_received(struct dsm_carried_region *region, uint32_t partner, const uint64_t *runs,
                              int64_t count) {
  uint64_t pages = 0;
  for (const uint64_t *run = runs; run < runs + 2 * count; run += 2) {
    for (uint64_t page = run[0]; page < run[0] + run[1]; page++, pages++) {
      region->sources[page] = (uint16_t)(partner + 1);
      region->streaks[page] = 0;
      log_change(region, region->received, page);
    }
  }
  return pages;
}

static bool take_exchange(struct dsm_exchanges *all, struct dsm_path *path, uint32_t sender,
                          const struct dsm_header *header, const uint8_t *payload) {
  struct dsm_carried_region *region = find_carried(all, header->region);
  if (!region || header->node != sender || !is_peer(all->fast_path, sender)) return false;
  if (header->flags || header->length > DSM_INLINE_BYTES) return false;
  const region_t *table = region->table;
  uint64_t runs[2 * PAYLOAD_RUNS], first = header->page, end = first + header->count;
  int64_t count = dsm_patch_runs(table->pages, shift_of(table), payload, header->length, runs);
  if (count <= 0 || first != runs[0] || end != runs[2 * count - 2] + runs[2 * count - 1]) return false;
  if (!are_usable(table, all->fast_path->node, sender, runs, count)) return false;
  if (crosses_own(all, region, first, end, payload, header->length)) return false;

  dsm_patch_both(table->frames, region->twins, region->twin_states, shift_of(table), payload, header->length);
  struct dsm_header answer = *header;
  answer.kind = DIFFED;
  answer.length = 0;
  answer.value = note_received(region, sender, runs, count);
  dsm_path_send(path, sender, &answer, NULL, false);
  dsm_path_recorded(path);
  return true;
}

bool dsm_exchange_receive(struct dsm_exchanges *all, struct dsm_path *path, uint32_t sender,
                          const struct dsm_header *header, const uint8_t *payload) {
  if (header->kind == DIFFED) return take_answer(all, sender, header);
  return header->kind == EXCHANGE && !all->is_checked && take_exchange(all, path, sender, header, payload);
}
