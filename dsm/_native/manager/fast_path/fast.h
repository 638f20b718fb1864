/* The fast path for pages: the data that C shares with dsm/manager/pages/handover.py, and the functions that Python
 * calls. build_shim.py passes these declarations to cffi.  fast.c explains how the parts work together.
 */
#ifndef DSM_FAST_H
#define DSM_FAST_H

#include <stdbool.h>
#include <stdint.h>

struct dsm_fast;
struct dsm_read_ahead;
struct dsm_tables;

/* The bits of a page's byte in `reserved`: why C must leave it to the engine. */
enum { DSM_RESERVED_BUSY = 1, DSM_RESERVED_PINNED = 2, DSM_RESERVED_HELD = 4 };

enum { DSM_COUNT_READS, DSM_COUNT_WRITES, DSM_COUNT_VERSIONS };

struct dsm_fast_region {
  struct dsm_fast_region *next; /* in the same bucket */
  uint32_t number, page_size;
  uint64_t pages;
  bool has_fill;      /* untouched pages are not zeros */
  bool closed;        /* the engine has reserved all pages */
  bool is_paused;     /* faults must wait in the engine for this node's turn */
  bool is_gated;      /* pages may be requested only after DSM_DO_ADMIT */
  uint16_t paths_off; /* enum dsm_fast_path */
  uint8_t *reserved;
  /* The engine's own arrays: */
  uint8_t *states, *counters[3];
  uint16_t *owners;
  uint64_t *copysets;
  /* The placement: runs of pages go to the members round-robin or, with `first_touch`, by a hash. */
  bool first_touch;
  uint64_t run_pages, chunk_pages;
  uint32_t member_count;
  uint16_t *members;
  struct dsm_read_ahead *read_ahead; /* for the predictor */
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
  DSM_DO_SEND,        /* to node `argument`; DATA takes its pages along */
  DSM_DO_RAISE,       /* to the level that the message grants; `argument` has further bits for the wanted table */
  DSM_DO_LOWER,       /* to level `argument`, with the token `last_token`; returns true if no worker has more access */
  DSM_DO_WAKE,        /* the waiter `argument` */
  DSM_DO_DISCARD,     /* the frames are obsolete */
  DSM_DO_ADMIT,       /* returns true if the node has charged memory for these pages */
  DSM_DO_CALL_ENGINE, /* Python must take the pages back */
  DSM_DO_ASK_ADVICE,  /* let Python read a log or a plan's findings; it need not take the pages back for that */
  /* Only the predictor has these effects: */
  DSM_DO_PROBE,       /* find out which pieces of 1 << `argument` pages the workers use */
  DSM_DO_TAKE_USES,   /* pass the pages that the workers have used to dsm_predictor_found */
  DSM_DO_END_PROBE,   /* pass the pieces that they have not used to dsm_predictor_found */
  DSM_DO_NOTE_UNUSED, /* set DSM_NOTE_UNUSED for the pages that still have their probe, and clear it for the others */
  DSM_DO_ANSWER       /* tell the waiter `argument` that `count` of its announced runs were requested */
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
  uint64_t purpose; /* 0 for a fault; otherwise as the predictor has chosen */
};

struct dsm_fault {
  uint64_t region, page, write, waiter, worker, since;
  uint64_t address, ip; /* of the byte and of the instruction */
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

/* Pages whose byte in one of the `counters` has wrapped around.  Python adds the carry later. */
struct dsm_overflow {
  uint64_t region, counter, page, count;
};

/* ---- the predictor ---- */

/* All that the protocol tells or asks the predictor.  No hook may call the protocol's functions for events. */
struct dsm_fast_hooks {
  /* A fault is about to request its page. */
  void (*missed)(struct dsm_fast *path, struct dsm_fast_region *region, const struct dsm_fault *fault);
  /* Workers are about to get access to pages.  Returns the argument of DSM_DO_RAISE. */
  uint32_t (*arrived)(struct dsm_fast *path, struct dsm_fast_region *region, const struct dsm_fast_message *pages,
                      uint64_t purpose);
  /* They are about to lose access for a FETCH or INVALIDATE. */
  void (*revoking)(struct dsm_fast *path, struct dsm_fast_region *region, const struct dsm_fast_message *request);
  /* Returns the time until which such a request must wait, or 0.  It is asked again after each event. */
  uint64_t (*deferred_until)(struct dsm_fast *path, const struct dsm_fast_region *region,
                             const struct dsm_fast_message *request);
};

/* ---- the state ---- */

/* The latest faults of one instruction. */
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
  DSM_INVALIDATED
};

/* Starts as zeros. */
struct dsm_fast {
  /* Set by the driver: */
  bool (*perform)(struct dsm_fast *path, const struct dsm_fast_effect *effect);
  void *driver;
  const struct dsm_fast_hooks *hooks;
  uint32_t node;
  uint8_t transitions[10][16]; /* by event and state */
  uint64_t hold_ns, unmapped_ns;
  uint64_t dead;      /* a bit for each node below 63 */
  bool engine_lowers; /* the engine is waiting for an acknowledgement from a worker */
  /* Both sides continue these numbers: */
  uint32_t last_request;
  uint64_t last_token;
  /* Statistics: */
  uint64_t faults, requests_served, invalidations, pages_in, pages_out, bytes_in, bytes_out;
  /* Since dsm_fast_reset: */
  uint64_t now;
  uint64_t deadline; /* when to call dsm_fast_tick; 0: never */
  bool is_stuck;     /* a message in the inbox needs the engine */
  uint32_t request_count, wait_count, transaction_count, revocation_count, hold_count, inbox_count;
  struct dsm_request requests[256];
  struct dsm_fault waits[32];
  struct dsm_transaction transactions[256];
  struct dsm_revocation revocations[256];
  struct dsm_hold holds[128];
  struct dsm_fast_message inbox[512]; /* requests that must wait, and messages between roles; oldest first */
  uint32_t overflow_count;
  struct dsm_overflow overflows[256];
  uint32_t calls[256];                     /* counts each worker's synchronizations */
  struct dsm_instruction instructions[64]; /* most recently used first */
  struct dsm_fast_region *regions[4096];   /* a hash table */
};

/* Set or clear one bit in each of `count` bytes (requester.c). */
void dsm_set_bits(uint8_t *bytes, uint64_t count, uint8_t bit, bool on);

/* ---- the hand-over (fast.c) ---- */

void dsm_fast_add(struct dsm_fast *path, struct dsm_fast_region *region);
void dsm_fast_remove(struct dsm_fast *path, struct dsm_fast_region *region);
/* Forget all unfinished work, because the engine has adopted it. */
void dsm_fast_reset(struct dsm_fast *path);

/* ---- events (fast.c): false leaves the event to the engine ---- */

bool dsm_fast_fault(struct dsm_fast *path, const struct dsm_fault *fault); /* `since` is the current time */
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

#endif
