/* Hold times: how long a node keeps a page that it has just received, even if others request it (ordering rule 42).
 *
 * A page is held until the waiting thread has mapped it, and then for a further `hold_ns`, so that the thread's
 * instruction can complete (Mirage: Fleisch and Popek, 1989, section 3.2).
 *
 * One instruction may need several pages at the same time (a copy across a page boundary, `rep movs`).  If it loses one
 * of them while it is waiting for another, it keeps faulting on each in turn.  The node then holds the instruction's
 * lower pages while it is waiting for a higher one.  This is like acquiring locks in ascending order, so it cannot
 * deadlock, and at least one instruction always completes.  Pages are ordered by region, then by number.
 */
#include "manager/sequential/roles.h"

#define MOST_CYCLES 8 /* ordinary programs also return to a page now and then */
#define REGION_SHIFT 44

static void hold(protocol_t *protocol, const struct dsm_fault *fault, uint64_t key, enum dsm_hold_state state) {
  uint64_t until = protocol->now + (state == DSM_HOLD_KEPT ? protocol->kept_ns : protocol->unmapped_ns);
  uint64_t region = key >> REGION_SHIFT, page = key - (region << REGION_SHIFT);
  *APPEND(protocol->holds) = (struct dsm_hold){region, page, fault->waiter, fault->worker, until, state};
}

static uint64_t key_of(const struct dsm_fault *fault) { return fault->region << REGION_SHIFT | fault->page; }

/* Move the record of a fault's instruction to the front.  It starts afresh after each synchronization. */
static struct dsm_instruction *instruction_of(protocol_t *protocol, const struct dsm_fault *fault) {
  struct dsm_instruction *all = protocol->instructions, *found = all;
  while (found < all + LENGTH(protocol->instructions) - 1 && (found->worker != fault->worker || found->ip != fault->ip))
    found++;
  struct dsm_instruction it = *found;
  uint32_t calls = protocol->calls[fault->worker % LENGTH(protocol->calls)];
  if (it.worker != fault->worker || it.ip != fault->ip || it.calls != calls)
    it = (struct dsm_instruction){.worker = fault->worker, .ip = fault->ip, .calls = calls};
  memmove(all + 1, all, (size_t)(found - all) * sizeof it);
  all[0] = it;
  return all;
}

void dsm_keep_pages(protocol_t *protocol, const struct dsm_fault *fault) {
  struct dsm_instruction *it = instruction_of(protocol, fault);
  uint64_t key = key_of(fault);
  size_t age = 0;
  while (age < LENGTH(it->pages) - 1 && it->pages[age] != key) age++;
  if (!age) return;
  it->cycles = it->pages[age] == key ? it->cycles + 1 : 0;
  memmove(it->pages + 1, it->pages, age * sizeof key);
  it->pages[0] = key;
  for (size_t i = 1; it->cycles > MOST_CYCLES && i < LENGTH(it->pages); i++) {
    if (it->pages[i] && it->pages[i] < key) hold(protocol, fault, it->pages[i], DSM_HOLD_KEPT);
  }
}

void dsm_hold_page(protocol_t *protocol, const struct dsm_fault *fault) {
  EACH(it, protocol->holds) {
    if (it->waiter == fault->waiter && it->state == DSM_HOLD_KEPT) it->state = DSM_HOLD_GRANTED;
  }
  hold(protocol, fault, key_of(fault), DSM_HOLD_GRANTED);
}

void dsm_start_hold(protocol_t *protocol, uint64_t waiter, uint64_t time) {
  EACH(it, protocol->holds) {
    if (it->waiter != waiter || it->state != DSM_HOLD_GRANTED) continue;
    it->state = DSM_HOLD_MAPPED;
    it->until = time + protocol->hold_ns;
  }
}

void dsm_worker_called(protocol_t *protocol, uint64_t worker) {
  protocol->calls[worker % LENGTH(protocol->calls)]++;
  REMOVE_IF(it, protocol->holds, it->worker == worker && it->state == DSM_HOLD_MAPPED);
}

void dsm_worker_left(protocol_t *protocol, uint64_t worker) { REMOVE_IF(it, protocol->holds, it->worker == worker); }

/* An unmapped page stays held for at least `hold_ns`, and an earlier attempt could preempt the thread that must map
 * it. */
bool dsm_is_held(protocol_t *protocol, const message_t *pages) {
  EACH(it, protocol->holds) {
    if (!contains(pages, it->region, it->page)) continue;
    wake_at(protocol, it->state == DSM_HOLD_GRANTED ? protocol->now + protocol->hold_ns : it->until);
    return true;
  }
  return false;
}
