/* Questions to the manager.  A thread posts its question in a slot of its worker's control block and waits for the
 * answer there.
 *
 * The signal handler asks for pages in this way (handler.c), and Python code for everything else (dsm_call_begin).
 *
 * The number of a call combines its slot with the worker's generation.  After a restart of the worker, the same slot
 * may belong to another thread.  A call from before the restart then ends with the status `closed` and does not free
 * the slot.
 */
#include "common/signal_safe/local_barrier.h"
#include "worker/signal_safe/profile/timer.h"
#include "worker/signal_safe/races/sampler.h"
#include "worker/worker.h"

#include <poll.h>

#define PEER_SPIN_FACTOR 20 /* an answer from another node takes longer */
#define SLICE_NS 100000000u /* a sleeping thread checks the state of the worker this often */

/* ---- posting ---- */

SIGNAL_SAFE static int take_free_slot(void) {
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
  while ((slot = take_free_slot()) < 0) {
    dsm_check_manager();
    if (load_ordered(&dsm_worker.lost)) *status = DSM_STATUS_NODE_LOST;
    if (load_ordered(&dsm_worker.ended)) *status = DSM_STATUS_CLOSED;
    if (*status) return -1;
    sched_yield();
  }
  return slot;
}

SIGNAL_SAFE void dsm_slot_free(uint32_t slot) {
  store_release(&dsm_worker.control_block->slots[slot].state, DSM_SLOT_FREE);
  atomic_fetch_and(&dsm_worker.control_block->used[slot / 64], ~(UINT64_C(1) << slot % 64));
}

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

/* The manager collects the slot after the next dsm_ring. */
SIGNAL_SAFE static void submit(uint32_t number, uint32_t op, uint32_t object, const uint64_t abc[3], uint64_t ip) {
  fill_slot(number, op, object, abc, ip);
  atomic_fetch_or(&dsm_worker.control_block->pending[number / 64], UINT64_C(1) << number % 64);
}

SIGNAL_SAFE void dsm_slot_post(uint32_t number, uint32_t op, uint32_t object, const uint64_t abc[3], uint64_t ip) {
  submit(number, op, object, abc, ip);
  dsm_ring();
}

/* ---- calls that wait in a local barrier (local_barrier.h) ---- */

/* Returns false if the slot's call cannot have a seat. */
SIGNAL_SAFE static bool find_seat(const struct dsm_slot *slot, uint16_t *waiter) {
  uint32_t identity = load_relaxed(&dsm_worker.control_block->identity);
  *waiter = (uint16_t)((identity - 1) * DSM_SLOTS + (slot - dsm_worker.control_block->slots));
  return identity && slot->op == DSM_OP_BARRIER_WAIT;
}

enum seating { NO_SEAT, SEATED, SEATED_AND_REPORTED };

static enum seating take_seat(uint32_t number, uint32_t object, const uint64_t abc[3]) {
  fill_slot(number, DSM_OP_BARRIER_WAIT, object, abc, 0);
  uint16_t waiter;
  if (!find_seat(&dsm_worker.control_block->slots[number], &waiter)) return NO_SEAT;
  int arrival = dsm_local_barrier_arrive(&dsm_worker.node->local_barriers, waiter, object, abc[0], abc[1], dsm_now(),
                                         abc[2] == DSM_WITH_VALUE);
  if (arrival <= 0) return arrival ? NO_SEAT : SEATED;
  /* The report needs its own slot, because the manager may answer the call before it collects the report. */
  uint32_t status = 0;
  int report = dsm_slot_take(&status);
  if (report >= 0) submit((uint32_t)report, DSM_OP_GATHERED, object, abc, 0);
  return SEATED_AND_REPORTED;
}

/* The result, if this is a call whose local round is complete; otherwise negative. */
SIGNAL_SAFE static int64_t local_result(const struct dsm_slot *slot) {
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
  int64_t index = local_result(slot);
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
  if (timeout_ns >= 0 && (uint64_t)timeout_ns < spin_ns) spin_ns = (uint64_t)timeout_ns;
  for (uint64_t now = start; dsm_poll_again(&now, start + spin_ns);) {
    if (is_over(slot, generation, status, result)) return 1;
  }
  for (;;) {
    uint64_t waited = dsm_now() - start, slice = SLICE_NS;
    if (timeout_ns >= 0 && waited >= (uint64_t)timeout_ns) return 0;
    if (timeout_ns >= 0 && (uint64_t)timeout_ns - waited < slice) slice = (uint64_t)timeout_ns - waited;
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

/* ---- calls from Python ---- */

#define STAMP_SHIFT 8
#define STAMPS 0x7fffffu

_Static_assert(DSM_SLOTS == 1 << STAMP_SHIFT, "a call's number consists of its slot and its stamp");

/* Never 0: a number without a stamp is valid in every generation. */
static uint32_t stamp_of(uint32_t generation) { return generation % STAMPS + 1; }

/* Returns false if the call is from before a restart of the worker. */
static bool find_slot(uint32_t call, uint32_t generation, uint32_t *slot) {
  uint32_t stamp = call >> STAMP_SHIFT;
  *slot = call % DSM_SLOTS;
  return stamp == 0 || stamp == stamp_of(generation);
}

static int post_call(uint32_t op, uint32_t object, const uint64_t abc[3], bool is_early) {
  uint32_t generation = load_ordered(&dsm_worker.generation);
  int slot = take_free_slot();
  if (slot < 0) return slot;
  if (op == DSM_OP_BARRIER_WAIT) add_relaxed(&dsm_worker.control_block->arrivals[object % DSM_LOCAL_BARRIERS], 1);
  if (is_early) store_relaxed(&dsm_worker.control_block->slots[slot].is_early, true);
  enum seating seating = op == DSM_OP_BARRIER_WAIT ? take_seat((uint32_t)slot, object, abc) : NO_SEAT;
  if (seating == NO_SEAT) submit((uint32_t)slot, op, object, abc, 0);
  if (seating != SEATED && !is_early) dsm_ring();
  return (int)(stamp_of(generation) << STAMP_SHIFT | (uint32_t)slot);
}

/* An early call does not wake the manager, and enters the wait log only in continue_early_call. */
static int begin_call(uint32_t op, uint32_t object, const uint64_t abc[3], bool is_early) {
  if (op < DSM_OP_CALL) return -EINVAL;
  if (!dsm_worker_runs()) return -ESRCH;
  bool is_timed = !is_early && dsm_is_timing() && dsm_time_call(op, object, abc);
  if (dsm_is_sampling) dsm_sampler_before_call(op & ~DSM_OP_NO_REPLY, object, abc[2]);
  if (dsm_is_among(op & ~DSM_OP_NO_REPLY, DSM_RELEASING_CALLS)) {
    dsm_self_invalidate();
    dsm_protect_logged();
  }
  if (is_timed) dsm_timer_unmapped();
  int call = post_call(op, object, abc, is_early);
  if (is_timed) dsm_timer_stop();
  return call;
}

int dsm_call_begin(uint32_t op, uint32_t object, uint64_t a, uint64_t b, uint64_t c) {
  return begin_call(op, object, (const uint64_t[]){a, b, c}, false);
}

int dsm_call_post(uint32_t op, uint32_t object, uint64_t a, uint64_t b, uint64_t c) {
  int call = dsm_call_begin(op | DSM_OP_NO_REPLY, object, a, b, c);
  return call < 0 ? call : 0;
}

int dsm_call_wait(uint32_t call, int64_t timeout_ns, uint32_t *status, uint64_t *result) {
  uint32_t generation = load_ordered(&dsm_worker.generation), slot;
  if (!find_slot(call, generation, &slot)) {
    *status = DSM_STATUS_CLOSED;
    *result = 0;
    return 1;
  }
  const struct dsm_slot *own = dsm_worker.control_block ? &dsm_worker.control_block->slots[slot] : NULL;
  bool is_timed = own && dsm_is_timing() && dsm_time_call(own->op, own->object, NULL);
  int outcome = dsm_slot_wait(slot, generation, timeout_ns, true, status, result);
  if (!own) return outcome;
  if (dsm_is_timing()) dsm_timer_answered(outcome == 1 && !*status && dsm_is_among(own->op, DSM_WAITING_CALLS));
  if (is_timed) dsm_timer_stop();
  return outcome;
}

void dsm_call_end(uint32_t call) {
  uint32_t slot;
  if (!dsm_worker.control_block || !find_slot(call, load_ordered(&dsm_worker.generation), &slot)) return;
  const struct dsm_slot *own = &dsm_worker.control_block->slots[slot];
  bool is_done = load_acquire(&own->state) == DSM_SLOT_DONE, answered = is_done || local_result(own) >= 0;
  if (dsm_is_sampling) dsm_sampler_after_call(own->op, own->object, own->c, is_done ? !own->status : answered);
  /* Until the manager has answered, it may still write to the slot.  So the slot stays taken, unless it never
   * answers. */
  if (answered || load_ordered(&dsm_worker.lost) || load_ordered(&dsm_worker.ended)) dsm_slot_free(slot);
}

#define BRIEF_NS 10000000 /* dsm/worker/synchronization/objects.py */

/* Sets `result` only if the call succeeds soon. */
static void wait_briefly(int call, uint64_t *result) {
  uint32_t status;
  uint64_t answer;
  if (dsm_call_wait((uint32_t)call, BRIEF_NS, &status, &answer) == 1 && !status) *result = answer;
}

uint64_t dsm_call_try(uint32_t op, uint32_t object, int64_t a, int64_t b, uint64_t c) {
  /* Python limits the number of waiting threads. */
  if (!dsm_worker_runs() || load_relaxed(&dsm_worker.control_block->used[1])) return 0;
  uint64_t result = UINT64_C(1) << 63; /* becomes 0 below, so a call without a result goes to Python */
  int call = dsm_call_begin(op, object, (uint64_t)a, (uint64_t)b, c);
  if (call < 0) return 0;
  wait_briefly(call, &result);
  result += UINT64_C(1) << 63;
  if (result <= UINT32_MAX) return (uint64_t)call;
  dsm_call_end((uint32_t)call);
  return result;
}

void dsm_party_init(struct dsm_party *party, uint32_t object, uint64_t token, uint32_t kind, enum dsm_value_use use) {
  *party = (struct dsm_party){token, object, kind, load_ordered(&dsm_worker.generation), -1, -1, use};
}

/* Returns the call, or a negative number if Python must make it. */
static int arrive(const struct dsm_party *party, bool is_early) {
  if (!dsm_worker_runs() || party->generation != load_ordered(&dsm_worker.generation)) return -EAGAIN;
  /* Python keeps track of absent ranks, and limits the number of waiting threads. */
  if (load_relaxed(&dsm_worker.node->replicated) || load_relaxed(&dsm_worker.control_block->used[1])) return -EAGAIN;
  if (party->unfinished >= 0) return -EAGAIN; /* this is a signal handler */
  const uint64_t abc[3] = {party->token, party->kind, party->use == DSM_BRINGS_VALUE ? DSM_WITH_VALUE : 0};
  return begin_call(DSM_OP_BARRIER_WAIT, party->object, abc, is_early);
}

void dsm_party_arrive_early(struct dsm_party *party) {
  if (dsm_worker_runs() && load_relaxed(&dsm_worker.node->has_peers)) party->early = arrive(party, true);
}

static int continue_early_call(struct dsm_party *party) {
  int call = party->early;
  party->early = -1;
  uint32_t slot;
  if (!dsm_worker_runs() || !find_slot((uint32_t)call, load_ordered(&dsm_worker.generation), &slot)) return call;
  store_relaxed(&dsm_worker.control_block->slots[slot].is_early, false);
  bool is_timed = dsm_is_timing() && dsm_timer_start(DSM_WAIT_BARRIER, party->object);
  dsm_ring(); /* the manager usually has the call already, but must poll for the end of the round */
  if (is_timed) dsm_timer_stop();
  return call;
}

int dsm_party_meet(struct dsm_party *party) {
  int call = party->early < 0 ? arrive(party, false) : continue_early_call(party);
  if (call < 0) return -EAGAIN;
  uint64_t result = UINT64_MAX;
  wait_briefly(call, &result);
  if (party->use != DSM_NO_VALUES) result ^= DSM_HAS_VALUES; /* Python reports unexpected values */
  if (result > INT32_MAX) {
    party->unfinished = call;
    return -EINPROGRESS;
  }
  dsm_call_end((uint32_t)call);
  return (int)result;
}

int dsm_party_take(struct dsm_party *party) {
  int call = party->unfinished;
  party->unfinished = -1;
  return call;
}

void dsm_value_write(const char *value, uint32_t length) {
  uint32_t identity = dsm_worker_runs() ? load_relaxed(&dsm_worker.control_block->identity) : 0;
  if (!identity) return;
  struct dsm_value *own = dsm_value_of(&dsm_worker.node->local_barriers, identity - 1);
  own->length = length = length <= DSM_VALUE_BYTES ? length : 0;
  memcpy(own->bytes, value, length);
}

uint32_t dsm_round_buffer_read(uint32_t offset, char *to, uint32_t room) {
  if (!dsm_worker_runs()) return 0;
  const struct dsm_round_buffer *round_buffer = dsm_round_buffer_at(&dsm_worker.node->local_barriers, offset);
  uint32_t length = *(const volatile uint32_t *)&round_buffer->length;
  if (length > room) return 0;
  memcpy(to, round_buffer->bytes, length);
  return length;
}
