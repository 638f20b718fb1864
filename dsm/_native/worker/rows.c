/* The worker's side of node.take, node.add_at and remote access: cuts rows into pieces, and passes them to the manager
 * in batches (docs/internals/rows.md).
 *
 * No Python code runs while a thread holds the control block's area, so signal handlers can make calls too.  As in a
 * fault, no exception can interrupt the wait, so a store cannot take effect after its thread has moved on.
 */
#include "worker/signal_safe/profile/timer.h"
#include "worker/worker.h"

#include <stdlib.h>

#define SLOW_BATCH_ITEMS 65536    /* if the manager must add with numpy; more would delay its other work */
#define STORE_BATCH_ITEMS 1048576 /* more could expire on a slow link */
#define RECHECK_NS 100000000      /* how often a waiting thread checks whether the worker has stopped */
#define STATUS_NO_MEMORY UINT32_MAX

struct batch {
  struct dsm_row_call *call;
  struct dsm_region *region;
  uint32_t generation;
  char *data;
  uint64_t items;
  /* The first `posted` pieces are for the manager.  The thread itself accesses the last `own` ones. */
  struct dsm_piece *pieces;
  uint64_t room, posted, own;
};

/* True if the worker still has the manager that it had when the batch began. */
static bool is_attached(const struct batch *batch) {
  fence_acquire(); /* callers validate the rows that they have copied from the control block */
  return dsm_worker_runs() && !load_ordered(&dsm_worker.lost) &&
         load_ordered(&dsm_worker.generation) == batch->generation;
}

/* ---- cutting ---- */

/* A copy that expires may be stale, so `take` does not use it. */
static bool is_own(const struct batch *batch, uint64_t row, uint64_t offset) {
  struct dsm_region *region = batch->region;
  uint64_t page = offset >> region->page_shift;
  if (batch->call->is_remote) return !batch->call->is_remote[row];
  return !batch->call->writes && page < region->pages && !dsm_is_missing(region, page, region->expiries != NULL) &&
         dsm_gate_is_open(region->gate, page);
}

static void cut(struct batch *batch) {
  const struct dsm_row_call *call = batch->call;
  uint64_t most = DSM_BATCH_BYTES / call->value_bytes;
  if (call->writes && !dsm_pieces_add(NULL, 0, 0, NULL, call->operation)) {
    most = dsm_min(most, call->is_remote ? STORE_BATCH_ITEMS : SLOW_BATCH_ITEMS);
  }
  uint64_t row = call->done / call->row_items, item = call->done % call->row_items;
  while (row < call->rows && batch->posted + batch->own < batch->room) {
    uint64_t offset = call->starts[row] + item * call->item_bytes - batch->region->address;
    uint64_t count = call->row_items - item, rest = DSM_PIECE_BYTES - offset % DSM_PIECE_BYTES;
    if (count * call->item_bytes > rest) count = rest / call->item_bytes;
    if (batch->items + count > most) return;
    uint64_t i = is_own(batch, row, offset) ? batch->room - ++batch->own : batch->posted++;
    batch->pieces[i] = (struct dsm_piece){offset, (uint32_t)batch->items, (uint16_t)count, false};
    batch->items += count;
    item += count;
    if (item == call->row_items) {
      item = 0;
      row++;
    }
  }
}

/* ---- asking the manager ---- */

/* `w[rows] -= f(w[rows])` loads its rows twice.  In a `release` region, the first answer is still valid if the node has
 * neither acquired nor written anything since it asked (ordering rule 72). */
static bool is_repeated(const struct batch *batch, struct dsm_row_area *area) {
  const struct dsm_row_load load = {batch->region->number, batch->posted, load_ordered(&dsm_worker.node->write_events)};
  bool is_load = batch->call->is_remote && !batch->call->writes;
  bool is_same = is_load && area->may_be_stale && !memcmp(&load, &area->loaded, sizeof load) &&
                 !memcmp(area->pieces, batch->pieces, batch->posted * sizeof *batch->pieces);
  area->loaded = is_load && !is_same ? load : (struct dsm_row_load){0};
  return is_same;
}

static void post(const struct batch *batch, struct dsm_row_area *area, uint32_t slot) {
  const struct dsm_row_call *call = batch->call;
  const struct dsm_piece *first = batch->pieces, *last = first + batch->posted - 1;
  uint64_t begin = first->at * call->value_bytes, end = (last->at + last->count) * call->value_bytes;
  memcpy(area->operation, call->operation, sizeof area->operation);
  memcpy(area->pieces, first, batch->posted * sizeof *first);
  area->may_be_stale = area->is_cancelled = false;
  if (call->writes) memcpy(area->data + begin, batch->data + begin, end - begin);
  if (call->writes && call->is_remote && batch->region->logs_writes) dsm_log_write(batch->region, 0, 0);
  const uint64_t abc[3] = {first->offset >> batch->region->page_shift, batch->posted, batch->items};
  dsm_slot_post(slot, call->writes ? DSM_OP_WRITE_ROWS : DSM_OP_LOAD_ROWS, batch->region->number, abc, 0);
}

/* Post the batch unless the area already has its answer, and wait.  Returns a status. */
static uint32_t await_answer(const struct batch *batch, struct dsm_row_area *area) {
  uint32_t status = 0;
  sigset_t mask;
  /* While the thread is in the region, the worker cannot get another control block. */
  if (!dsm_block_and_enter(batch->region, &mask)) return DSM_STATUS_CLOSED;
  int slot = is_attached(batch) && !is_repeated(batch, area) ? dsm_slot_take(&status) : -1;
  if (slot >= 0) post(batch, area, (uint32_t)slot);
  dsm_leave_and_unblock(batch->region, &mask);
  if (slot < 0) return status;
  dsm_slot_wait((uint32_t)slot, batch->generation, -1, false, &status, &batch->call->result);
  if (load_ordered(&dsm_worker.generation) != batch->generation) return status;
  if (!is_attached(batch)) { /* the slot keeps the control block mapped */
    area->is_cancelled = true;
    fence_ordered();
  }
  dsm_slot_free((uint32_t)slot);
  return status;
}

/* Copy the loaded pieces, and move the declined ones to the thread's own. */
static void take_answer(struct batch *batch, const struct dsm_row_area *area) {
  const struct dsm_row_call *call = batch->call;
  if (call->writes && !call->is_remote) return;
  for (uint64_t i = batch->posted; i--;) {
    const struct dsm_piece piece = batch->pieces[i];
    if (call->is_remote && !area->served[i]) {
      batch->pieces[batch->room - ++batch->own] = piece;
    } else if (!call->writes) {
      memcpy(batch->data + piece.at, area->data + piece.at, piece.count);
    }
  }
}

static uint32_t ask_manager(struct batch *batch) {
  _Atomic uint32_t *lock = &dsm_worker.control_block->rows_locked;
  while (is_attached(batch) && atomic_exchange(lock, 1)) dsm_futex_wait(lock, 1, RECHECK_NS);
  uint32_t status = is_attached(batch) ? await_answer(batch, &dsm_worker.control_block->rows) : DSM_STATUS_CLOSED;
  if (!status) take_answer(batch, &dsm_worker.control_block->rows);
  if (!is_attached(batch)) {                                     /* a stop has replaced the control block with zeros */
    struct timespec rest = dsm_timespec(batch->call->expiry_ns); /* ordering rule 73 */
    while (nanosleep(&rest, &rest) && errno == EINTR) continue;
    if (!status) status = DSM_STATUS_CLOSED;
  }
  if (load_ordered(&dsm_worker.generation) == batch->generation) store_release(lock, 0);
  dsm_futex_wake(lock);
  return status;
}

/* ---- the thread's own pieces ---- */

static int by_address(const void *a, const void *b) {
  return (*(const uint64_t *)a > *(const uint64_t *)b) - (*(const uint64_t *)a < *(const uint64_t *)b);
}

static void announce(const struct batch *batch, const struct dsm_piece *pieces, uint64_t address) {
  uint64_t *starts = malloc(batch->own * sizeof *starts);
  if (!starts) return;
  for (uint64_t i = 0; i < batch->own; i++) starts[i] = address + pieces[i].offset;
  qsort(starts, batch->own, sizeof *starts, by_address);
  dsm_announce(starts, batch->own, 1, batch->call->wants_write);
  free(starts);
}

static uint32_t serve(struct batch *batch) {
  struct dsm_region *region = batch->region;
  sigset_t mask;
  if (!region || !dsm_block_and_enter(region, &mask)) return DSM_STATUS_CLOSED;
  uint32_t status = batch->call->writes ? load_ordered(&region->refusal) : 0;
  uint64_t address = region->address;
  if (dsm_is_retired(region, (batch->call->starts[0] - address) >> region->page_shift)) {
    status = DSM_STATUS_CLOSED;
  }
  cut(batch);
  dsm_leave_and_unblock(region, &mask);
  if (status || (batch->posted && (status = ask_manager(batch)))) return status;
  const struct dsm_piece *own = batch->pieces + batch->room - batch->own;
  if (batch->call->is_remote) {
    store_relaxed(&region->idle_subscripts, 0);
    announce(batch, own, address);
  }
  dsm_pieces_copy(own, batch->own, address, batch->data, batch->call->writes); /* this faults on a missing page */
  return 0;
}

uint32_t dsm_rows_continue(struct dsm_row_call *call) {
  struct batch batch = {
      .call = call,
      .generation = load_ordered(&dsm_worker.generation),
      .region = dsm_registry_find(call->starts[0]),
      .data = (char *)call->data + call->done * call->value_bytes,
      .room = dsm_min(call->rows * (call->row_items * call->item_bytes / DSM_PIECE_BYTES + 2), DSM_BATCH_PIECES),
  };
  batch.pieces = malloc(batch.room * sizeof *batch.pieces);
  if (!batch.pieces) return STATUS_NO_MEMORY;
  bool is_timed = dsm_time_access(call->is_remote ? DSM_WAIT_ACCESS : DSM_WAIT_TRANSFER, batch.region, 0, call->writes);
  uint32_t status = serve(&batch);
  if (is_timed) dsm_timer_stop_rows(call->starts, call->rows);
  free(batch.pieces);
  call->done += batch.items;
  return status;
}

/* ---- facts for remote_choice.py ---- */

uint64_t dsm_rows_survey(const uint64_t *starts, uint64_t count, int is_store, int64_t *pages,
                         struct dsm_row_survey *survey) {
  struct dsm_region *region = dsm_registry_find(starts[0]);
  sigset_t mask;
  if (!region || !dsm_block_and_enter(region, &mask)) return 0;
  bool is_refused = dsm_is_off(region->gate, DSM_PATH_REMOTE_ACCESS) || load_ordered(&region->refusal) ||
                    dsm_is_retired(region, (starts[0] - region->address) >> region->page_shift);
  /* Under the race check, the manager also stores to its own pages.  All their bytes then count as changed. */
  bool is_checked = is_store && region->logs_writes;
  uint64_t missing = 0, closed = 0, order = load_relaxed(&region->gate->order);
  for (uint64_t i = 0; i < count && !is_refused; i++) {
    uint64_t page = (starts[i] - region->address) >> region->page_shift;
    if ((is_refused = page >= region->pages)) break;
    pages[i] = is_checked || dsm_is_missing(region, page, false) ? (int64_t)page : -1;
    missing += pages[i] >= 0;
    closed += !dsm_gate_is_open(region->gate, page);
  }
  survey->region = region->number;
  survey->pages = region->pages;
  survey->page_bytes = UINT64_C(1) << region->page_shift;
  survey->releases = load_relaxed(&dsm_worker.releases);
  survey->closed_bytes = closed * survey->page_bytes << (order - 1) % 64;
  survey->room = load_relaxed(&dsm_worker.node->room);
  survey->is_evicting = order && dsm_is_off(region->gate, DSM_PATH_READ_AHEAD);
  dsm_leave_and_unblock(region, &mask);
  return is_refused ? 0 : missing;
}
