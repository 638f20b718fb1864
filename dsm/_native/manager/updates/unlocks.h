/* Delayed unlocks (unlocks.c).  The caller passes in the time. */
#ifndef DSM_UNLOCKS_H
#define DSM_UNLOCKS_H

#include "manager/updates/state.h"

/* A *tenure* lasts from a thread's acquire at the lock's home until its unlock leaves this node. */
struct tenure {
  uint64_t lock, worker, token;
  uint64_t wait;  /* of the manager, in which it began */
  uint64_t until; /* unlocks may be delayed until this time; 0 before the first one */
  bool is_locked; /* the thread's latest call for the lock was an acquire */
};

struct unlocks {
  updates_t *updates;
  struct dsm_path *path; /* which has parked them */
  uint64_t trip_ns;      /* from an UPDATE to its ACK; 0 until that has been measured */
  uint64_t sent_at;      /* since when the node has been waiting for ACKs, or 0 */
  uint32_t failures;     /* delays since a thread last returned in time */
  uint32_t skips;        /* unlocks to send before the next attempt */
  uint64_t digest;       /* of the node's changes at the latest delay; 0 after an acquire at a home */
  uint32_t repeats;      /* earlier delays with the same digest */
  struct tenure tenures[61];
};

/* If a new call is the acquire of a thread whose unlock is delayed, drop that unlock and return true. */
bool dsm_cancel_unlock(struct unlocks *unlocks, const struct dsm_event *call);
/* Delay a new call if it is a suitable unlock, and return true.  Otherwise end the delays that it must follow. */
bool dsm_delay_unlock(struct unlocks *unlocks, struct dsm_event *call, uint64_t now);
/* Call this in each pass.  Returns the time by which it must be called again, or 0. */
uint64_t dsm_advance_unlocks(struct unlocks *unlocks, uint64_t now);

#endif
