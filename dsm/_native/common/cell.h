/* Cells: the state of a cached lock in the node control block, where workers acquire and release it without the
 * manager.
 *
 * The whole state is one word, and every change is one atomic instruction.  So a worker can die anywhere: the word
 * either names it as the owner or does not.
 *
 *   bits 0-1 state    2 DSM_CELL_SLEEPERS    4-11 worker    12-43 token    44-63 number of the lock / DSM_CELLS
 *
 * Workers change FREE to HELD and back (lock.c).  The manager makes all other changes (fast_sync.c).
 */
#ifndef DSM_CELL_H
#define DSM_CELL_H

#include "common/shared.h"
#include "common/signal_safe/os.h"
#include "shim.h"

#define DSM_CELL_STATE 3u    /* mask for enum dsm_cell_state */
#define DSM_CELL_SLEEPERS 4u /* a thread may be sleeping on the word's low half */
#define DSM_CELL_WORKER_AT 4
#define DSM_CELL_TOKEN_AT 12
#define DSM_CELL_TAG_AT 44
_Static_assert(UINT32_MAX / DSM_CELLS >> (64 - DSM_CELL_TAG_AT) == 0, "the tag identifies the lock");

static inline uint64_t dsm_cell_word(uint32_t number, uint32_t state, uint8_t worker, uint32_t token) {
  uint64_t tag = number / DSM_CELLS;
  return tag << DSM_CELL_TAG_AT | (uint64_t)token << DSM_CELL_TOKEN_AT | (uint64_t)worker << DSM_CELL_WORKER_AT | state;
}

/* A cell that belongs to another lock counts as closed. */
static inline uint32_t dsm_cell_state(uint64_t word, uint32_t number) {
  return word >> DSM_CELL_TAG_AT == number / DSM_CELLS ? word & DSM_CELL_STATE : DSM_CELL_CLOSED;
}

static inline _Atomic uint32_t *dsm_cell_futex(struct dsm_cell *cell) { return (void *)&cell->word; }

/* `held` is the word that names the caller as the owner. */
static inline bool dsm_cell_acquire(struct dsm_cell *cell, uint32_t number, uint64_t held) {
  uint64_t expected = dsm_cell_word(number, DSM_CELL_FREE, 0, 0);
  return atomic_compare_exchange_strong(&cell->word, &expected, held);
}

/* Returns the previous word, or 0 if the cell does not name the caller as the owner. */
static inline uint64_t dsm_cell_release(struct dsm_cell *cell, uint32_t number, uint64_t held) {
  uint64_t old = load_relaxed(&cell->word);
  while ((old & ~(uint64_t)DSM_CELL_SLEEPERS) == held) {
    if (atomic_compare_exchange_weak(&cell->word, &old, dsm_cell_word(number, DSM_CELL_FREE, 0, 0))) return old;
  }
  return 0;
}

#endif
