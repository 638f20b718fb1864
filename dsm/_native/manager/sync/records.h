/* Locks, semaphores, events and atomics at their home.  build_shim.py passes these declarations to cffi.
 *
 * A *record* is the state of one object.  Python owns it (dsm/protocol/sync/records.py), and calls the same steps as
 * the fast path (fast_sync.c).  Python also ends cancelled calls, removes departed workers, and lends locks.
 */
#ifndef DSM_RECORDS_H
#define DSM_RECORDS_H

#include <stdint.h>

enum dsm_record_kind { DSM_RECORD_NONE, DSM_RECORD_LOCK, DSM_RECORD_SEMAPHORE, DSM_RECORD_ATOMIC, DSM_RECORD_EVENT };

/* A call with its operands.  Except for atomics, `a` is the thread's token. */
struct dsm_caller {
  uint32_t node, ticket, worker;
  uint64_t a, b, since;
  uint64_t condition, arrivals; /* of a notified thread (lock.py) */
  uint32_t op;
  uint32_t slot, is_relaxed; /* kept only for threads of this node */
  uint32_t status;           /* of the reply */
  uint64_t result;
};

struct dsm_callers {
  struct dsm_caller *at;
  uint32_t count, room;
  uint64_t handovers, most_handovers; /* in a fair queue: within one node, in a row */
};

struct dsm_record {
  enum dsm_record_kind kind;
  uint64_t value; /* the atomic's word, the event's flag, the free units, or the cause of an owner's death */
  struct dsm_callers waiting; /* at the home, the queue; elsewhere, the calls that have no reply yet */
  struct dsm_callers holders; /* the thread with the lock, or the workers with `b` units of a bounded semaphore */
  /* The results of the latest step: */
  struct dsm_callers replies;
  _Bool has_earned_loan; /* by the thread that it has granted the lock to */
  /* A semaphore: */
  _Bool is_bounded;
  uint64_t max_units;
  /* A lock: */
  _Bool has_died;                     /* the next owner gets OWNER_DIED */
  _Bool has_conditions, has_sleepers; /* it is never lent; threads are waiting for a notification */
  int32_t last_node;                  /* that got it; -1 at first */
  uint64_t streak, loan_streak;       /* grants in a row to that node, and how many earn a loan */
  /* Only for the fast path: */
  uint32_t number, home, convoy;
  _Bool is_open; /* a worker of this node has opened the object */
};

void dsm_record_free_lists(struct dsm_record *record);

void dsm_callers_append(struct dsm_callers *list, const struct dsm_caller *caller);
struct dsm_caller dsm_callers_take(struct dsm_callers *list, uint32_t at);
/* Queue a caller behind the others of its node. */
void dsm_fair_add(struct dsm_callers *queue, const struct dsm_caller *caller);
/* Remove the caller whose turn it is after a thread of `last_node`.  The queue must not be empty. */
struct dsm_caller dsm_fair_take(struct dsm_callers *queue, int32_t last_node);

/* The kind of record on which dsm_record_apply performs an operation. */
enum dsm_record_kind dsm_kind_of(uint64_t op);
/* Perform the caller's operation.  Return false instead if it would notify threads or, without `can_lend`, earn a loan.
 */
_Bool dsm_record_apply(struct dsm_record *record, const struct dsm_caller *caller, _Bool can_lend);
/* Serve the waiters for which a lock or a semaphore has room, after Python has changed its lists. */
void dsm_record_serve(struct dsm_record *record, uint64_t now);
_Bool dsm_holds_lock(const struct dsm_record *lock, const struct dsm_caller *caller);

#endif
