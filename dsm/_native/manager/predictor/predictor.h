/* The predictor: the manager's guesses for regions with one writer (docs/internals/prefetching.md).  The update
 * protocol uses only read_ahead.c.  build_shim.py passes these declarations to cffi, for predictor.py.
 *
 *   read_ahead.c      the pages after a fault
 *   plans.c           the pages of the next step, as Python's planner has learned them
 *   relay.c           the order in which nodes get the pages that they all write in one step
 *   announcements.c   the pages that a fancy index lists
 *   predictor.c       connects them to the protocol, through struct dsm_sequential_hooks
 *
 * The predictor only makes ordinary requests, and delays answers for a limited time.  So it cannot change a result.
 * Like the protocol, it does no I/O.
 */
#ifndef DSM_PREDICTOR_H
#define DSM_PREDICTOR_H

#include "manager/predictor/read_ahead.h"
#include "manager/sequential/sequential.h"

/* ---- plans ---- */

/* RunKind in planner.py explains them.  A plan lists its runs in this order. */
enum { DSM_RUN_CONTESTED, DSM_RUN_PLANNED, DSM_RUN_RELAYED };

/* Bits of `probes`: find out which pieces are used, and exactly where the use begins and ends. */
enum { DSM_PROBE_PIECES = 1, DSM_PROBE_HEAD = 2, DSM_PROBE_TAIL = 4, DSM_PROBE_BEGUN = 8 };

/* Pages to request in every step whose number modulo `period` is `phase`. */
struct dsm_planned_run {
  uint64_t region, page, count, write, period, phase;
  uint64_t kind;
  uint64_t probes; /* for the next time that it fetches pages; C then clears this */
};

/* The plan of one synchronization object. */
struct dsm_plan {
  uint32_t object;
  uint64_t step; /* the number of the latest one */
  /* Set by the planner: */
  uint64_t quiet_until; /* it wants to see no uses before this step */
  bool is_stale;        /* it wants a report, to replace the runs */
  uint32_t run_count;
  struct dsm_planned_run *runs;
};

enum {
  DSM_FOUND_USED,  /* a worker used pages that were fetched, but not by a plan */
  DSM_FOUND_UNUSED /* a plan fetched pages in vain */
};

struct dsm_finding {
  uint64_t kind, region, page, count, write;
};

struct dsm_plans {
  uint32_t acquired;        /* the object whose step is about to begin; 0: none */
  struct dsm_plan *current; /* the plan of the current step; NULL once that has ended */
  struct dsm_plan *report;  /* the plan whose findings Python must read, and then clear this */
  uint32_t next_run;        /* the first run, and the first page in it, that have not been requested */
  uint64_t next_page;
  bool is_overtaken[2];      /* a thread has faulted while the step's reads [0] or writes [1] were not all requested */
  uint64_t announced_region; /* the step has announced too many of its runs for a plan; 0: none */
  bool is_scattered;         /* the step's findings filled the list even after merging */
  uint32_t finding_count;
  struct dsm_finding findings[16384];
  struct dsm_plan plans[256]; /* objects whose numbers are equal modulo 256 evict each other */
};

/* ---- relays ---- */

enum { DSM_SPAN_GAP = 64 }; /* relayed runs that are at most this many pages apart form a span */

struct dsm_relay {
  uint32_t span_count; /* 0: this step has no relay, or this node is done with it */
  struct dsm_page_message spans[8], lead;
  uint64_t keep_ns, kept_until; /* how long the node keeps its spans after their latest page has arrived */
  uint32_t attempts;            /* to get them in this step */
};

/* ---- announcements ---- */

/* Pages that a waiting thread is about to use. */
struct dsm_announcement {
  uint64_t waiter, worker, region;
  bool write;
  const uint64_t *runs; /* the first page and the end of each, in ascending order; valid until the answer */
  uint32_t run_count;
  /* Set by C: */
  uint32_t next_run;
  uint64_t next_page, requests, answers, deadline;
  bool is_logged;
};

/* ---- the predictor ---- */

/* Pages that read-ahead has guessed, and that have not been requested yet. */
struct dsm_queued_guess {
  uint32_t region, flags, purpose;
  uint64_t page, end;
};

/* A page that a worker has needed, for the detector of thrashing (thrashing.py). */
struct dsm_logged_miss {
  uint64_t region, page, write, worker;
};

/* Starts as zeros, except for `patience_ns`. */
struct dsm_predictor {
  struct dsm_sequential_hooks hooks;
  struct dsm_sequential *protocol;
  uint64_t patience_ns; /* a thread waits this long for the next announced page; relays are scaled by it */
  uint64_t pages_planned, pages_announced;
  uint32_t faults, queued_count;
  struct dsm_queued_guess queued[256];
  uint32_t miss_count; /* since a worker last synchronized, or Python read them */
  struct dsm_logged_miss misses[128];
  uint8_t announced[256]; /* how often each worker has announced pages since it last synchronized */
  uint32_t announcement_count;
  struct dsm_announcement announcements[64]; /* oldest first */
  struct dsm_relay relay;
  struct dsm_plans plans;
};

/* Set the hooks of the protocol. */
void dsm_predictor_attach(struct dsm_predictor *predictor, struct dsm_sequential *protocol);

/* The driver reports the events that the protocol does not see: */

/* A worker has made a synchronization call.  Call this before dsm_worker_called. */
void dsm_predictor_called(struct dsm_predictor *predictor, uint64_t worker);
/* A thread has acquired a lock, passed a barrier, or ended its wait for another object. */
void dsm_predictor_acquired(struct dsm_predictor *predictor, uint32_t object);
/* Returns false if C cannot fetch the pages.  Otherwise the thread must wait for DSM_DO_ANSWER. */
bool dsm_predictor_announce(struct dsm_predictor *predictor, struct dsm_announcement announcement, uint64_t now);
/* The result of DSM_DO_TAKE_USES or DSM_DO_END_PROBE. */
void dsm_predictor_found(struct dsm_predictor *predictor, struct dsm_finding found);
/* Request the pages that read-ahead has guessed. */
void dsm_predictor_read_ahead(struct dsm_predictor *predictor);
/* Make all requests that are due.  Call this after each event, and at the returned time unless that is 0. */
uint64_t dsm_predictor_advance(struct dsm_predictor *predictor, uint64_t now);
/* Answer all announcements now, because the wait has returned. */
void dsm_predictor_stop(struct dsm_predictor *predictor);

#endif
