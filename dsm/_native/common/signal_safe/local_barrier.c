/* Local barriers: where the threads of one node arrive at a tree barrier.  They are part of the node control block.
 *
 * A thread fills in the seat that belongs to its slot, then adds the seat to the local barrier with one
 * compare-and-swap.  So a worker that dies or stops has either arrived or not, and holds no lock.  The manager does not
 * collect the slot.
 *
 * If all parties are on this node (`is_local`), the last thread starts the next round and wakes the others.  Otherwise
 * it posts DSM_OP_GATHERED, and the manager answers in the slots once all nodes have arrived (tree_barrier.c).
 *
 * The manager can close a local barrier at any time.  It then treats the seated threads as if it had collected their
 * slots.
 */
#include "common/shared.h"

/* The parts of a local barrier's state.  The round keeps counting when it is reused for another tree barrier. */
#define OPEN (UINT64_C(1) << 63)
static uint32_t count_of(uint64_t state) { return (uint32_t)((state & ~OPEN) >> 48); }
static uint16_t latest_of(uint64_t state) { return (uint16_t)(state >> 32); }
SIGNAL_SAFE static uint32_t round_of(uint64_t state) { return (uint32_t)state; }
SIGNAL_SAFE static uint64_t tag_of(uint32_t round) { return round + UINT64_C(1); }

SIGNAL_SAFE static struct dsm_seat *seat_of(struct dsm_local_barriers *all, uint16_t waiter) {
  return &all->seats[waiter % DSM_SLOTS][waiter / DSM_SLOTS];
}

SIGNAL_SAFE static struct dsm_local_barrier *local_barrier_of(struct dsm_local_barriers *all, uint32_t object) {
  return &all->local_barriers[object % DSM_LOCAL_BARRIERS];
}

/* Threads sleep on the round, which is the first half of the state. */
SIGNAL_SAFE static _Atomic uint32_t *futex_of(struct dsm_local_barrier *local_barrier) {
  return (void *)&local_barrier->state;
}

static void wake_sleepers(struct dsm_local_barrier *local_barrier) {
  if (load_ordered(&local_barrier->sleepers)) dsm_futex_wake(futex_of(local_barrier));
}

/* ---- values (values.h) ---- */

struct dsm_value *dsm_value_of(struct dsm_local_barriers *all, uint32_t worker) { return &all->values[worker]; }

struct dsm_round_buffer *dsm_round_buffer_at(struct dsm_local_barriers *all, uint32_t offset) {
  return (void *)(all->round_buffers + offset);
}

uint32_t dsm_value_append(struct dsm_local_barriers *all, uint32_t worker, uint8_t *to, uint32_t used, uint32_t room) {
  uint32_t length = *(volatile uint32_t *)&all->values[worker].length; /* another process can change it */
  if (length > DSM_VALUE_BYTES || length > room - used) return used;
  memcpy(to + used, all->values[worker].bytes, length);
  return used + length;
}

void dsm_round_buffer_write(struct dsm_round_buffer *buffer, uint32_t room, const void *values, uint32_t length) {
  if (length > room) length = 0;
  memcpy(buffer->bytes, values, length);
  buffer->length = length;
}

/* ---- workers ---- */

static bool expects(struct dsm_local_barrier *local_barrier, uint64_t state, uint32_t object, uint32_t worker,
                    uint64_t kind) {
  return state & OPEN && load_acquire(&local_barrier->object) == object &&
         count_of(state) < load_acquire(&local_barrier->quota) &&
         load_acquire(&local_barrier->kinds[worker]) - UINT64_C(1) == kind && kind < UINT8_MAX;
}

/* The last thread of a local round does this before it ends the round.  All parties have left the previous one. */
static void collect_values(struct dsm_local_barriers *all, struct dsm_local_barrier *local_barrier, uint64_t state,
                           uint16_t waiter) {
  if (load_relaxed(&local_barrier->offered) != tag_of(round_of(state))) return;
  struct dsm_round_buffer *buffer = dsm_round_buffer_at(all, load_acquire(&local_barrier->buffer_offset));
  uint32_t used = 0, room = load_acquire(&local_barrier->buffer_room);
  /* This thread may have been stopped for so long that the local barrier now belongs to another tree barrier. */
  if (load_ordered(&local_barrier->state) != state) return;
  for (uint32_t left = count_of(state) + 1; left--; waiter = seat_of(all, waiter)->previous) {
    if (seat_of(all, waiter)->has_value) used = dsm_value_append(all, waiter / DSM_SLOTS, buffer->bytes, used, room);
  }
  if (used) buffer->length = used; /* otherwise, the tag is from before the round wrapped around */
  store_relaxed(&local_barrier->collected, used ? tag_of(round_of(state)) : 0);
}

int dsm_local_barrier_arrive(struct dsm_local_barriers *all, uint16_t waiter, uint32_t object, uint64_t token,
                             uint64_t kind, uint64_t now, bool has_value) {
  struct dsm_local_barrier *local_barrier = local_barrier_of(all, object);
  struct dsm_seat *seat = seat_of(all, waiter);
  seat->token = token;
  seat->since = now;
  seat->object = object;
  seat->has_value = has_value;
  uint64_t state = load_ordered(&local_barrier->state);
  while (expects(local_barrier, state, object, waiter / DSM_SLOTS, kind)) {
    uint64_t count = count_of(state) + 1;
    bool is_last = count == load_acquire(&local_barrier->quota), is_local = load_acquire(&local_barrier->is_local);
    seat->round = round_of(state);
    seat->position = (uint16_t)count_of(state);
    seat->previous = latest_of(state);
    store_relaxed(&seat->is_local, is_local);
    if (has_value) store_relaxed(&local_barrier->offered, tag_of(round_of(state)));
    if (is_last && is_local) collect_values(all, local_barrier, state, waiter);
    uint64_t next = is_last && is_local ? round_of(state + 1) : count << 48 | (uint64_t)waiter << 32 | round_of(state);
    if (!atomic_compare_exchange_weak(&local_barrier->state, &state, OPEN | next)) continue;
    if (is_last && is_local) wake_sleepers(local_barrier);
    return is_last && !is_local;
  }
  store_relaxed(&seat->is_local, false);
  return -ENOENT;
}

/* Closing a local barrier also ends its round, but clears `is_local` first.  So the order of the two loads matters. */
SIGNAL_SAFE int64_t dsm_seat_result(struct dsm_local_barriers *all, uint16_t waiter) {
  struct dsm_seat *seat = seat_of(all, waiter);
  struct dsm_local_barrier *local_barrier = local_barrier_of(all, seat->object);
  if (round_of(load_ordered(&local_barrier->state)) == seat->round || !load_ordered(&seat->is_local)) return -EAGAIN;
  return seat->position | (load_relaxed(&local_barrier->collected) == tag_of(seat->round) ? DSM_HAS_VALUES : 0);
}

SIGNAL_SAFE int dsm_seat_sleep(struct dsm_local_barriers *all, uint16_t waiter, uint64_t timeout_ns) {
  struct dsm_seat *seat = seat_of(all, waiter);
  if (!load_ordered(&seat->is_local)) return -ENOENT;
  struct dsm_local_barrier *local_barrier = local_barrier_of(all, seat->object);
  atomic_fetch_add(&local_barrier->sleepers, 1);
  int woken = dsm_futex_wait(futex_of(local_barrier), seat->round, timeout_ns);
  /* If the worker has attached again meanwhile, this is another node's control block. */
  uint32_t sleepers = load_ordered(&local_barrier->sleepers);
  while (sleepers && !atomic_compare_exchange_weak(&local_barrier->sleepers, &sleepers, sleepers - 1)) continue;
  return woken;
}

/* ---- the manager ---- */

void dsm_local_barrier_restart(struct dsm_local_barriers *all, uint32_t object) {
  struct dsm_local_barrier *local_barrier = local_barrier_of(all, object);
  store_ordered(&local_barrier->state, OPEN | round_of(load_ordered(&local_barrier->state) + 1));
}

void dsm_local_barrier_open(struct dsm_local_barriers *all, uint32_t object, uint32_t quota, const uint8_t *kinds,
                            int is_local, uint32_t buffer_offset, uint32_t buffer_room) {
  struct dsm_local_barrier *local_barrier = local_barrier_of(all, object);
  store_release(&local_barrier->object, object);
  store_release(&local_barrier->quota, quota);
  store_release(&local_barrier->is_local, is_local != 0);
  store_release(&local_barrier->buffer_offset, buffer_offset);
  store_release(&local_barrier->buffer_room, buffer_room);
  for (uint32_t worker = 0; worker < DSM_WORKERS; worker++) store_release(&local_barrier->kinds[worker], kinds[worker]);
  dsm_local_barrier_restart(all, object);
}

uint32_t dsm_local_barrier_list(struct dsm_local_barriers *all, uint32_t object, struct dsm_seated *out,
                                uint32_t room) {
  uint64_t state = load_ordered(&local_barrier_of(all, object)->state);
  uint32_t count = count_of(state) < room ? count_of(state) : room;
  uint16_t waiter = latest_of(state);
  for (uint32_t position = count; position--;) {
    const struct dsm_seat *seat = seat_of(all, waiter);
    out[position] = (struct dsm_seated){seat->token, seat->since, waiter, seat->has_value};
    waiter = seat->previous;
  }
  return count;
}

uint32_t dsm_local_barrier_close(struct dsm_local_barriers *all, uint32_t object, struct dsm_seated *out,
                                 uint32_t room) {
  struct dsm_local_barrier *local_barrier = local_barrier_of(all, object);
  uint64_t state = atomic_fetch_and(&local_barrier->state, ~OPEN);
  uint32_t count = dsm_local_barrier_list(all, object, out, room);
  for (uint32_t i = 0; i < count; i++) store_ordered(&seat_of(all, out[i].waiter)->is_local, false);
  store_ordered(&local_barrier->state, round_of(state + 1));
  wake_sleepers(local_barrier);
  return count;
}
