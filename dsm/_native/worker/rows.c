/* The worker's side of node.take and node.add_at: cuts rows into pieces, and passes them to the manager in batches.
 *
 * No Python code runs while a thread holds the control block's area, so signal handlers can make calls too.
 */
#include "worker/signal_safe/profile/timer.h"
#include "worker/worker.h"

#include <stdlib.h>

#define SLOW_BATCH_ITEMS 65536 /* if the manager must add with numpy; more would delay its other work */
#define STATUS_NO_MEMORY UINT32_MAX

struct batch {
  struct dsm_row_call *call;
  struct dsm_region *region;
  uint32_t generation;
  bool adds;
  char *data;
  uint64_t items;
  /* The first `posted` pieces are for the manager.  The thread itself loads the last `present` ones. */
  struct dsm_piece *pieces;
  uint64_t room, posted, present;
};

static uint64_t smaller(uint64_t a, uint64_t b) { return a < b ? a : b; }

/* A copy that expires may be stale, so it does not count. */
static bool is_present(struct dsm_region *region, uint64_t offset) {
  uint64_t page = offset >> region->page_shift;
  return page < region->pages && !dsm_is_missing(region, page, region->expiries != NULL) &&
         dsm_gate_is_open(region->gate, page);
}

static void cut(struct batch *batch) {
  const struct dsm_row_call *call = batch->call;
  bool is_slow = batch->adds && !dsm_pieces_add(NULL, 0, 0, NULL, call->types);
  uint64_t most = smaller(DSM_BATCH_BYTES / call->value_bytes, is_slow ? SLOW_BATCH_ITEMS : UINT64_MAX);
  uint64_t row = call->done / call->row_items, item = call->done % call->row_items;
  while (row < call->rows && batch->posted + batch->present < batch->room) {
    uint64_t offset = call->starts[row] + item * call->item_bytes - batch->region->address;
    uint64_t count = call->row_items - item, rest = DSM_PIECE_BYTES - offset % DSM_PIECE_BYTES;
    if (count * call->item_bytes > rest) count = rest / call->item_bytes;
    if (batch->items + count > most) return;
    uint64_t i = !batch->adds && is_present(batch->region, offset) ? batch->room - ++batch->present : batch->posted++;
    batch->pieces[i] = (struct dsm_piece){offset, (uint32_t)batch->items, (uint16_t)count, false};
    batch->items += count;
    item += count;
    if (item == call->row_items) {
      item = 0;
      row++;
    }
  }
}

/* Returns the slot, or -1.  The thread stays in the region, so that the worker cannot get another control block. */
static int post(const struct batch *batch, uint32_t *status) {
  struct dsm_region *region = batch->region;
  sigset_t mask;
  if (!dsm_block_and_enter(region, &mask)) return -1;
  int slot = dsm_is_attached(batch->generation) ? dsm_slot_take(status) : -1;
  if (slot >= 0) {
    struct dsm_row_area *area = &dsm_worker.control_block->rows;
    memcpy(area->types, batch->call->types, sizeof area->types);
    memcpy(area->pieces, batch->pieces, batch->posted * sizeof *batch->pieces);
    if (batch->adds) memcpy(area->data, batch->data, batch->items * batch->call->value_bytes);
    const uint64_t abc[3] = {batch->pieces[0].offset >> region->page_shift, batch->posted, batch->items};
    dsm_slot_post((uint32_t)slot, batch->adds ? DSM_OP_ADD_ROWS : DSM_OP_TAKE_ROWS, region->number, abc, 0);
  }
  dsm_leave_and_unblock(region, &mask);
  return slot;
}

static uint32_t ask_manager(const struct batch *batch) {
  uint32_t closed = load_relaxed(&dsm_worker.status_closed), status = 0;
  if (!dsm_remote_lock(batch->generation)) return closed;
  int slot = post(batch, &status);
  if (slot >= 0) {
    dsm_slot_wait((uint32_t)slot, batch->generation, -1, false, &status, &batch->call->result);
    for (uint64_t i = 0; i < batch->posted && !status && !batch->adds; i++) {
      const struct dsm_piece *piece = &batch->pieces[i];
      memcpy(batch->data + piece->at, dsm_worker.control_block->rows.data + piece->at, piece->count);
    }
    if (load_ordered(&dsm_worker.generation) == batch->generation) dsm_slot_free((uint32_t)slot);
  }
  /* A stop replaces the control block with zeros. */
  if (!status && (slot < 0 || !dsm_is_attached(batch->generation))) status = closed;
  dsm_remote_unlock(batch->generation);
  return status;
}

static uint32_t serve(struct batch *batch) {
  struct dsm_region *region = batch->region;
  sigset_t mask;
  if (!region || !dsm_block_and_enter(region, &mask)) return load_relaxed(&dsm_worker.status_closed);
  uint32_t status = batch->adds ? load_ordered(&region->refusal) : 0;
  uint64_t address = region->address;
  if (dsm_is_retired(region, (batch->call->starts[0] - address) >> region->page_shift)) {
    status = load_relaxed(&dsm_worker.status_closed);
  }
  cut(batch);
  dsm_leave_and_unblock(region, &mask);
  if (!status && batch->posted) status = ask_manager(batch);
  /* These are plain loads, which fault if their page has left meanwhile. */
  if (!status) dsm_pieces_load(batch->pieces + batch->room - batch->present, batch->present, address, batch->data);
  return status;
}

uint32_t dsm_rows_continue(struct dsm_row_call *call) {
  struct batch batch = {
      .call = call,
      .generation = load_ordered(&dsm_worker.generation),
      .region = dsm_registry_find(call->starts[0]),
      .adds = call->types[0],
      .data = (char *)call->data + call->done * call->value_bytes,
      .room = smaller(call->rows * (call->row_items * call->item_bytes / DSM_PIECE_BYTES + 2), DSM_BATCH_PIECES),
  };
  batch.pieces = malloc(batch.room * sizeof *batch.pieces);
  if (!batch.pieces) return STATUS_NO_MEMORY;
  bool is_timed = dsm_time_access(DSM_WAIT_TRANSFER, batch.region, 0, batch.adds);
  uint32_t status = serve(&batch);
  if (is_timed) dsm_timer_stop_rows(call->starts, call->rows);
  free(batch.pieces);
  call->done += batch.items;
  return status;
}
