/* The synchronization calls, and how they order memory accesses (dsm/protocol/wire/calls.py gives the reasons).
 *
 * Python calls the dsm_call_ functions too.  tests/native/test_calls.py compares the numbers with Python's.
 */
#ifndef DSM_CALLS_H
#define DSM_CALLS_H

#include <stdbool.h>
#include <stdint.h>

#define DSM_OP_LOCK_ACQUIRE 32u
#define DSM_OP_LOCK_RELEASE 33u
#define DSM_OP_BARRIER_WAIT 34u
#define DSM_OP_ATOMIC_LOAD 35u
#define DSM_OP_ATOMIC_STORE 36u
#define DSM_OP_ATOMIC_ADD 37u
#define DSM_OP_ATOMIC_EXCHANGE 38u
#define DSM_OP_ATOMIC_COMPARE_EXCHANGE 39u
#define DSM_OP_BARRIER_RESET 40u
#define DSM_OP_BARRIER_ABORT 41u
#define DSM_OP_RW_READ 42u
#define DSM_OP_RW_WRITE 43u
#define DSM_OP_RW_RELEASE 44u
#define DSM_OP_SEMAPHORE_ACQUIRE 45u
#define DSM_OP_SEMAPHORE_RELEASE 46u
#define DSM_OP_CANCEL 48u
#define DSM_OP_EVENT_SET 49u
#define DSM_OP_EVENT_CLEAR 50u
#define DSM_OP_EVENT_IS_SET 51u
#define DSM_OP_EVENT_WAIT 52u
#define DSM_OP_CONDITION_WAIT 53u
#define DSM_OP_CONDITION_NOTIFY 54u

#define DSM_STATUS_CLOSED 1u    /* the region or the worker is closed */
#define DSM_STATUS_NODE_LOST 2u /* the manager has died */
#define DSM_STATUS_LIMIT 5u     /* no memory map is left */
#define DSM_STATUS_NOT_OWNER 6u
#define DSM_STATUS_CANCELLED 7u
#define DSM_STATUS_OWNER_DIED 9u
#define DSM_STATUS_USAGE 10u

/* Sets of calls. */
#define DSM_CALL(name) (UINT64_C(1) << DSM_OP_##name)
#define DSM_RELEASING_CALLS                                                                               \
  (DSM_CALL(LOCK_RELEASE) | DSM_CALL(RW_RELEASE) | DSM_CALL(BARRIER_WAIT) | DSM_CALL(BARRIER_RESET) |     \
   DSM_CALL(BARRIER_ABORT) | DSM_CALL(SEMAPHORE_RELEASE) | DSM_CALL(EVENT_SET) | DSM_CALL(EVENT_CLEAR) |  \
   DSM_CALL(CONDITION_WAIT) | DSM_CALL(ATOMIC_STORE) | DSM_CALL(ATOMIC_ADD) | DSM_CALL(ATOMIC_EXCHANGE) | \
   DSM_CALL(ATOMIC_COMPARE_EXCHANGE))
#define DSM_ACQUIRING_CALLS                                                                                 \
  (DSM_CALL(LOCK_ACQUIRE) | DSM_CALL(RW_READ) | DSM_CALL(RW_WRITE) | DSM_CALL(BARRIER_WAIT) |               \
   DSM_CALL(SEMAPHORE_ACQUIRE) | DSM_CALL(EVENT_IS_SET) | DSM_CALL(EVENT_WAIT) | DSM_CALL(CONDITION_WAIT) | \
   DSM_CALL(ATOMIC_LOAD) | DSM_CALL(ATOMIC_ADD) | DSM_CALL(ATOMIC_EXCHANGE) | DSM_CALL(ATOMIC_COMPARE_EXCHANGE))
#define DSM_WAITING_CALLS                                                                     \
  (DSM_CALL(LOCK_ACQUIRE) | DSM_CALL(RW_READ) | DSM_CALL(RW_WRITE) | DSM_CALL(BARRIER_WAIT) | \
   DSM_CALL(SEMAPHORE_ACQUIRE) | DSM_CALL(EVENT_WAIT) | DSM_CALL(CONDITION_WAIT))

static inline bool dsm_is_among(uint32_t op, uint64_t calls) { return op < 64 && calls >> op & 1; }

#define DSM_RELAXED 1u /* operand c of a call on an atomic that orders no memory accesses */

/* True if the node must complete a memory release before it performs the call. */
static inline bool dsm_call_releases(uint32_t op, uint64_t c) {
  return c != DSM_RELAXED && dsm_is_among(op, DSM_RELEASING_CALLS);
}

/* True if the node must complete a memory acquire before it answers the call. */
static inline bool dsm_call_acquires(uint32_t op, uint64_t c) {
  return c != DSM_RELAXED && dsm_is_among(op, DSM_ACQUIRING_CALLS);
}

/* True if the call waits for other threads. */
static inline bool dsm_call_blocks(uint32_t op) { return dsm_is_among(op, DSM_WAITING_CALLS); }

/* True if the call need not wait for a home on another node.  A notifying thread has already checked that it holds the
 * lock, and its unlock follows on the same link. */
static inline bool dsm_call_ends_early(uint32_t op) { return op == DSM_OP_CONDITION_NOTIFY; }

#endif
