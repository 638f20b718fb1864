/* The functions with which the rest of the shim describes its waits.  waits.h has those that Python calls too. */
#ifndef DSM_TIMER_H
#define DSM_TIMER_H

#include "common/signal_safe/totals.h"
#include "worker/worker.h"

/* The only cost of a wait while the log is off. */
SIGNAL_SAFE static inline bool dsm_is_timing(void) {
  return dsm_worker.control_block && load_relaxed(&dsm_worker.control_block->is_timing);
}

/* The wait that a thread is in. */
struct dsm_timer {
  uint64_t start;            /* 0: none */
  struct dsm_region *region; /* NULL unless the thread is accessing memory */
  uint64_t address;          /* of a fault */
  uint64_t page, end;        /* the pages that it has mapped */
  uint64_t bytes;            /* the traffic that it has claimed */
  uint32_t object;
  uint8_t kind;
  bool is_main, is_write;
  bool is_counted; /* an earlier lap has counted the request */
  bool is_request; /* it counts as one call or remote fault */
  bool is_over;    /* the call has succeeded */
};

/* ---- log.c ---- */

/* Record a wait until `now`.  `rows` has the addresses of any rows that it accessed. */
SIGNAL_SAFE void dsm_log_wait(const struct dsm_timer *timer, uint64_t now, const uint64_t *rows, uint64_t count);
/* Charge the unmapping of planned pages to the latest line that has faulted.  False if no line has. */
bool dsm_log_unmapping(const struct dsm_timer *timer, uint64_t end);

/* ---- timer.c: each start is like dsm_timer_start ---- */

SIGNAL_SAFE bool dsm_time_access(uint32_t kind, struct dsm_region *region, uint64_t address, bool is_write);
SIGNAL_SAFE void dsm_timer_asked(void); /* the fault needs the manager */
SIGNAL_SAFE void dsm_timer_mapped(uint64_t page, uint64_t end);
SIGNAL_SAFE void dsm_timer_exclude(uint64_t since); /* this part of the fault counts as computing */
SIGNAL_SAFE void dsm_timer_abandon(void);           /* the thread jumps out of the fault handler */
/* Charge a region's unclaimed traffic to this wait.  The thread must have entered the region. */
SIGNAL_SAFE void dsm_timer_claim(struct dsm_region *region);
void dsm_timer_stop_rows(const uint64_t *rows, uint64_t count);

/* A call is timed in parts: its posting, which has the operands, and each wait for its answer. */
bool dsm_time_call(uint32_t op, uint32_t object, const uint64_t *abc);
void dsm_timer_unmapped(void); /* so far, the call has only unmapped pages (self_invalidation.c) */
void dsm_timer_answered(bool is_over);

#endif
