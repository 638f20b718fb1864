/* The fast path for pages: the data that C shares with dsm/manager/pages/handover.py, and the functions that Python
 * calls. build_shim.py passes these declarations to cffi.  fast.c explains how the parts work together.
 */
#ifndef DSM_FAST_H
#define DSM_FAST_H

#include <stdbool.h>
#include <stdint.h>

struct dsm_tables;

/* The bits of a page's byte in `notes`.  With the first three, the engine reserves the page. */
enum {
  DSM_NOTE_BUSY = 1,
  DSM_NOTE_PINNED = 2,
  DSM_NOTE_HELD = 4,
  DSM_NOTE_PLANNED = 8,         /* the latest request for the page came from a plan */
  DSM_NOTE_CONTESTED_READ = 16, /* faults of this kind are expected, and no prediction could avoid them */
  DSM_NOTE_CONTESTED_WRITE = 32,
  DSM_NOTE_MIGRATORY = 64,  /* nodes take turns writing to the page */
  DSM_NOTE_REMEMBERED = 128 /* Python remembers a run that was used together with the page */
};

enum { DSM_COUNT_READS, DSM_COUNT_WRITES, DSM_COUNT_VERSIONS, DSM_COUNTERS };

struct dsm_fast_region {
  struct dsm_fast_region *next; /* in the same bucket */
  uint32_t number, page_size;
  uint64_t pages;
  bool has_fill;      /* untouched pages are not zeros */
  bool closed;        /* the engine has reserved all pages */
  bool is_paused;     /* faults must wait in the engine for this node's turn */
  bool is_gated;      /* pages may be requested only after DSM_DO_ADMIT */
  uint16_t paths_off; /* enum dsm_fast_path */
  uint8_t *notes;
  uint8_t *taken; /* the `timestamp` at which C last dropped each page for another node's write */
  /* The engine's own arrays.  `homes` and `twinned` are NULL with a single writer. */
  uint8_t *states, *counters[3], *twinned;
  uint16_t *owners, *homes;
  uint64_t *copysets;
  /* The placement: runs of pages go to the members in turn or, with `first_touch`, by a hash. */
  bool first_touch;
  uint64_t run_pages, chunk_pages;
  uint32_t member_count;
  bool has_two_nodes; /* in all, even if one of them is the home of every page */
  uint16_t *members;
  /* For fast_io.c: */
  struct dsm_tables *tables;
  uint64_t frames;
  int frames_fd, send_fd; /* Frames.direct_fd and Frames.send_fd */
};

/* dsm.protocol.coherence.messages.Message */
struct dsm_fast_message {
  uint32_t kind, region;
  uint64_t page;
  uint32_t count, request, node, flags;
  uint64_t value;
};

/* ---- effects ---- */

enum {
  DSM_DO_SEND,       /* to node `argument`; DATA takes its pages along */
  DSM_DO_RAISE,      /* to the level that the message grants; `argument` is the marked page */
  DSM_DO_LOWER,      /* to level `argument`, with the token `last_token`; returns true if no worker has more access */
  DSM_DO_WAKE,       /* the waiter `argument` */
  DSM_DO_DISCARD,    /* the frames are obsolete */
  DSM_DO_ADMIT,      /* returns true if the node has charged memory for these pages */
  DSM_DO_POPULATE,   /* the frames will soon be needed */
  DSM_DO_WATCH,      /* pass pages of a window of `argument` pages to dsm_plans_watch */
  DSM_DO_PROBE,      /* find out which pieces of 1 << `argument` pages the workers use */
  DSM_DO_TAKE_USES,  /* pass the pages that the workers have used to dsm_plans_found */
  DSM_DO_END_PROBE,  /* pass the pieces that they have not used to dsm_plans_found */
  DSM_DO_RESUME,     /* wake the waiter `argument`, whose grant was withheld */
  DSM_DO_ANSWER,     /* tell the waiter `argument` that `count` of its announced runs were requested */
  DSM_DO_ASK_ADVICE, /* let Python read the log or a plan's findings; it need not take the pages back for that */
  DSM_DO_CALL_ENGINE /* Python must take the pages back */
};

struct dsm_fast_effect {
  uint32_t kind;
  uint64_t argument;
  struct dsm_fast_region *region;
  struct dsm_fast_message message; /* names the pages */
};

/* ---- unfinished work, which the engine can adopt ---- */

/* Unanswered pages of a request.  A partial answer may split it into two records with the same number. */
struct dsm_request {
  struct dsm_fast_message asked;
  uint64_t mark;       /* UINT64_MAX: none */
  uint64_t window;     /* how many pages read-ahead proposed together with these; 0 for a fault or a plan */
  uint64_t announcer;  /* 1 + the waiter that announced the pages; otherwise 0 */
  uint64_t first_hole; /* the driver has allocated and mapped the frames before this page */
};

struct dsm_fault_wait {
  uint64_t region, page, write, waiter, worker, since;
};

struct dsm_transaction {
  struct dsm_fast_message asked; /* the part of a GET that it serves */
  uint64_t awaiting;             /* the nodes that have yet to answer with INVALIDATED */
  int32_t source;                /* the node that was asked to send the pages, or -1 */
  bool upgrade;
};

/* A request for this node's copy, while the workers are losing access. */
struct dsm_revocation {
  struct dsm_fast_message asked;
  uint64_t token;
};

struct dsm_hold {
  uint64_t region, page, waiter, worker, until;
  bool is_mapped; /* until then, `until` is only an upper limit */
  bool is_copy;   /* of a hold that the engine has */
};

/* ---- the log, which Python reads at its leisure ---- */

enum {
  DSM_DID_FAULT,    /* a: worker, b: write, c: twice the worker's `calls`, plus 1 if the page was in flight */
  DSM_DID_ANNOUNCE, /* a: worker, b: write */
  DSM_DID_TOUCH,    /* a: worker */
  DSM_DID_MISS,     /* the directory declined a read-ahead */
  DSM_DID_COPY,     /* the page's home now lists this node */
  DSM_DID_OVERFLOW  /* a: counter, b: number of pages */
};

struct dsm_fast_record {
  uint64_t kind, region, page, a, b, c;
};

/* ---- recent faults (trails.c) ---- */

struct dsm_trail {
  uint64_t faults[8];                   /* newest first */
  uint32_t muted;                       /* how many further faults read-ahead does not see */
  uint32_t calls;                       /* counts the worker's synchronizations */
  uint32_t announced_at, announcements; /* `calls` at the worker's latest announcement, and how many have had it */
};

struct dsm_instruction {
  uint64_t worker, ip;
  uint64_t pages[4]; /* newest first */
  uint32_t calls, cycles;
};

/* The events of dsm.protocol.coherence.page_table.states.TRANSITIONS that C uses. */
enum {
  DSM_ASK_READ,
  DSM_ASK_WRITE,
  DSM_ASK_AHEAD,
  DSM_INSTALL_SHARED,
  DSM_INSTALL_EXCLUSIVE,
  DSM_DECLINED,
  DSM_DOWNGRADE,
  DSM_DOWNGRADED,
  DSM_INVALIDATE,
  DSM_INVALIDATED,
  DSM_EVENTS
};

/* Starts as zeros. */
struct dsm_fast {
  /* Set by the driver: */
  bool (*perform)(struct dsm_fast *path, const struct dsm_fast_effect *effect);
  void *driver;
  uint32_t node;
  uint8_t transitions[10][16]; /* by event and state */
  uint64_t hold_ns, unmapped_ns;
  uint64_t dead;      /* a bit for each node below 63 */
  bool engine_lowers; /* the engine is waiting for an acknowledgement from a worker */
  /* Both sides continue these numbers: */
  uint32_t last_request;
  uint64_t last_token;
  uint64_t next_round;  /* the round of a barrier at which this node's threads will probably arrive next */
  bool was_asked_early; /* another node has sent an early request for that round */
  uint8_t timestamp;    /* for `taken`, while other nodes' writes are concurrent with the current step; otherwise 0 */
  /* While this node owns the page `lead`, requests for the pages in `relayed` wait until `relay_until` (plans.c).  That
   * is `relay_ns` after the grant, or after the plan has last received some of these pages. */
  uint32_t relayed_count;
  struct dsm_fast_message relayed[8], lead;
  uint64_t relay_ns, relay_until;
  /* Statistics: */
  uint64_t faults, requests_served, invalidations, pages_in, pages_out, pages_planned, pages_announced, bytes_in,
      bytes_out;
  /* Since dsm_fast_reset: */
  uint64_t now;
  uint64_t deadline;    /* when to call dsm_fast_tick; 0: never */
  uint64_t defer_until; /* until then, early requests for `next_round` and the round after it wait (early.c) */
  uint64_t stand_until; /* the same for standing requests (migration.c) */
  bool is_stuck;        /* the first message that is not waiting for anything needs the engine */
  uint32_t request_count, wait_count, transaction_count, revocation_count, hold_count, inbox_count;
  struct dsm_request requests[256];
  struct dsm_fault_wait waits[32];
  struct dsm_transaction transactions[256];
  struct dsm_revocation revocations[256];
  struct dsm_hold holds[128];
  struct dsm_fast_message inbox[512]; /* requests that must wait, and messages between roles; oldest first */
  uint32_t record_count, unseen_faults;
  uint32_t doublings; /* of the batch of faults, since read-ahead last proposed a window */
  struct dsm_window {
    uint64_t key, count;
  } windows[4]; /* the latest runs that read-ahead proposed, newest first */
  struct dsm_fast_record records[256];
  struct dsm_trail trails[256];            /* by worker */
  struct dsm_instruction instructions[64]; /* most recently used first */
  struct dsm_fast_region *regions[4096];   /* a hash table */
};

/* Set or clear one bit in the notes of a range of pages (requester.c). */
void dsm_fast_note(struct dsm_fast_region *region, uint64_t page, uint64_t count, uint8_t bit, bool on);

/* ---- the hand-over (fast.c) ---- */

void dsm_fast_add(struct dsm_fast *path, struct dsm_fast_region *region);
void dsm_fast_remove(struct dsm_fast *path, struct dsm_fast_region *region);
/* Forget all unfinished work, because the engine has adopted it. */
void dsm_fast_reset(struct dsm_fast *path);

/* ---- events (fast.c): false leaves the event to the engine ---- */

bool dsm_fast_fault(struct dsm_fast *path, uint64_t region, uint64_t page, bool write, uint64_t waiter, uint64_t worker,
                    uint64_t ip, uint64_t now);
bool dsm_fast_touched(struct dsm_fast *path, uint64_t region, uint64_t page, uint64_t worker, uint64_t now);
/* The region into which the payload of a DATA message must be stored before dsm_fast_receive; NULL to leave it. */
struct dsm_fast_region *dsm_fast_accepts(struct dsm_fast *path, uint32_t sender,
                                         const struct dsm_fast_message *message);
bool dsm_fast_receive(struct dsm_fast *path, uint32_t sender, const struct dsm_fast_message *message, uint64_t now);
bool dsm_fast_lowered(struct dsm_fast *path, uint64_t token, uint64_t now);
/* The thread of a hold mapped its page at this time. */
void dsm_fast_mapped(struct dsm_fast *path, struct dsm_hold *hold, uint64_t time);
/* A worker has made a synchronization call, so the instruction that it faulted on is complete. */
void dsm_fast_called(struct dsm_fast *path, uint64_t worker, uint64_t now);
void dsm_fast_tick(struct dsm_fast *path, uint64_t now);
/* Request the missing pages of a part of a window, as far as there is room.  The first read of `mark` is logged.
 * `flags` is 0, WRITE or FRESH.  Returns how many pages at the end must be requested again later. */
uint64_t dsm_fast_ahead(struct dsm_fast *path, uint64_t region, uint64_t page, uint64_t count, uint32_t flags,
                        uint64_t mark, uint64_t window, uint64_t now);

#endif
