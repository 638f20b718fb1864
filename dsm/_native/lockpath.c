/* The manager's side of locks: opening and closing cells (cell.h), and the short path for locks that move between
 * nodes.
 *
 * Python delegates a lock by filling in its record, and reads the record back before it uses the lock again (ordering
 * rule 55).  In between, the hooks handle plain acquires, releases and grants.  At the lock's home, they decide as
 * dsm/sync/lock.py does.  On other nodes, they forward calls and remember which thread waits for each reply.
 */
#include "cell.h"
#include "paths.h"

#include <stdlib.h>
#include <sys/mman.h>

#define REPLY 1u                 /* SyncKind in dsm/wire/calls.py */
#define LOCAL_HANDOVERS 16u      /* dsm/sync/queue.py */
#define FIRST_TICKET 0x80000000u /* Python's tickets are lower */
#define TICKETS 0x40000000u

struct dsm_locks {
  struct dsm_path path;
  struct dsm_node_board *board;
  uint32_t node;
  uint32_t tickets;                           /* how many were issued */
  struct dsm_lock_record *records[DSM_CELLS]; /* Python owns their memory */
};

static struct dsm_lock_record *find(struct dsm_locks *locks, uint64_t number) {
  struct dsm_lock_record *lock = locks->records[number % DSM_CELLS];
  return lock && lock->number == number ? lock : NULL;
}

/* ---- the queue: one line of waiters for each node, in the order of their turns ---- */

static bool is_full(const struct dsm_lock_record *lock) {
  return lock->count == sizeof lock->waiting / sizeof lock->waiting[0];
}

/* Returns the number of waiters if the node has none. */
static uint32_t line_start(const struct dsm_lock_record *lock, uint32_t node) {
  uint32_t at = 0;
  while (at < lock->count && lock->waiting[at].node != node) at++;
  return at;
}

static uint32_t line_end(const struct dsm_lock_record *lock, uint32_t node) {
  uint32_t at = line_start(lock, node);
  while (at < lock->count && lock->waiting[at].node == node) at++;
  return at;
}

static void enqueue(struct dsm_lock_record *lock, const struct dsm_lock_caller *caller) {
  uint32_t at = line_end(lock, caller->node);
  memmove(&lock->waiting[at + 1], &lock->waiting[at], (lock->count++ - at) * sizeof *caller);
  lock->waiting[at] = *caller;
}

static struct dsm_lock_caller dequeue(struct dsm_lock_record *lock, uint32_t at) {
  struct dsm_lock_caller caller = lock->waiting[at];
  memmove(&lock->waiting[at], &lock->waiting[at + 1], (--lock->count - at) * sizeof caller);
  return caller;
}

/* ---- at the home ---- */

static void wake(struct dsm_locks *locks, const struct dsm_lock_caller *caller) {
  dsm_complete(locks->path.board, caller->worker, caller->slot, 0, 0);
}

static void grant(struct dsm_locks *locks, struct dsm_lock_record *lock, struct dsm_lock_caller caller, uint64_t now) {
  lock->is_held = 1;
  lock->owner = caller;
  lock->owner.since = now;
  lock->last_node = (int32_t)caller.node;
  if (caller.node == locks->node) {
    wake(locks, &caller);
    return;
  }
  struct dsm_header reply = {.family = DSM_FAMILY_SYNC, .kind = REPLY, .node = (uint16_t)caller.node};
  reply.region = lock->number;
  reply.request = caller.ticket;
  dsm_path_send(&locks->path, caller.node, &reply, NULL, false);
}

static bool reaches(const struct dsm_locks *locks, uint32_t node) {
  return node == locks->node || dsm_path_reaches(&locks->path, node);
}

static bool is_owner(const struct dsm_lock_record *lock, const struct dsm_lock_caller *caller) {
  const struct dsm_lock_caller *owner = &lock->owner;
  return lock->is_held && owner->node == caller->node && owner->worker == caller->worker &&
         owner->token == caller->token;
}

static bool acquire(struct dsm_locks *locks, struct dsm_lock_record *lock, const struct dsm_lock_caller *caller) {
  if (is_owner(lock, caller) || is_full(lock) || !reaches(locks, caller->node)) return false;
  if (lock->is_held) {
    enqueue(lock, caller);
    return true;
  }
  if ((int32_t)caller->node == lock->last_node) return false; /* Python lends the lock */
  lock->handovers = 0;
  grant(locks, lock, *caller, caller->since);
  return true;
}

static bool release(struct dsm_locks *locks, struct dsm_lock_record *lock, const struct dsm_lock_caller *caller) {
  if (!is_owner(lock, caller)) return false;
  if (!lock->count) {
    lock->is_held = 0;
    return true;
  }
  uint32_t start = line_start(lock, caller->node), neighbours = line_end(lock, caller->node) - start;
  if (neighbours == lock->count) return false;                        /* Python lends the lock */
  if (neighbours && lock->handovers >= LOCAL_HANDOVERS) return false; /* Python ends this node's turn */
  uint32_t next = neighbours ? start : 0;
  if (!reaches(locks, lock->waiting[next].node)) return false;
  lock->handovers = neighbours ? lock->handovers + 1 : 0;
  grant(locks, lock, dequeue(lock, next), caller->since);
  return true;
}

/* Only an acquire has a ticket. */
static bool serve(struct dsm_locks *locks, struct dsm_lock_record *lock, const struct dsm_lock_caller *caller) {
  return caller->ticket ? acquire(locks, lock, caller) : release(locks, lock, caller);
}

/* ---- on other nodes ---- */

static bool forward(struct dsm_locks *locks, struct dsm_lock_record *lock, const struct dsm_lock_caller *caller) {
  if (is_full(lock) || !reaches(locks, lock->home)) return false;
  if (caller->ticket) enqueue(lock, caller);
  struct dsm_header call = {
      .family = DSM_FAMILY_SYNC,
      .kind = caller->ticket ? DSM_OP_LOCK_ACQUIRE : DSM_OP_LOCK_RELEASE,
      .node = (uint16_t)locks->node,
      .region = lock->number,
      .count = caller->worker,
      .request = caller->ticket,
      .page = caller->token,
  };
  dsm_path_send(&locks->path, lock->home, &call, NULL, false);
  return true;
}

static bool receive_grant(struct dsm_locks *locks, struct dsm_lock_record *lock, const struct dsm_header *header) {
  if (header->kind != REPLY || header->count || header->page) return false; /* an error, or a loan */
  for (uint32_t at = 0; at < lock->count; at++) {
    if (lock->waiting[at].ticket != header->request) continue;
    struct dsm_lock_caller caller = dequeue(lock, at);
    wake(locks, &caller);
    return true;
  }
  return false;
}

/* ---- hooks ---- */

static bool on_event(struct dsm_path *path, const struct dsm_event *event) {
  struct dsm_locks *locks = (struct dsm_locks *)path;
  bool acquires = event->op == DSM_OP_LOCK_ACQUIRE;
  if (!acquires && event->op != (DSM_OP_LOCK_RELEASE | DSM_OP_NO_REPLY)) return false;
  struct dsm_lock_record *lock = find(locks, event->object);
  if (!lock || !lock->is_open || event->b || event->c) return false;
  uint32_t ticket = acquires ? FIRST_TICKET + locks->tickets++ % TICKETS : 0;
  struct dsm_lock_caller caller = {
      locks->node, ticket, (uint32_t)event->worker, (uint32_t)event->slot, event->a, dsm_now(),
  };
  return lock->home == locks->node ? serve(locks, lock, &caller) : forward(locks, lock, &caller);
}

static bool on_message(struct dsm_path *path, uint32_t sender, const struct dsm_header *header,
                       const uint8_t *payload) {
  (void)payload;
  struct dsm_locks *locks = (struct dsm_locks *)path;
  if (header->family != DSM_FAMILY_SYNC || header->flags || header->length || header->value) return false;
  struct dsm_lock_record *lock = find(locks, header->region);
  if (!lock) return false;
  if (lock->home != locks->node) return sender == lock->home && receive_grant(locks, lock, header);
  if (header->kind != (header->request ? DSM_OP_LOCK_ACQUIRE : DSM_OP_LOCK_RELEASE)) return false;
  if (header->count >= DSM_WORKERS) return false;
  struct dsm_lock_caller caller = {sender, header->request, header->count, 0, header->page, dsm_now()};
  return serve(locks, lock, &caller);
}

/* ---- for Python ---- */

struct dsm_locks *dsm_locks_new(int node_fd, uint32_t node) {
  struct dsm_locks *locks = calloc(1, sizeof *locks);
  if (!locks) return NULL;
  locks->board = dsm_map_file(node_fd, sizeof *locks->board, true);
  if (!locks->board) {
    free(locks);
    return NULL;
  }
  locks->path.event = on_event;
  locks->path.message = on_message;
  locks->node = node;
  return locks;
}

void dsm_locks_free(struct dsm_locks *locks) {
  munmap(locks->board, sizeof *locks->board);
  free(locks);
}

uint32_t dsm_locks_capacity(void) { return DSM_CELLS; }

void dsm_locks_set_record(struct dsm_locks *locks, uint32_t number, struct dsm_lock_record *record) {
  locks->records[number % DSM_CELLS] = record;
}

uint32_t dsm_locks_swap_cell(struct dsm_locks *locks, uint32_t number, uint32_t state, struct dsm_lock_caller *owner) {
  struct dsm_cell *cell = &locks->board->cells[number % DSM_CELLS];
  uint64_t word = dsm_cell_word(number, state, 0, 0);
  if (state == DSM_CELL_HELD) {
    word = dsm_cell_word(number, state, (uint8_t)owner->worker, (uint32_t)owner->token);
    store_relaxed(&cell->since, owner->since);
  }
  /* Threads keep sleeping while the cell is busy, so the change after that must wake them. */
  uint64_t old = load_relaxed(&cell->word), kept = state == DSM_CELL_BUSY ? DSM_CELL_SLEEPERS : 0;
  while (!atomic_compare_exchange_weak(&cell->word, &old, word | (old & kept))) continue;
  if (old & DSM_CELL_SLEEPERS & ~kept) dsm_futex_wake(dsm_cell_futex(cell));
  owner->worker = (uint8_t)(old >> DSM_CELL_WORKER_AT);
  owner->token = (uint32_t)(old >> DSM_CELL_TOKEN_AT);
  owner->since = load_relaxed(&cell->since);
  return dsm_cell_state(old, number);
}
