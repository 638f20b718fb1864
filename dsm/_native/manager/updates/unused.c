/* Ends the subscriptions that cost more than they save.  A wrong decision costs only time.
 *
 * Competitive updating (Karlin, Manasse, Rudolph and Sleator, 1988): a node unsubscribes once the updates that it has
 * not used have cost more than fetching the page again.  Loads leave no trace, so it has two ways to know that:
 *
 *   - No thread has synchronized since the updates arrived, so none may have read them.
 *   - The copy was DORMANT.  The node starts this test when the updates since the last known use have cost as much as
 *     the test.  A fault wakes the copy, and postpones the next test.
 *
 * A node also *yields* a page that a new writer has rewritten (displacement.c).  If it needs the page again before it
 * synchronizes, both nodes use it in one step.  It then keeps the page until it gets updates in vain.
 */
#include "manager/updates/state.h"

/* Costs are counted in these units. */
#define UNIT_BYTES 128
#define UNITS(bytes) (((bytes) + UNIT_BYTES - 1) / UNIT_BYTES)
_Static_assert(2 * UNITS(2 << 20) <= UINT16_MAX, "the counters must reach twice the largest page");
#define MESSAGE_BYTES 2048 /* a message costs at least as much time as these bytes in another one */

/* The updates that make a copy dormant, in blocks and by its `uses`.  Each is at most four times the previous one, so
 * that the wasted updates stay proportional to the used ones. */
static const uint16_t PATIENCE[] = {0, 2, 8, 32, 128, 512};
#define MOST_USES (sizeof PATIENCE / sizeof *PATIENCE - 1)

static void add_cost(uint16_t *total, uint64_t cost) { *total = (uint16_t)least(*total + cost, UINT16_MAX); }

static void leave_unused(updates_t *updates, region_t *region, uint64_t page) {
  copy_t *copy = &region->copies[page];
  region->invalidations += !(copy->flags & DSM_IS_LEAVING);
  forget_uses(copy);
  dsm_unsubscribe(updates, region, page, page + 1);
}

static bool must_keep(const region_t *region, uint64_t page) {
  uint32_t flags = region->copies[page].flags;
  return flags & (DSM_IS_PINNED | DSM_IS_PRIVATE) || (region->keeps_homes && flags & DSM_IS_OWNER) ||
         region->states[page] == LEAVING;
}

/* ---- updates ---- */

void dsm_note_use(copy_t *copy) {
  copy->uses = copy->uses == GUESSED ? NEEDED_AGAIN : copy->uses + (copy->uses < MOST_USES);
  clear_costs(copy);
  copy->flags &= ~DSM_IS_LEAVING;
}

void dsm_note_change(copy_t *copy) {
  if (copy->untested && copy->uses < NEEDED_AGAIN) copy->uses = NEEDED_AGAIN; /* as if it had passed a test */
  copy->is_new_writer = false;
  clear_costs(copy);
}

void dsm_count_update(updates_t *updates, region_t *region, uint64_t page, uint64_t bytes, struct input update) {
  copy_t *copy = &region->copies[page];
  uint64_t whole = UNITS(page_bytes(region));
  bool is_dormant = region->states[page] == DORMANT, is_counted = update.header->request;
  bool has_acquired = copy->acquires != updates->status.acquires;
  bool is_same_sender = copy->sender == (uint8_t)update.sender;
  if (has_acquired && !is_dormant) copy->unused = 0;
  /* However many nodes race for the page in one round, they cost about one copy. */
  if (!has_acquired && is_counted && !is_same_sender && copy->unused >= whole) return;
  /* The nodes that write to a page in one step count as one message, because all of them may be reading it too. */
  bool is_new_step = has_acquired || (!is_counted && is_same_sender);
  uint64_t cost = bytes + (is_new_step ? MESSAGE_BYTES * bytes / update.header->length : 0);
  copy->acquires = updates->status.acquires;
  copy->sender = (uint8_t)update.sender;
  add_cost(&copy->untested, UNITS(cost));
  add_cost(&copy->unused, UNITS(is_dormant ? cost : bytes)); /* a thread that queues for a lock sees many small ones */
  if (must_keep(region, page)) return;
  /* One page's worth may be the latest values, which a thread is about to read. */
  if (copy->unused >= 2 * whole && (is_dormant || !is_counted)) {
    copy->flags &= ~DSM_HAS_REGRETTED;
    leave_unused(updates, region, page);
  } else if (!is_dormant) {
    /* A node that writes in every step can get one more update before its own release resets the costs. */
    uint64_t patience = PATIENCE[copy->uses] * UNITS(DSM_BLOCK) + (copy->uses && copy->twin ? whole : 0);
    if (copy->untested >= patience) dsm_lower_page(updates, region, page, DORMANT);
  }
}

/* ---- new writers ---- */

void dsm_yield_page(updates_t *updates, region_t *region, uint64_t page) {
  copy_t *copy = &region->copies[page];
  if (!has_copy(region, page) || must_keep(region, page) || copy->flags & DSM_HAS_REGRETTED) return;
  if (copy->twin && dsm_differs(copy->twin)) return; /* both nodes are writing to it */
  copy->flags |= DSM_HAS_YIELDED;
  copy->acquires = updates->status.acquires;
  leave_unused(updates, region, page);
}

void dsm_note_return(updates_t *updates, copy_t *copy) {
  if (copy->flags & DSM_HAS_YIELDED && copy->acquires == updates->status.acquires) copy->flags |= DSM_HAS_REGRETTED;
  copy->flags &= ~DSM_HAS_YIELDED;
}
