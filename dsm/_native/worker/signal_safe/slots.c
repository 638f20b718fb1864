/* Questions to the manager.  A thread posts its question in a slot of its worker's control block and waits for the
 * answer there.
 *
 * The signal handler asks for pages in this way (handler.c), and Python code for everything else (calls.c).
 */
#include "worker/signal_safe/profile/timer.h"
#include "worker/worker.h"

#include <poll.h>

#define PEER_SPIN_FACTOR 20 /* an answer from another node takes longer */
#define SLICE_NS 100000000u /* a sleeping thread checks the state of the worker this often */

/* ---- posting ---- */

SIGNAL_SAFE int dsm_slot_try_take(void) {
  for (uint32_t word = 0; word < DSM_SLOTS / 64; word++) {
    _Atomic uint64_t *used = &dsm_worker.control_block->used[word];
    uint64_t old = load_relaxed(used);
    while (~old) {
      uint32_t bit = (uint32_t)__builtin_ctzll(~old);
      if (atomic_compare_exchange_weak(used, &old, old | UINT64_C(1) << bit)) return (int)(word * 64 + bit);
    }
  }
  return -EAGAIN;
}

SIGNAL_SAFE int dsm_slot_take(uint32_t *status) {
  int slot;
  while ((slot = dsm_slot_try_take()) < 0) {
    dsm_check_manager();
    if (load_ordered(&dsm_worker.lost)) *status = DSM_STATUS_NODE_LOST;
    if (load_ordered(&dsm_worker.ended)) *status = DSM_STATUS_CLOSED;
    if (*status) return -1;
    sched_yield();
  }
  return slot;
}

SIGNAL_SAFE void dsm_slot_free(uint32_t slot) { dsm_free_slot_of(dsm_worker.control_block, slot); }

/* See dsm_control_block_wait for the manager's side. */
SIGNAL_SAFE void dsm_ring(void) {
  struct dsm_node_control_block *node = dsm_worker.node;
  atomic_fetch_add(&node->doorbell, 1);
  fence_ordered();
  if (!load_ordered(&node->sleeping) || !atomic_exchange(&node->sleeping, 0)) return;
  dsm_notify(dsm_worker.options.doorbell_fd);
}

/* Saves a system call for each question.  The id changes only in a forked child, which starts a new generation. */
SIGNAL_SAFE static uint64_t cached_thread_id(void) {
  THREAD_LOCAL volatile uint64_t id, id_generation;
  uint32_t generation = load_relaxed(&dsm_worker.generation);
  if (!id || id_generation != generation) {
    id = dsm_thread_id();
    id_generation = generation;
  }
  return id;
}

SIGNAL_SAFE static void fill_slot(uint32_t number, uint32_t op, uint32_t object, const uint64_t abc[3], uint64_t ip) {
  struct dsm_slot *slot = &dsm_worker.control_block->slots[number];
  store_relaxed(&slot->sleeping, 0);
  store_relaxed(&slot->since, 0);
  slot->op = op;
  slot->object = object;
  slot->a = abc[0];
  slot->b = abc[1];
  slot->c = abc[2];
  slot->ip = ip;
  slot->thread = cached_thread_id();
  if (load_relaxed(&dsm_worker.node->has_peers)) store_relaxed(&dsm_worker.control_block->processor, sched_getcpu());
  store_release(&slot->state, DSM_SLOT_POSTED);
}

SIGNAL_SAFE void dsm_slot_submit(uint32_t number, uint32_t op, uint32_t object, const uint64_t abc[3], uint64_t ip) {
  fill_slot(number, op, object, abc, ip);
  atomic_fetch_or(&dsm_worker.control_block->pending[number / 64], UINT64_C(1) << number % 64);
}

SIGNAL_SAFE void dsm_slot_post(uint32_t number, uint32_t op, uint32_t object, const uint64_t abc[3], uint64_t ip) {
  dsm_slot_submit(number, op, object, abc, ip);
  dsm_ring();
}

/* ---- calls that wait in a local barrier (local_barrier.c) ---- */

/* Returns false if the slot's call cannot have a seat. */
SIGNAL_SAFE static bool find_seat(const struct dsm_slot *slot, uint16_t *waiter) {
  uint32_t identity = load_relaxed(&dsm_worker.control_block->identity);
  *waiter = (uint16_t)((identity - 1) * DSM_SLOTS + (slot - dsm_worker.control_block->slots));
  return identity && slot->op == DSM_OP_BARRIER_WAIT;
}

enum dsm_seating dsm_slot_take_seat(uint32_t number, uint32_t object, const uint64_t abc[3]) {
  fill_slot(number, DSM_OP_BARRIER_WAIT, object, abc, 0);
  uint16_t waiter;
  if (!find_seat(&dsm_worker.control_block->slots[number], &waiter)) return NO_SEAT;
  int arrival = dsm_local_barrier_arrive(&dsm_worker.node->local_barriers, waiter, object, abc[0], abc[1], dsm_now(),
                                         abc[2] == DSM_WITH_VALUE);
  if (arrival <= 0) return arrival ? NO_SEAT : SEATED;
  /* The report needs its own slot, because the manager may answer the call before it collects the report. */
  uint32_t status = 0;
  int report = dsm_slot_take(&status);
  if (report >= 0) dsm_slot_submit((uint32_t)report, DSM_OP_GATHERED, object, abc, 0);
  return SEATED_AND_REPORTED;
}

SIGNAL_SAFE int64_t dsm_slot_local_result(const struct dsm_slot *slot) {
  uint16_t waiter;
  return find_seat(slot, &waiter) ? dsm_seat_result(&dsm_worker.node->local_barriers, waiter) : -ENOENT;
}

SIGNAL_SAFE static int sleep_at(struct dsm_slot *slot, uint64_t timeout_ns) {
  uint16_t waiter;
  int woken = find_seat(slot, &waiter) ? dsm_seat_sleep(&dsm_worker.node->local_barriers, waiter, timeout_ns) : -ENOENT;
  return woken == -ENOENT ? dsm_futex_wait(&slot->state, DSM_SLOT_POSTED, timeout_ns) : woken;
}

/* ---- waiting ---- */

SIGNAL_SAFE void dsm_slots_wake(void) {
  for (uint32_t i = 0; i < DSM_SLOTS; i++) {
    struct dsm_slot *slot = &dsm_worker.control_block->slots[i];
    if (load_ordered(&slot->state) == DSM_SLOT_POSTED) dsm_futex_wake(&slot->state);
  }
}

/* The manager's pidfd becomes readable when the manager exits. */
SIGNAL_SAFE void dsm_check_manager(void) {
  struct pollfd manager = {.fd = dsm_worker.options.manager_pidfd, .events = POLLIN};
  if (load_relaxed(&dsm_worker.lost) || manager.fd < 0) return;
  if (poll(&manager, 1, 0) != 1 || !(manager.revents & POLLIN)) return;
  store_ordered(&dsm_worker.lost, 1);
  dsm_slots_wake();
}

/* True if no manager will answer any more; sets the status with which every wait then ends. */
SIGNAL_SAFE static bool is_hopeless(uint32_t *status) {
  if (load_ordered(&dsm_worker.forked) || load_ordered(&dsm_worker.lost)) {
    *status = DSM_STATUS_NODE_LOST;
  } else if (load_ordered(&dsm_worker.ended) || !dsm_worker.control_block) {
    *status = DSM_STATUS_CLOSED;
  } else {
    return false;
  }
  return true;
}

SIGNAL_SAFE static bool is_over(struct dsm_slot *slot, uint32_t generation, uint32_t *status, uint64_t *result) {
  if (load_ordered(&dsm_worker.generation) != generation) {
    *status = DSM_STATUS_CLOSED;
    return true;
  }
  if (load_acquire(&slot->state) == DSM_SLOT_DONE) {
    *status = slot->status;
    *result = slot->result;
    return true;
  }
  if (is_hopeless(status)) return true;
  int64_t index = dsm_slot_local_result(slot);
  if (index < 0) return false;
  *status = 0;
  *result = (uint64_t)index;
  return true;
}

/* With replicas or vector times, most answers need Python in several managers, which polling would slow down. */
SIGNAL_SAFE static bool expects_quick_peers(void) {
  const struct dsm_node_control_block *node = dsm_worker.node;
  return load_relaxed(&node->has_peers) && !load_relaxed(&node->replicated) && !load_relaxed(&node->has_vector_times);
}

/* The thread spins first, then sleeps.  The manager stores the answer and `state`, then loads `sleeping`.  The thread
 * stores `sleeping`, then loads `state`, which FUTEX_WAIT does.  So either the thread sees the answer or the manager
 * wakes it.  The thread sleeps in slices, to notice when the manager has died or the worker was stopped. */
SIGNAL_SAFE int dsm_slot_wait(uint32_t number, uint32_t generation, int64_t timeout_ns, bool once, uint32_t *status,
                              uint64_t *result) {
  *result = 0;
  if (is_hopeless(status) && !dsm_worker.control_block) return 1;
  struct dsm_slot *slot = &dsm_worker.control_block->slots[number];
  if (is_over(slot, generation, status, result)) return 1;
  uint64_t start = dsm_now(), spin_ns = (uint64_t)dsm_worker.options.spin_ns;
  if (expects_quick_peers()) spin_ns *= PEER_SPIN_FACTOR;
  if (!load_relaxed(&slot->since)) store_relaxed(&slot->since, start); /* unless dsm_call_wait was called before */
  if (start - load_relaxed(&slot->since) >= SLICE_NS) spin_ns = 0;     /* a long wait must not poll in every slice */
  uint64_t limit_ns = timeout_ns < 0 ? UINT64_MAX : (uint64_t)timeout_ns;
  for (uint64_t now = start; dsm_poll_again(&now, start + dsm_min(spin_ns, limit_ns));) {
    if (is_over(slot, generation, status, result)) return 1;
  }
  for (;;) {
    uint64_t waited = dsm_now() - start;
    if (waited >= limit_ns) return 0;
    uint64_t slice = dsm_min(limit_ns - waited, SLICE_NS);
    store_ordered(&slot->sleeping, 1);
    fence_ordered();
    int woken = sleep_at(slot, slice);
    if (woken == -ETIMEDOUT) {
      dsm_check_manager();
      dsm_timer_lap();
    }
    if (is_over(slot, generation, status, result)) return 1;
    if (once && (woken == -EINTR || (woken == -ETIMEDOUT && slice == SLICE_NS))) return -EINTR;
    if (woken == -EAGAIN) sched_yield(); /* neither posted nor answered: the worker is stopping */
  }
}
