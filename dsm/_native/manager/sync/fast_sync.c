/* The fast path for locks, semaphores, events and atomics, and the manager's side of cells (cell.h).
 *
 * Python delegates an object by filling in its record, and reads the record back before it uses the object again
 * (ordering rule 46).  In between, the hooks handle the calls that succeed.  At the object's home, they decide as
 * dsm/protocol/sync/ does.  On other nodes, they forward calls and remember which thread waits for each reply.
 */
#include "common/cell.h"
#include "manager/paths.h"

#include <stdlib.h>
#include <sys/mman.h>

/* dsm/protocol/wire/calls.py */
#define REPLY 1u

#define FIRST_TICKET 0x80000000u /* Python's tickets are lower */
#define TICKETS 0x40000000u
#define CONVOY_MOVES 17u /* between tight loops on different nodes; odd, so that two nodes back off in turn */

struct dsm_records {
  struct dsm_path path;
  struct dsm_node_control_block *control_block;
  uint32_t node;
  uint32_t tickets;                    /* how many were issued */
  struct dsm_record *table[DSM_CELLS]; /* Python owns their memory */
};

static struct dsm_record *find(struct dsm_records *records, uint64_t number) {
  struct dsm_record *record = records->table[number % DSM_CELLS];
  return record && record->number == number ? record : NULL;
}

/* ---- lists of callers, and replies to them ---- */

static bool is_full(const struct dsm_record *record) { return record->waiting.count == DSM_CALLERS; }

static void insert(struct dsm_callers *list, uint32_t at, const struct dsm_caller *caller) {
  memmove(&list->items[at + 1], &list->items[at], (list->count++ - at) * sizeof *caller);
  list->items[at] = *caller;
}

static void append(struct dsm_callers *list, const struct dsm_caller *caller) { insert(list, list->count, caller); }

static struct dsm_caller take(struct dsm_callers *list, uint32_t at) {
  struct dsm_caller caller = list->items[at];
  memmove(&list->items[at], &list->items[at + 1], (--list->count - at) * sizeof caller);
  return caller;
}

static bool reaches(const struct dsm_records *records, uint32_t node) {
  return node == records->node || dsm_path_reaches(&records->path, node);
}

static void reply(struct dsm_records *records, const struct dsm_record *record, const struct dsm_caller *caller,
                  uint64_t result) {
  if (!caller->ticket) return;
  if (caller->node == records->node) {
    dsm_complete(records->path.control_block, caller->worker, caller->slot, 0, result);
    return;
  }
  struct dsm_header header = {
      .family = DSM_FAMILY_SYNC,
      .kind = REPLY,
      .node = (uint16_t)caller->node,
      .region = record->number,
      .request = caller->ticket,
      .value = result,
  };
  dsm_path_send(&records->path, caller->node, &header, NULL);
}

/* ---- a lock at its home: the queue has one line of waiters for each node, in the order of their turns ---- */

/* Returns the number of waiters if the node has none. */
static uint32_t line_start(const struct dsm_callers *queue, uint32_t node) {
  uint32_t at = 0;
  while (at < queue->count && queue->items[at].node != node) at++;
  return at;
}

static uint32_t line_end(const struct dsm_callers *queue, uint32_t node) {
  uint32_t at = line_start(queue, node);
  while (at < queue->count && queue->items[at].node == node) at++;
  return at;
}

static bool is_owner(const struct dsm_record *lock, const struct dsm_caller *caller) {
  const struct dsm_caller *owner = &lock->owner;
  return lock->is_held && owner->node == caller->node && owner->worker == caller->worker && owner->a == caller->a;
}

/* True if Python lends the lock with the next grant to `node`, unless other nodes are waiting. */
static bool earns_loan(const struct dsm_record *lock, uint32_t node) {
  return !lock->has_conditions && (int32_t)node == lock->last_node && lock->streak + 1 >= lock->loan_streak;
}

/* In a convoy, each acquire costs a round trip.  The result 1 asks one thread to back off, which ends the convoy. */
static void grant(struct dsm_records *records, struct dsm_record *lock, struct dsm_caller caller, uint64_t now) {
  bool moves = (int32_t)caller.node != lock->last_node;
  lock->is_held = 1;
  lock->owner = caller;
  lock->owner.since = now;
  lock->streak = moves ? 1 : lock->streak + 1;
  lock->convoy = caller.b && moves && !lock->has_conditions ? lock->convoy + 1 : 0;
  lock->last_node = (int32_t)caller.node;
  reply(records, lock, &caller, lock->convoy == CONVOY_MOVES);
  lock->convoy %= CONVOY_MOVES;
}

static bool acquire_lock(struct dsm_records *records, struct dsm_record *lock, const struct dsm_caller *caller) {
  if (is_owner(lock, caller) || is_full(lock)) return false;
  if (lock->is_held) {
    insert(&lock->waiting, line_end(&lock->waiting, caller->node), caller);
    return true;
  }
  bool is_looping = caller->b && !lock->has_conditions && (int32_t)caller->node == lock->last_node;
  if (is_looping || earns_loan(lock, caller->node)) return false;
  lock->handovers = 0;
  grant(records, lock, *caller, caller->since);
  return true;
}

static bool release_lock(struct dsm_records *records, struct dsm_record *lock, const struct dsm_caller *caller) {
  struct dsm_callers *queue = &lock->waiting;
  if (!is_owner(lock, caller)) return false;
  if (!queue->count) {
    lock->is_held = 0;
    return true;
  }
  uint32_t start = line_start(queue, caller->node), neighbours = line_end(queue, caller->node) - start;
  if (neighbours == queue->count) {
    if (earns_loan(lock, caller->node)) return false;
  } else if (neighbours && lock->handovers >= lock->most_handovers) {
    return false; /* Python ends this node's turn */
  }
  uint32_t next = neighbours ? start : 0;
  if (!reaches(records, queue->items[next].node)) return false;
  lock->handovers = neighbours ? lock->handovers + 1 : 0;
  grant(records, lock, take(queue, next), caller->since);
  return true;
}

/* The queues of conditions stay in Python, so this only answers a notification that wakes no thread. */
static bool notify(struct dsm_records *records, struct dsm_record *lock, const struct dsm_caller *caller) {
  if (!lock->has_conditions || lock->has_sleepers || !is_owner(lock, caller)) return false;
  reply(records, lock, caller, 0);
  return true;
}

/* ---- an event at its home ---- */

static bool apply_event(struct dsm_records *records, struct dsm_record *event, const struct dsm_caller *caller) {
  if (caller->op == DSM_OP_EVENT_WAIT && !event->value) {
    if (is_full(event)) return false;
    append(&event->waiting, caller);
    return true;
  }
  if (caller->op == DSM_OP_EVENT_SET || caller->op == DSM_OP_EVENT_CLEAR) event->value = caller->op == DSM_OP_EVENT_SET;
  while (event->value && event->waiting.count) {
    struct dsm_caller waiter = take(&event->waiting, 0);
    reply(records, event, &waiter, 0);
  }
  reply(records, event, caller, caller->op == DSM_OP_EVENT_IS_SET && event->value);
  return true;
}

/* ---- a semaphore at its home: operand b is a number of units ---- */

/* Returns the number of shares if the caller's worker has none. */
static uint32_t find_share(const struct dsm_callers *shares, const struct dsm_caller *caller) {
  uint32_t at = 0;
  while (at < shares->count && (shares->items[at].node != caller->node || shares->items[at].worker != caller->worker)) {
    at++;
  }
  return at;
}

static void add_to_share(struct dsm_callers *shares, struct dsm_caller caller, uint64_t now) {
  uint32_t at = find_share(shares, &caller);
  caller.since = now;
  if (at == shares->count) {
    append(shares, &caller);
  } else {
    shares->items[at].b += caller.b;
  }
}

static bool take_from_share(struct dsm_callers *shares, const struct dsm_caller *caller) {
  uint32_t at = find_share(shares, caller);
  if (at == shares->count || shares->items[at].b < caller->b) return false;
  shares->items[at].b -= caller->b;
  if (!shares->items[at].b) take(shares, at);
  return true;
}

static void grant_units(struct dsm_records *records, struct dsm_record *semaphore, uint64_t now) {
  while (semaphore->waiting.count && semaphore->waiting.items[0].b <= semaphore->value) {
    struct dsm_caller waiter = take(&semaphore->waiting, 0);
    semaphore->value -= waiter.b;
    if (semaphore->is_bounded) add_to_share(&semaphore->shares, waiter, now);
    reply(records, semaphore, &waiter, 0);
  }
}

static bool acquire_units(struct dsm_records *records, struct dsm_record *semaphore, const struct dsm_caller *caller) {
  if (!caller->b || caller->b > semaphore->max_units) return false;
  if (semaphore->waiting.count + semaphore->shares.count >= DSM_CALLERS) return false; /* each may need a share */
  append(&semaphore->waiting, caller);
  grant_units(records, semaphore, caller->since);
  return true;
}

static bool release_units(struct dsm_records *records, struct dsm_record *semaphore, const struct dsm_caller *caller) {
  if (!caller->b || caller->b > semaphore->max_units - semaphore->value) return false;
  if (semaphore->is_bounded && !take_from_share(&semaphore->shares, caller)) return false;
  semaphore->value += caller->b;
  grant_units(records, semaphore, caller->since);
  reply(records, semaphore, caller, 0);
  return true;
}

/* ---- an atomic at its home ---- */

static bool apply_atomic(struct dsm_records *records, struct dsm_record *atomic, const struct dsm_caller *caller) {
  uint64_t old = atomic->value;
  if (caller->op == DSM_OP_ATOMIC_STORE || caller->op == DSM_OP_ATOMIC_EXCHANGE) atomic->value = caller->a;
  if (caller->op == DSM_OP_ATOMIC_ADD) atomic->value += caller->a;
  if (caller->op == DSM_OP_ATOMIC_COMPARE_EXCHANGE && old == caller->a) atomic->value = caller->b;
  reply(records, atomic, caller, caller->op == DSM_OP_ATOMIC_STORE ? 0 : old);
  return true;
}

/* ---- the operations ---- */

static const struct operation {
  enum dsm_record_kind kind;
  bool (*serve)(struct dsm_records *records, struct dsm_record *record, const struct dsm_caller *caller);
} OPERATIONS[] = {
    [DSM_OP_LOCK_ACQUIRE] = {DSM_RECORD_LOCK, acquire_lock},
    [DSM_OP_LOCK_RELEASE] = {DSM_RECORD_LOCK, release_lock},
    [DSM_OP_ATOMIC_LOAD] = {DSM_RECORD_ATOMIC, apply_atomic},
    [DSM_OP_ATOMIC_STORE] = {DSM_RECORD_ATOMIC, apply_atomic},
    [DSM_OP_ATOMIC_ADD] = {DSM_RECORD_ATOMIC, apply_atomic},
    [DSM_OP_ATOMIC_EXCHANGE] = {DSM_RECORD_ATOMIC, apply_atomic},
    [DSM_OP_ATOMIC_COMPARE_EXCHANGE] = {DSM_RECORD_ATOMIC, apply_atomic},
    [DSM_OP_SEMAPHORE_ACQUIRE] = {DSM_RECORD_SEMAPHORE, acquire_units},
    [DSM_OP_SEMAPHORE_RELEASE] = {DSM_RECORD_SEMAPHORE, release_units},
    [DSM_OP_EVENT_SET] = {DSM_RECORD_EVENT, apply_event},
    [DSM_OP_EVENT_CLEAR] = {DSM_RECORD_EVENT, apply_event},
    [DSM_OP_EVENT_IS_SET] = {DSM_RECORD_EVENT, apply_event},
    [DSM_OP_EVENT_WAIT] = {DSM_RECORD_EVENT, apply_event},
    [DSM_OP_CONDITION_NOTIFY] = {DSM_RECORD_LOCK, notify},
};

/* A lock's release gets no reply.  With operand b, it reports inconsistent data. */
static bool is_plain(const struct dsm_record *record, uint64_t op, bool wants_reply, uint64_t b) {
  if (op >= sizeof OPERATIONS / sizeof OPERATIONS[0] || OPERATIONS[op].kind != record->kind) return false;
  if (op == DSM_OP_LOCK_RELEASE) return !wants_reply && !b;
  return (wants_reply || op == DSM_OP_CONDITION_NOTIFY) && (op != DSM_OP_LOCK_ACQUIRE || b <= 1);
}

/* ---- on other nodes ---- */

/* A notification needs no reply: its thread has checked that it holds the lock, whose release follows it. */
static bool forward(struct dsm_records *records, struct dsm_record *record, struct dsm_caller *caller) {
  if (is_full(record) || !reaches(records, record->home)) return false;
  if (caller->op == DSM_OP_CONDITION_NOTIFY && caller->ticket) {
    reply(records, record, caller, 0);
    caller->ticket = 0;
  }
  if (caller->ticket) append(&record->waiting, caller);
  struct dsm_header call = {
      .family = DSM_FAMILY_SYNC,
      .kind = (uint8_t)caller->op,
      .node = (uint16_t)records->node,
      .region = record->number,
      .count = caller->worker,
      .request = caller->ticket,
      .page = caller->a,
      .value = caller->b,
  };
  dsm_path_send(&records->path, record->home, &call, NULL);
  return true;
}

static bool receive_reply(struct dsm_records *records, struct dsm_record *record, const struct dsm_header *header) {
  if (header->kind != REPLY || header->count || header->page) return false; /* an error, or a loan */
  for (uint32_t at = 0; at < record->waiting.count; at++) {
    if (record->waiting.items[at].ticket != header->request) continue;
    struct dsm_caller caller = take(&record->waiting, at);
    reply(records, record, &caller, header->value);
    return true;
  }
  return false;
}

/* ---- hooks ---- */

static bool on_event(struct dsm_path *path, const struct dsm_event *event) {
  struct dsm_records *records = (struct dsm_records *)path;
  struct dsm_record *record = find(records, event->object);
  uint64_t op = event->op & ~(uint64_t)DSM_OP_NO_REPLY;
  bool wants_reply = op == event->op;
  if (!record || !record->is_open || !is_plain(record, op, wants_reply, event->b)) return false;
  struct dsm_caller caller = {
      .node = records->node,
      .ticket = wants_reply ? FIRST_TICKET + records->tickets++ % TICKETS : 0,
      .worker = (uint32_t)event->worker,
      .a = event->a,
      .b = event->b,
      .since = dsm_now(),
      .op = (uint32_t)op,
      .slot = (uint32_t)event->slot,
      .is_relaxed = event->c == 1,
  };
  if (record->home != records->node) return forward(records, record, &caller);
  return OPERATIONS[op].serve(records, record, &caller);
}

static bool on_message(struct dsm_path *path, uint32_t sender, const struct dsm_header *header,
                       const uint8_t *payload) {
  (void)payload;
  struct dsm_records *records = (struct dsm_records *)path;
  if (header->family != DSM_FAMILY_SYNC || header->flags || header->length) return false;
  struct dsm_record *record = find(records, header->region);
  if (!record) return false;
  if (record->home != records->node) return sender == record->home && receive_reply(records, record, header);
  if (!is_plain(record, header->kind, header->request != 0, header->value)) return false;
  if (header->count >= DSM_WORKERS || !reaches(records, sender)) return false;
  struct dsm_caller caller = {
      .node = sender,
      .ticket = header->request,
      .worker = header->count,
      .a = header->page,
      .b = header->value,
      .since = dsm_now(),
      .op = header->kind,
  };
  return OPERATIONS[header->kind].serve(records, record, &caller);
}

/* ---- for Python ---- */

struct dsm_records *dsm_records_new(int node_fd, uint32_t node) {
  struct dsm_records *records = calloc(1, sizeof *records);
  if (!records) return NULL;
  records->control_block = dsm_map_file(node_fd, sizeof *records->control_block, true);
  if (!records->control_block) {
    free(records);
    return NULL;
  }
  records->path.event = on_event;
  records->path.message = on_message;
  records->node = node;
  return records;
}

void dsm_records_free(struct dsm_records *records) {
  munmap(records->control_block, sizeof *records->control_block);
  free(records);
}

void dsm_records_set(struct dsm_records *records, uint32_t number, struct dsm_record *record) {
  records->table[number % DSM_CELLS] = record;
}

uint32_t dsm_records_swap_cell(struct dsm_records *records, uint32_t number, uint32_t state, struct dsm_caller *owner) {
  struct dsm_cell *cell = &records->control_block->cells[number % DSM_CELLS];
  uint64_t word = dsm_cell_word(number, state, 0, 0);
  if (state == DSM_CELL_HELD) {
    word = dsm_cell_word(number, state, (uint8_t)owner->worker, (uint32_t)owner->a);
    store_relaxed(&cell->since, owner->since);
  }
  /* Threads keep sleeping while the cell is busy, so the change after that must wake them. */
  uint64_t old = load_relaxed(&cell->word), kept = state == DSM_CELL_BUSY ? DSM_CELL_SLEEPERS : 0;
  while (!atomic_compare_exchange_weak(&cell->word, &old, word | (old & kept))) continue;
  if (old & DSM_CELL_SLEEPERS & ~kept) dsm_futex_wake(dsm_cell_futex(cell));
  owner->worker = (uint8_t)(old >> DSM_CELL_WORKER_AT);
  owner->a = (uint32_t)(old >> DSM_CELL_TOKEN_AT);
  owner->since = load_relaxed(&cell->since);
  return dsm_cell_state(old, number);
}
