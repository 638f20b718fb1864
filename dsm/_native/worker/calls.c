/* The calls that Python makes through slots (slots.c), and a thread's repeated arrivals at a barrier.
 *
 * The number of a call combines its slot with the worker's generation.  After a restart of the worker, the same slot
 * may belong to another thread.  A call from before the restart then ends with the status `closed` and does not free
 * the slot.
 */
#include "worker/signal_safe/profile/timer.h"
#include "worker/signal_safe/races/sampler.h"
#include "worker/worker.h"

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
  int slot = dsm_slot_try_take();
  if (slot < 0) return slot;
  if (op == DSM_OP_BARRIER_WAIT) add_relaxed(&dsm_worker.control_block->arrivals[object % DSM_LOCAL_BARRIERS], 1);
  if (is_early) store_relaxed(&dsm_worker.control_block->slots[slot].is_early, true);
  enum dsm_seating seating = op == DSM_OP_BARRIER_WAIT ? dsm_slot_take_seat((uint32_t)slot, object, abc) : NO_SEAT;
  if (seating == NO_SEAT) dsm_slot_submit((uint32_t)slot, op, object, abc, 0);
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
  if (dsm_is_timing()) dsm_timer_answered(outcome == 1 && !*status && dsm_call_blocks(own->op));
  if (is_timed) dsm_timer_stop();
  return outcome;
}

void dsm_call_end(uint32_t call) {
  uint32_t slot;
  if (!dsm_worker.control_block || !find_slot(call, load_ordered(&dsm_worker.generation), &slot)) return;
  const struct dsm_slot *own = &dsm_worker.control_block->slots[slot];
  bool is_done = load_acquire(&own->state) == DSM_SLOT_DONE, answered = is_done || dsm_slot_local_result(own) >= 0;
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
