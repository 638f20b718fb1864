/* Prefetch plans: the data that C shares with dsm/manager/pages/plans.py.  build_shim.py passes these declarations to
 * cffi. plans.c explains how plans run.
 */
#ifndef DSM_PLANS_H
#define DSM_PLANS_H

#include "manager/fast_path/fast.h"

/* dsm.protocol.coherence.prefetch.planner.RunKind */
enum { DSM_RUN_PLANNED, DSM_RUN_SHARED, DSM_RUN_IRREGULAR, DSM_RUN_RELAYED };

enum { DSM_SPAN_GAP = 64 }; /* relayed runs that are at most this many pages apart form a span */

/* Pages to request at every grant whose number modulo `period` is `phase`. */
struct dsm_planned_run {
  uint64_t region, page, count, write, period, phase;
  uint64_t kind;
  uint64_t probes;       /* for the next time that it fetches pages; C then clears this */
  uint64_t urgent_until; /* before this grant, threads wait for the run, because they would soon fault on it */
  uint64_t early_page, early_mask; /* a bit for each page from `early_page` on that was requested before its step */
  uint64_t has_failed, failures;   /* whether its latest early request has failed, and how many before it */
  uint64_t credit;                 /* from early requests that have succeeded */
};

/* Bits of `probes`: find out which pieces are used, and exactly where the use begins and ends. */
enum { DSM_PROBE_PIECES = 1, DSM_PROBE_HEAD = 2, DSM_PROBE_TAIL = 4, DSM_PROBE_BEGUN = 8 };

/* The plan of one synchronization object. */
struct dsm_plan {
  uint32_t object;
  uint64_t grant; /* the number of the latest one */
  /* Set by the planner: */
  uint64_t quiet_until; /* it wants to see no uses before this grant */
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

/* A finding of an earlier step, which waits for the next report. */
struct dsm_postponed {
  uint64_t grant;
  struct dsm_finding found;
};

struct dsm_grant {
  uint32_t object;
  bool is_withheld;
  uint64_t waiter;
};

/* The state of early.c, which starts afresh when this node's threads arrive at a barrier. */
struct dsm_early {
  uint64_t round, arrived_at;
  uint32_t children;     /* of this node, if it is the barrier's root */
  uint64_t quick_rounds; /* of that barrier; slow rounds reduce the count */
  uint64_t longest_ns;   /* of the recent steps */
  uint64_t calm_ns;      /* since this node last missed a deferral's deadline */
  bool is_disturbed;     /* before the arrival, this node may have served early requests too soon */
  uint64_t grant;        /* make early requests when the barrier's plan has this grant; 0: never */
  bool has_requested;
  uint64_t gather_until, last_token, losses;
  struct dsm_planned_run *stalled; /* a thread has faulted on it before this node's turn ... */
  uint64_t stalled_at;             /* ... at this time ... */
  bool is_stalled;                 /* ... and is still waiting ... */
  uint64_t stalled_until;          /* ... or has waited until this time */
  uint64_t upgrade_token;          /* if the fault is an upgrade: the token of the next revocation */
};

/* The state of migration.c. */
struct dsm_migration {
  uint64_t region, page; /* of the latest write to a single page that was fetched */
  uint32_t writes;       /* in a row to that page or the one before */
  bool advances;         /* these writes have moved on to a next page */
  uint64_t populated;    /* the end of the latest frames that were allocated ahead of them */
  bool may_request;
  uint32_t idle_calls, paused_calls;
  uint64_t called_at, stalled_since, stall_ns;
};

/* Pages that a waiting thread is about to use (gather.c). */
struct dsm_announcement {
  uint64_t waiter, region;
  bool write;
  const uint64_t *runs; /* the first page and the end of each, in ascending order; valid until the answer */
  uint32_t run_count;
  /* Set by C: */
  uint32_t next_run;
  uint64_t next_page, requests, answers, deadline, worker;
  bool is_logged;
};

/* Starts as zeros. */
struct dsm_plans {
  struct dsm_fast *path;
  uint64_t timeout_ns;      /* threads wait this long for the next planned page; see timeout_of */
  uint64_t deferral_ns;     /* an early request waits at most this long at its holder; also scales `relay_until` */
  struct dsm_plan *current; /* the plan of the latest grant; NULL once the findings of its step are complete */
  struct dsm_plan *report;  /* the plan whose findings Python must read, and then clear this */
  bool is_urgent;           /* a plan that has begun has an urgent run */
  uint32_t due_runs;        /* that the step requests */
  uint32_t awaited_runs;    /* those of them that are not relayed */
  bool is_overtaken[2];     /* a thread has faulted while the step's reads [0] or writes [1] were not all requested */
  uint8_t timestamp;        /* identifies the step in `taken`; from 1 to 255 */
  bool needs_lead;          /* the node must own the lead page before it requests relayed runs */
  bool is_sparse;           /* over a quarter of the pages in the relayed spans are gaps */
  uint32_t attempts;        /* to get the relayed runs in this step */
  uint32_t next_run;        /* the first run, and the first page in it, that have not been requested */
  uint64_t next_page;
  uint64_t pages_planned, deadline; /* the progress that was last seen, and when the timeout ends */
  struct dsm_early early;
  struct dsm_migration migration;
  uint32_t announcement_count;
  struct dsm_announcement announcements[64]; /* oldest first */
  uint32_t grant_count, begun_count, finding_count, postponed_count;
  uint64_t announced_region;          /* the step has announced too many of its runs for a plan; 0: none */
  uint32_t faults;                    /* all that dsm_plans_faulted has seen */
  bool is_scattered;                  /* the step's findings filled the list even after merging */
  struct dsm_grant grants[256];       /* the first `begun_count` belong to plans that have begun */
  struct dsm_postponed postponed[24]; /* all belong to one plan */
  struct dsm_finding findings[16384];
  struct dsm_plan plans[256]; /* objects whose numbers are equal modulo 256 evict each other */
};

/* An object was granted to a waiting thread.  True if the thread must wait for DSM_DO_RESUME. */
bool dsm_plans_grant(struct dsm_plans *plans, uint32_t object, uint64_t waiter);
/* Like dsm_plans_grant for a step without findings, if the object's plan is empty.  Otherwise return false.
 * Each thread counts as a step, which only ends the planner's pauses sooner. */
bool dsm_plans_skip(struct dsm_plans *plans, uint32_t object);
/* Do what is due, unless Python has yet to read a report.  Returns when to call this again; 0: after any event. */
uint64_t dsm_plans_advance(struct dsm_plans *plans, uint64_t now);
/* Resume all threads now. */
void dsm_plans_resume(struct dsm_plans *plans);
/* Pages of a window of read-ahead have arrived.  Find out when they are used, if a plan could learn from that. */
void dsm_plans_watch(struct dsm_plans *plans, struct dsm_fast_region *region, const struct dsm_fast_message *pages,
                     uint64_t window);
/* A thread has faulted on a page. */
void dsm_plans_faulted(struct dsm_plans *plans, uint64_t region, uint64_t page, bool write);
/* Record a finding of the current step. */
void dsm_plans_found(struct dsm_plans *plans, uint64_t kind, uint64_t region, uint64_t page, uint64_t count,
                     bool write);

/* ---- early requests (early.c) ---- */

/* All threads of this node have arrived at a round of a tree barrier.  `children` is 0 except at the root. */
void dsm_early_arrive(struct dsm_plans *plans, uint32_t barrier, uint64_t round, uint32_t children, uint64_t now);
/* Call this before dsm_fast_fault for a write. */
void dsm_early_will_write(struct dsm_plans *plans, uint64_t region, uint64_t page);
/* A thread has faulted on a page. */
void dsm_early_faulted(struct dsm_plans *plans, uint64_t region, uint64_t page);
/* Call this after dsm_plans_advance.  If it returns a time, it has more to send: hold back all messages, and call it
 * again after the next event or at that time. */
uint64_t dsm_early_advance(struct dsm_plans *plans, uint64_t now);

/* ---- standing requests (migration.c) ---- */

/* A worker has written to a single page that was fetched. */
void dsm_migration_wrote(struct dsm_plans *plans, uint64_t region, uint64_t page);
/* Call this after dsm_fast_called. */
void dsm_migration_called(struct dsm_plans *plans, bool is_atomic, uint64_t now);
/* Call this after each event. */
void dsm_migration_advance(struct dsm_plans *plans, uint64_t now);

/* ---- announcements (gather.c) ---- */

/* Returns false if C cannot fetch the pages.  Otherwise the thread must wait for DSM_DO_ANSWER. */
bool dsm_gather_add(struct dsm_plans *plans, struct dsm_announcement announcement, uint64_t worker, uint64_t now);
/* Call this after each event.  Returns when to call it again; 0: after any event. */
uint64_t dsm_gather_advance(struct dsm_plans *plans, uint64_t now);
/* Answer all threads now. */
void dsm_gather_end(struct dsm_plans *plans);

/* ---- the hooks for the manager's wait (fast_io.c) ---- */

/* Obsolete frames.  Each region has only one entry, in which `page` means nothing. */
struct dsm_discards {
  uint64_t reclaim_bytes; /* Python must see an entry of this size */
  uint32_t count;
  uint64_t entries[64][3]; /* region, page, count */
};

struct dsm_fast_io; /* starts with a struct dsm_path */

/* NULL if there is no memory. */
struct dsm_fast_io *dsm_fast_io_new(struct dsm_plans *plans, struct dsm_discards *discards);
void dsm_fast_io_free(struct dsm_fast_io *io);
/* Call this before taking the pages back.  Returns the number of long payloads that C was receiving. */
uint32_t dsm_fast_io_stop(struct dsm_fast_io *io);

#endif
