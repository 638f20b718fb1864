/* Deferred unlocks (unlocks.c).  The caller passes in the time. */
#ifndef DSM_UNLOCKS_H
#define DSM_UNLOCKS_H

#include "manager/updates/state.h"

/* A thread's latest acquire that went to the lock's home. */
struct tenure {
  uint64_t lock, worker, token;
  uint64_t until; /* it may defer its unlocks; 0 before the first one */
};

struct unlocks {
  updates_t *updates;
  struct dsm_path *path; /* which has parked them */
  uint64_t trip_ns;      /* from an UPDATE to its ACK; 0 until that has been measured */
  uint64_t sent_at;      /* since when the node has been waiting for ACKs, or 0 */
  uint32_t failures;     /* deferred unlocks since a thread last took its lock back */
  uint32_t skips;        /* unlocks to send before the next attempt */
  struct tenure tenures[61];
};

/* Look at a new call.  Returns true for an acquire that has cancelled its thread's deferred unlock, and so is over. */
bool dsm_takes_lock_back(struct unlocks *unlocks, const struct dsm_event *call);
/* Returns true if a new call is an unlock that is now deferred.  Otherwise ends the deferrals that it must follow. */
bool dsm_defers_call(struct unlocks *unlocks, struct dsm_event *call, uint64_t now);
/* Call this in each pass.  Returns the time by which it must be called again, or 0. */
uint64_t dsm_advance_unlocks(struct unlocks *unlocks, uint64_t now);

#endif
