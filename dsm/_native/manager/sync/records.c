/* The steps of locks, semaphores, events and atomics.  They do no I/O, and leave their replies in the record. */
#include "manager/sync/records.h"
#include "common/calls.h"
#include "manager/lists.h"

#include <stdbool.h>
#include <stdlib.h>
#include <string.h>

#define FULL_STREAK UINT32_MAX /* earns a loan with the next grant */

typedef struct dsm_record record_t;
typedef struct dsm_caller caller_t;
typedef struct dsm_callers callers_t;

/* ---- lists of callers ---- */

static void insert(callers_t *list, uint32_t at, caller_t caller) {
  (void)APPEND(*list);
  memmove(list->at + at + 1, list->at + at, (list->count - at - 1) * sizeof caller);
  list->at[at] = caller;
}

void dsm_callers_append(callers_t *list, const caller_t *caller) { insert(list, list->count, *caller); }

caller_t dsm_callers_take(callers_t *list, uint32_t at) {
  caller_t caller = list->at[at];
  REMOVE(list->at, list->count, list->at + at);
  return caller;
}

void dsm_record_free_lists(record_t *record) {
  free(record->waiting.at);
  free(record->holders.at);
  free(record->replies.at);
}

static void reply(record_t *record, caller_t caller, uint32_t status, uint64_t result) {
  caller.status = status;
  caller.result = result;
  dsm_callers_append(&record->replies, &caller);
}

/* ---- fair queues ----
 *
 * Such a queue has one line for each node, in the order in which the nodes began to wait.  A released lock goes to the
 * next waiter on the same node, because the pages that it protects are there, but at most `most_handovers` times in a
 * row while other nodes are waiting.  Then that node's line moves to the end, and the first line is served.  With n
 * nodes, at most (n - 1) * (most_handovers + 1) threads overtake the first one of a line. */

struct line {
  uint32_t start, length; /* an empty line starts at the end of the queue */
};

static struct line line_of(const callers_t *queue, uint32_t node) {
  uint32_t start = 0;
  while (start < queue->count && queue->at[start].node != node) start++;
  uint32_t end = start;
  while (end < queue->count && queue->at[end].node == node) end++;
  return (struct line){start, end - start};
}

void dsm_fair_add(callers_t *queue, const caller_t *caller) {
  struct line line = line_of(queue, caller->node);
  insert(queue, line.start + line.length, *caller);
}

caller_t dsm_fair_take(callers_t *queue, int32_t last_node) {
  struct line line = line_of(queue, (uint32_t)last_node);
  if (line.length && (queue->handovers < queue->most_handovers || line.length == queue->count)) {
    queue->handovers++;
    return dsm_callers_take(queue, line.start);
  }
  for (uint32_t left = line.length; left; left--) {
    caller_t moved = dsm_callers_take(queue, line.start);
    dsm_callers_append(queue, &moved);
  }
  queue->handovers = 0;
  return dsm_callers_take(queue, 0);
}

/* ---- locks ---- */

bool dsm_holds_lock(const record_t *lock, const caller_t *caller) {
  const caller_t *owner = lock->holders.at;
  return lock->holders.count && owner->node == caller->node && owner->worker == caller->worker && owner->a == caller->a;
}

/* True if the next grant to `node` completes its streak, and no other node is waiting. */
static bool earns_loan(const record_t *lock, uint32_t node, uint64_t streak) {
  if (lock->has_conditions || (int32_t)node != lock->last_node || streak + 1 < lock->loan_streak) return false;
  return line_of(&lock->waiting, node).length == lock->waiting.count;
}

static void grant(record_t *lock, caller_t caller, uint64_t now) {
  lock->has_earned_loan = !lock->has_died && earns_loan(lock, caller.node, lock->streak);
  lock->streak = (int32_t)caller.node == lock->last_node ? lock->streak + 1 : lock->last_node < 0 ? FULL_STREAK : 1;
  lock->last_node = (int32_t)caller.node;
  caller.since = now;
  dsm_callers_append(&lock->holders, &caller);
  reply(lock, caller, lock->has_died ? DSM_STATUS_OWNER_DIED : 0, lock->has_died ? lock->value : 0);
  lock->has_died = false;
}

static void pass_on(record_t *lock, uint64_t now) {
  if (!lock->holders.count && lock->waiting.count) grant(lock, dsm_fair_take(&lock->waiting, lock->last_node), now);
}

/* Operand b is 1 if the thread is in a tight loop. */
static bool acquire_lock(record_t *lock, const caller_t *caller, bool can_lend) {
  if (dsm_holds_lock(lock, caller)) {
    reply(lock, *caller, DSM_STATUS_USAGE, 0);
  } else if (lock->holders.count) {
    dsm_fair_add(&lock->waiting, caller);
  } else {
    uint64_t streak = caller->b ? FULL_STREAK : lock->streak;
    if (!can_lend && earns_loan(lock, caller->node, streak)) return false;
    lock->streak = streak;
    lock->waiting.handovers = 0;
    grant(lock, *caller, caller->since);
  }
  return true;
}

/* Operand b is 1 if the data is still inconsistent.  The next owner gets the first reply, because it has waited. */
static bool release_lock(record_t *lock, const caller_t *caller, bool can_lend) {
  bool is_owner = dsm_holds_lock(lock, caller);
  if (is_owner) {
    if (!can_lend && lock->waiting.count && earns_loan(lock, caller->node, lock->streak)) return false;
    lock->has_died = caller->b == 1;
    lock->holders.count = 0;
    pass_on(lock, caller->since);
  }
  reply(lock, *caller, is_owner ? 0 : DSM_STATUS_NOT_OWNER, 0);
  return true;
}

/* Returns false if Python must decide, because only it knows the conditions and their waiting threads. */
static bool notify(record_t *lock, const caller_t *caller) {
  bool is_owner = dsm_holds_lock(lock, caller);
  if (!lock->has_conditions || (is_owner && lock->has_sleepers)) return false;
  reply(lock, *caller, is_owner ? 0 : DSM_STATUS_NOT_OWNER, 0);
  return true;
}

/* ---- semaphores: operand b is a number of units ---- */

/* Returns NULL if the caller's worker holds no units. */
static caller_t *share_of(const record_t *semaphore, const caller_t *caller) {
  EACH(share, semaphore->holders) {
    if (share->node == caller->node && share->worker == caller->worker) return share;
  }
  return NULL;
}

/* A thread that wants many units is not overtaken by one that wants few. */
static void grant_units(record_t *semaphore, uint64_t now) {
  while (semaphore->waiting.count && semaphore->waiting.at[0].b <= semaphore->value) {
    caller_t waiter = dsm_callers_take(&semaphore->waiting, 0), *share = share_of(semaphore, &waiter);
    semaphore->value -= waiter.b;
    if (share) {
      share->b += waiter.b;
    } else if (semaphore->is_bounded) {
      const caller_t first = {.node = waiter.node, .worker = waiter.worker, .b = waiter.b, .since = now};
      dsm_callers_append(&semaphore->holders, &first);
    }
    reply(semaphore, waiter, 0, 0);
  }
}

static void acquire_units(record_t *semaphore, const caller_t *caller) {
  if (caller->b && caller->b <= semaphore->max_units) {
    dsm_callers_append(&semaphore->waiting, caller);
    grant_units(semaphore, caller->since);
  } else {
    reply(semaphore, *caller, DSM_STATUS_USAGE, 0);
  }
}

/* A worker that holds too few units of a bounded semaphore learns how many it has. */
static void release_units(record_t *semaphore, const caller_t *caller) {
  caller_t *share = share_of(semaphore, caller);
  uint64_t held = share ? share->b : 0;
  if (!caller->b || (!semaphore->is_bounded && caller->b > semaphore->max_units - semaphore->value)) {
    reply(semaphore, *caller, DSM_STATUS_USAGE, 0);
  } else if (semaphore->is_bounded && held < caller->b) {
    reply(semaphore, *caller, DSM_STATUS_NOT_OWNER, held);
  } else {
    if (share && !(share->b -= caller->b)) REMOVE(semaphore->holders.at, semaphore->holders.count, share);
    semaphore->value += caller->b;
    grant_units(semaphore, caller->since);
    reply(semaphore, *caller, 0, 0);
  }
}

/* ---- events and atomics ---- */

/* Setting the flag wakes every thread that is waiting at that moment, even if it is cleared immediately afterwards. */
static void apply_event(record_t *event, const caller_t *caller) {
  if (caller->op == DSM_OP_EVENT_WAIT && !event->value) {
    dsm_callers_append(&event->waiting, caller);
    return;
  }
  if (caller->op == DSM_OP_EVENT_CLEAR) event->value = 0;
  if (caller->op == DSM_OP_EVENT_SET) {
    event->value = 1;
    EACH(it, event->waiting) reply(event, *it, 0, 0);
    event->waiting.count = 0;
  }
  reply(event, *caller, 0, caller->op == DSM_OP_EVENT_IS_SET && event->value);
}

static void apply_atomic(record_t *atomic, const caller_t *caller) {
  uint64_t old = atomic->value;
  if (caller->op == DSM_OP_ATOMIC_STORE || caller->op == DSM_OP_ATOMIC_EXCHANGE) atomic->value = caller->a;
  if (caller->op == DSM_OP_ATOMIC_ADD) atomic->value += caller->a;
  if (caller->op == DSM_OP_ATOMIC_COMPARE_EXCHANGE && old == caller->a) atomic->value = caller->b;
  reply(atomic, *caller, 0, caller->op == DSM_OP_ATOMIC_STORE ? 0 : old);
}

/* ---- the entry points ---- */

enum dsm_record_kind dsm_kind_of(uint64_t op) {
  if (op == DSM_OP_LOCK_ACQUIRE || op == DSM_OP_LOCK_RELEASE || op == DSM_OP_CONDITION_NOTIFY) return DSM_RECORD_LOCK;
  if (op == DSM_OP_SEMAPHORE_ACQUIRE || op == DSM_OP_SEMAPHORE_RELEASE) return DSM_RECORD_SEMAPHORE;
  if (op >= DSM_OP_ATOMIC_LOAD && op <= DSM_OP_ATOMIC_COMPARE_EXCHANGE) return DSM_RECORD_ATOMIC;
  return op >= DSM_OP_EVENT_SET && op <= DSM_OP_EVENT_WAIT ? DSM_RECORD_EVENT : DSM_RECORD_NONE;
}

static void begin_step(record_t *record) {
  record->replies.count = 0;
  record->has_earned_loan = false;
}

bool dsm_record_apply(record_t *record, const caller_t *caller, bool can_lend) {
  begin_step(record);
  switch (caller->op) {
    case DSM_OP_LOCK_ACQUIRE: return acquire_lock(record, caller, can_lend);
    case DSM_OP_LOCK_RELEASE: return release_lock(record, caller, can_lend);
    case DSM_OP_CONDITION_NOTIFY: return notify(record, caller);
    case DSM_OP_SEMAPHORE_ACQUIRE: acquire_units(record, caller); break;
    case DSM_OP_SEMAPHORE_RELEASE: release_units(record, caller); break;
    default: (record->kind == DSM_RECORD_EVENT ? apply_event : apply_atomic)(record, caller);
  }
  return true;
}

void dsm_record_serve(record_t *record, uint64_t now) {
  begin_step(record);
  if (record->kind == DSM_RECORD_LOCK) pass_on(record, now);
  if (record->kind == DSM_RECORD_SEMAPHORE) grant_units(record, now);
}
