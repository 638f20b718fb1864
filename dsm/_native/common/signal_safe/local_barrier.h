/* Local barriers: where the threads of one node arrive at a tree barrier.  They are part of the node control block.
 *
 * A thread fills in the seat that belongs to its slot, then adds the seat to the local barrier with one
 * compare-and-swap.  So a worker that dies or stops has either arrived or not, and holds no lock.  The manager does not
 * collect the slot.
 *
 * If all parties are on this node (`is_local`), the last thread starts the next round and wakes the others.  Otherwise
 * it posts DSM_OP_GATHERED, and the manager answers in the slots once all nodes have arrived (tree_barrier.c).
 *
 * The manager can close a local barrier at any time.  It then treats the seated threads as if it had collected their
 * slots.
 */
#ifndef DSM_LOCAL_BARRIER_H
#define DSM_LOCAL_BARRIER_H

#include "common/shared.h"
#include "common/signal_safe/os.h"

/* A waiter is worker * DSM_SLOTS + slot.  Sleep like dsm_futex_wait until its local round ends; -ENOENT without one. */
SIGNAL_SAFE int dsm_seat_sleep(struct dsm_local_barriers *all, uint16_t waiter, uint64_t timeout_ns);
/* Start the next round of a local barrier that is full. */
void dsm_local_barrier_restart(struct dsm_local_barriers *all, uint32_t object);

#endif
