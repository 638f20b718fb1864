/* The fast path for locks, semaphores, events and atomics, and the manager's side of cells (cell.h).
 *
 * Python *delegates* an object by handing over its record, and reclaims it before it uses the object again (ordering
 * rule 46).  In between, the hooks run the record's steps at its home.  On other nodes, they forward calls and remember
 * which thread waits for each reply.
 */
#include "common/cell.h"
#include "manager/lists.h"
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

/* ---- replies ---- */

static void reply(struct dsm_records *records, const struct dsm_record *record, const struct dsm_caller *caller,
                  uint32_t status, uint64_t result) {
  if (!caller->ticket) return;
  if (caller->node == records->node) {
    dsm_complete(records->path.control_block, caller->worker, caller->slot, status, result);
    return;
  }
  struct dsm_header header = {
      .family = DSM_FAMILY_SYNC,
      .kind = REPLY,
      .node = (uint16_t)caller->node,
      .region = record->number,
      .count = status,
      .request = caller->ticket,
      .value = result,
  };
  dsm_path_send(&records->path, caller->node, &header, NULL);
}

/* ---- at the home ---- */

/* In a convoy, each acquire costs a round trip.  The result 1 asks one thread to back off, which ends the convoy. */
static void watch_convoy(struct dsm_record *lock, struct dsm_caller *granted) {
  lock->convoy = granted->b && lock->streak == 1 && !lock->has_conditions ? lock->convoy + 1 : 0;
  granted->result = lock->convoy == CONVOY_MOVES;
  lock->convoy %= CONVOY_MOVES;
}

static bool is_grant(const struct dsm_caller *reply) {
  return reply->op != DSM_OP_LOCK_RELEASE && reply->op != DSM_OP_CONDITION_NOTIFY && !reply->status;
}

static bool serve(struct dsm_records *records, struct dsm_record *record, const struct dsm_caller *caller) {
  if (!dsm_record_apply(record, caller, false)) return false;
  EACH(it, record->replies) {
    if (record->kind == DSM_RECORD_LOCK && is_grant(it)) watch_convoy(record, it);
    reply(records, record, it, it->status, it->result);
  }
  return true;
}

/* A lock's release gets no reply. */
static bool is_plain(const struct dsm_record *record, uint64_t op, bool wants_reply) {
  return dsm_kind_of(op) == record->kind &&
         (op == DSM_OP_CONDITION_NOTIFY || wants_reply == (op != DSM_OP_LOCK_RELEASE));
}

/* ---- on other nodes ---- */

static bool forward(struct dsm_records *records, struct dsm_record *record, struct dsm_caller *caller) {
  if (!dsm_path_reaches(&records->path, record->home)) return false;
  if (dsm_call_ends_early(caller->op) && caller->ticket) {
    reply(records, record, caller, 0, 0);
    caller->ticket = 0;
  }
  if (caller->ticket) dsm_callers_append(&record->waiting, caller);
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
    if (record->waiting.at[at].ticket != header->request) continue;
    struct dsm_caller caller = dsm_callers_take(&record->waiting, at);
    reply(records, record, &caller, 0, header->value);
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
  if (!record || !record->is_open || !is_plain(record, op, wants_reply)) return false;
  struct dsm_caller caller = {
      .node = records->node,
      .ticket = wants_reply ? FIRST_TICKET + records->tickets++ % TICKETS : 0,
      .worker = (uint32_t)event->worker,
      .a = event->a,
      .b = event->b,
      .since = dsm_now(),
      .op = (uint32_t)op,
      .slot = (uint32_t)event->slot,
      .is_relaxed = event->c == DSM_RELAXED,
  };
  return record->home == records->node ? serve(records, record, &caller) : forward(records, record, &caller);
}

static bool on_message(struct dsm_path *path, uint32_t sender, const struct dsm_header *header,
                       const uint8_t *payload) {
  (void)payload;
  struct dsm_records *records = (struct dsm_records *)path;
  if (header->family != DSM_FAMILY_SYNC || header->flags || header->length) return false;
  struct dsm_record *record = find(records, header->region);
  if (!record) return false;
  if (record->home != records->node) return sender == record->home && receive_reply(records, record, header);
  if (!is_plain(record, header->kind, header->request != 0)) return false;
  if (header->count >= DSM_WORKERS || !dsm_path_reaches(path, sender)) return false;
  struct dsm_caller caller = {
      .node = sender,
      .ticket = header->request,
      .worker = header->count,
      .a = header->page,
      .b = header->value,
      .since = dsm_now(),
      .op = header->kind,
  };
  return serve(records, record, &caller);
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
