/* The steps of the protocol with one writer for each page: `sequential` and `bounded` regions, with or without replicas
 * (docs/internals/coherence.md).  build_shim.py passes these declarations to cffi, for dsm/protocol/coherence.
 *
 *   holds.c          how long a node keeps a page that it has just received
 *   requests.c       the requests that this node has sent
 *   requester.c      from a fault to a request, and from the answer to the waiting thread
 *   transactions.c   the directory, which assigns pages to nodes
 *   holder.c         sends or drops this node's pages
 *   checks.c         rejects the messages that no correct node sends
 *   inbox.c          passes each message to its role, or to Python
 *   payloads.c       stores the pages that arrive
 *   page_driver.c    connects all this to the manager's wait
 *
 * Only the last two do I/O.  The others have two outputs.  The driver carries out an *effect* during the step.  A
 * *decision* is a message for Python, and no further message is handled until Python has taken it.  Pins, evictions,
 * timeouts and deaths are Python's decisions.  Guesses come from the predictor, through struct dsm_sequential_hooks.
 */
#ifndef DSM_SEQUENTIAL_H
#define DSM_SEQUENTIAL_H

#include "manager/node_sets.h"
#include "manager/placement.h"

#include <stdbool.h>
#include <stdint.h>

struct dsm_sequential;
struct dsm_read_ahead;
struct dsm_tables;

/* dsm.protocol.coherence.messages.Message */
struct dsm_page_message {
  uint32_t kind, region;
  uint64_t page;
  uint32_t count, request, node, flags;
  uint64_t value;
};

/* The kinds of decisions that are not messages from a node. */
enum {
  DSM_PAGES_CHANGED = 128, /* in a region that `is_watched` */
  DSM_COPIES_LATE,         /* the same, if copies had expired when they arrived */
  DSM_DIRECTORY_DEAD,      /* the pages cannot be requested, because `node` is dead */
  DSM_TRANSACTION_STALLED, /* its requester or the owner of its pages is dead */
  DSM_IMPOSSIBLE           /* `error` has the text; for a missing transition, `flags` is the event */
};

/* ---- regions ---- */

/* The bits of a page's byte in `marks`. */
enum {
  DSM_IS_BUSY = 1,    /* directory: requests must wait for a transaction, or for Python's search or eviction */
  DSM_IS_REVOKING = 2 /* holder: the workers are losing access */
};

enum { DSM_COUNT_READS, DSM_COUNT_WRITES, DSM_COUNT_VERSIONS };

struct dsm_pin {
  uint64_t page, end;
  bool write;
  bool is_unfinished; /* it is waiting for the page `end` */
};

/* Python allocates this and its arrays, and keeps it up to date. */
struct dsm_sequential_region {
  struct dsm_sequential_region *next; /* in the same bucket */
  void *context;                      /* the Python object */
  uint32_t number, page_size;
  uint64_t pages, invalidations;
  uint8_t *states, *marks, *counters[3];
  uint16_t *owners;
  struct dsm_page_sets *copysets;
  const struct dsm_placement *placement;
  uint32_t pin_count;
  struct dsm_pin *pins;
  bool is_watched;  /* Python is waiting for some pages */
  bool is_paused;   /* faults wait for this node's turn */
  bool is_claiming; /* Python claims the pages around a fault */
  bool is_gated;    /* guesses may be requested only after DSM_DO_ADMIT */
  /* Under `bounded`; otherwise 0: */
  uint64_t lifetime_ns; /* of a copy, from the time when its request was sent */
  uint64_t *expiries;   /* 0 if no worker can have a copy */
  /* With replicas; otherwise 0: */
  uint64_t *savers;   /* for each page in this directory, the companies that may have a backup of it */
  bool is_recovering; /* from a death until the directory is rebuilt: nothing is sent, and all messages wait */
  bool is_incomplete; /* a lost company may have written pages that look untouched */
  /* For the predictor and page_driver.c: */
  uint16_t paths_off; /* enum dsm_fast_path */
  struct dsm_read_ahead *read_ahead;
  bool has_fill;   /* untouched pages are not zeros */
  bool has_failed; /* its file could not be read, so its frames must not be used */
  struct dsm_tables *tables;
  uint64_t frames;
  int frames_fd, send_fd; /* Frames.direct_fd and Frames.send_fd */
};

/* ---- effects ---- */

enum {
  DSM_DO_SEND,       /* to node `argument`; DATA takes its pages along */
  DSM_DO_SEND_COPY,  /* the same for DATA whose frames the workers keep writing to */
  DSM_DO_FILL,       /* the pages are untouched */
  DSM_DO_SET_EXPIRY, /* to the time `argument` */
  DSM_DO_RAISE,      /* to the level in `argument`, which may have further bits for the wanted table */
  DSM_DO_LOWER,      /* to level `argument`, with the token `last_token`; returns true if no worker has more access */
  DSM_DO_WAKE,       /* the waiter `argument` */
  DSM_DO_DISCARD,    /* the frames are obsolete */
  DSM_DO_ADMIT,      /* returns true if the node has charged memory for these pages */
  /* Only Python can perform these: */
  DSM_DO_CALL_ENGINE,  /* it has a decision to make, or a payload to divert */
  DSM_DO_ALLOW_WRITES, /* with replicas: make the EXCLUSIVE pages dirty; returns false while a backup batch is copied */
  DSM_DO_NOTE_ARRIVAL, /* with replicas: another company may have a backup of these pages */
  DSM_DO_MARK_LOST,    /* with replicas: check whether these pages are really untouched */
  /* The rest serve guesses and statistics.  Their order does not matter, and Python ignores them. */
  DSM_DO_ASK_ADVICE,  /* let Python read a log or a plan's findings */
  DSM_DO_PROBE,       /* find out which pieces of 1 << `argument` pages the workers use */
  DSM_DO_TAKE_USES,   /* pass the pages that the workers have used to dsm_predictor_found */
  DSM_DO_END_PROBE,   /* pass the pieces that they have not used to dsm_predictor_found */
  DSM_DO_NOTE_UNUSED, /* set DSM_NOTE_UNUSED for the pages that still have their probe, and clear it for the others */
  DSM_DO_ANSWER       /* tell the waiter `argument` that `count` of its announced runs were requested */
};

struct dsm_effect {
  uint32_t kind;
  uint64_t argument;
  struct dsm_sequential_region *region;
  struct dsm_page_message message; /* names the pages */
};

/* ---- unfinished work ---- */

/* Why pages are requested.  All but the first two are guesses.  An announcement adds its waiter. */
enum { FOR_FAULT, FOR_CALL, FOR_TURN, FOR_READ_AHEAD, FOR_CHUNK, FOR_PLAN, FOR_ANNOUNCEMENT };

/* An open run of a request: pages that are neither answered nor void.  A partial answer may split it in two. */
struct dsm_request {
  struct dsm_page_message asked;
  uint64_t purpose;
  uint64_t first_page, end; /* of the whole request */
  uint64_t first_sent, last_sent;
};

struct dsm_fault {
  uint64_t region, page, write, waiter, worker;
  uint64_t address, ip; /* of the byte and of the instruction */
  /* Set by C: */
  uint64_t age;
  bool awaits_turn;
};

/* The transfer of one run of pages to one requester. */
struct dsm_transaction {
  struct dsm_page_message asked; /* the part of a GET that it serves */
  int32_t source;                /* the node that was asked to send the pages, or -1 */
  bool upgrade;                  /* the requester keeps its own copy, so the grant carries no data */
  struct dsm_nodes awaiting;     /* the nodes that have yet to answer with INVALIDATED */
};

/* A FETCH or INVALIDATE, while the workers are losing access. */
struct dsm_revocation {
  struct dsm_page_message asked;
  uint64_t token;
};

enum dsm_hold_state {
  DSM_HOLD_KEPT,    /* the thread is waiting for another page */
  DSM_HOLD_GRANTED, /* it is woken, but has not mapped its page */
  DSM_HOLD_MAPPED   /* until then, `until` is only an upper limit */
};

struct dsm_hold {
  uint64_t region, page, waiter, worker, until;
  enum dsm_hold_state state;
};

/* The latest faults of one instruction. */
struct dsm_instruction {
  uint64_t worker, ip;
  uint64_t pages[4]; /* newest first */
  uint32_t calls, cycles;
};

/* Pages whose byte in one of the `counters` has wrapped around.  Python adds the carry later. */
struct dsm_overflow {
  uint64_t region, counter, page, count;
};

/* ---- the predictor ---- */

/* All that the protocol tells or asks the predictor.  No hook may call the protocol's functions for events. */
struct dsm_sequential_hooks {
  /* A fault is about to request its page or, with replicas, to make it dirty. */
  void (*missed)(struct dsm_sequential *protocol, struct dsm_sequential_region *region, const struct dsm_fault *fault);
  /* Workers are about to get access to pages.  Returns further bits for DSM_DO_RAISE. */
  uint32_t (*arrived)(struct dsm_sequential *protocol, struct dsm_sequential_region *region,
                      const struct dsm_page_message *pages, uint64_t purpose);
  /* They are about to lose access for a FETCH or INVALIDATE. */
  void (*revoking)(struct dsm_sequential *protocol, struct dsm_sequential_region *region,
                   const struct dsm_page_message *request);
  /* Returns the time until which such a request must wait, or 0.  It is asked again after each event. */
  uint64_t (*deferred_until)(struct dsm_sequential *protocol, const struct dsm_sequential_region *region,
                             const struct dsm_page_message *request);
};

/* ---- the node ---- */

/* The events of dsm.protocol.coherence.page_table.states.TRANSITIONS, in the same order. */
enum {
  DSM_ASK_READ,
  DSM_ASK_WRITE,
  DSM_ASK_AHEAD,
  DSM_INSTALL_SHARED,
  DSM_INSTALL_EXCLUSIVE,
  DSM_DECLINED,
  DSM_ABANDON,
  DSM_DOWNGRADE,
  DSM_DOWNGRADED,
  DSM_INVALIDATE,
  DSM_INVALIDATED,
  DSM_EVICT,
  DSM_RETAIN,
  DSM_EXPIRE,
  DSM_PAGE_EVENTS
};

/* Lists that grow as needed. */
/* clang-format off */
struct dsm_page_messages { struct dsm_page_message *at; uint32_t count, room; };
struct dsm_requests { struct dsm_request *at; uint32_t count, room; };
struct dsm_faults { struct dsm_fault *at; uint32_t count, room; };
struct dsm_transactions { struct dsm_transaction *at; uint32_t count, room; };
struct dsm_revocations { struct dsm_revocation *at; uint32_t count, room; };
struct dsm_holds { struct dsm_hold *at; uint32_t count, room; };
/* clang-format on */

/* Starts as zeros. */
struct dsm_sequential {
  /* Set by the driver: */
  bool (*perform)(struct dsm_sequential *protocol, const struct dsm_effect *effect);
  void *driver;
  const struct dsm_sequential_hooks *hooks;
  uint32_t node;
  uint8_t transitions[DSM_PAGE_EVENTS][16]; /* by event and state */
  uint64_t hold_ns, unmapped_ns, kept_ns, retry_ns;
  uint64_t now, ages; /* Engine.now and Engine.ages */
  struct dsm_nodes dead;
  /* Python continues these numbers, too: */
  uint32_t last_request;
  uint64_t last_token;
  uint64_t clock; /* with replicas: at least the timestamp of every page that this node holds */
  /* The work: */
  struct dsm_requests requests;
  struct dsm_faults faults;
  struct dsm_transactions transactions;
  struct dsm_revocations revocations;
  struct dsm_holds holds;
  struct dsm_page_messages inbox; /* oldest first; between two events, only those that must wait */
  struct dsm_page_messages decisions;
  uint64_t deadline; /* when to call dsm_sequential_advance again; 0: never */
  uint64_t retry_at; /* when a request for a `bounded` copy may be overdue; 0: never */
  /* For error reports and statistics: */
  const char *error;
  uint64_t pages_in, pages_out, bytes_in, bytes_out;
  uint64_t posted; /* the next message goes into `recent` at this number, modulo its length */
  struct dsm_page_message recent[64];
  uint16_t taken[DSM_PAGE_EVENTS]; /* a bit for each state in which the event has occurred */
  uint32_t overflow_count;
  struct dsm_overflow overflows[256];
  uint32_t calls[256];                         /* counts each worker's synchronizations */
  struct dsm_instruction instructions[64];     /* most recently used first */
  struct dsm_sequential_region *regions[4096]; /* a hash table */
};

void dsm_sequential_add(struct dsm_sequential *protocol, struct dsm_sequential_region *region);
/* Forget a region and its unfinished work. */
void dsm_sequential_drop(struct dsm_sequential *protocol, struct dsm_sequential_region *region);
void dsm_sequential_free(struct dsm_sequential *protocol);
/* In the directory, make the node that has asked for some pages their owner and only holder. */
void dsm_enter_writer(struct dsm_sequential_region *region, const struct dsm_page_message *asked);

/* ---- events: set `now` first, and call dsm_sequential_advance afterwards ---- */

void dsm_fault_page(struct dsm_sequential *protocol, struct dsm_sequential_region *region,
                    const struct dsm_fault *fault);
/* A message has arrived.  The payload of DATA must be in the frames of its open runs. */
void dsm_post_message(struct dsm_sequential *protocol, const struct dsm_page_message *message);
/* The workers have acknowledged a DSM_DO_LOWER. */
void dsm_finish_revocation(struct dsm_sequential *protocol, struct dsm_revocation *revocation);
/* A woken thread mapped its page at this time. */
void dsm_start_hold(struct dsm_sequential *protocol, uint64_t waiter, uint64_t time);
/* A worker has made a synchronization call, so the instruction that it faulted on is complete. */
void dsm_worker_called(struct dsm_sequential *protocol, uint64_t worker);
void dsm_worker_left(struct dsm_sequential *protocol, uint64_t worker);
/* Handle the inbox as far as possible, or until there are `decisions`. */
void dsm_sequential_advance(struct dsm_sequential *protocol);

/* ---- steps that carry out Python's decisions: the same applies ---- */

/* Request the missing pages of [page, end).  `flags` is 0, WRITE, or FRESH for a guess. */
void dsm_ask_pages(struct dsm_sequential *protocol, struct dsm_sequential_region *region, uint64_t page, uint64_t end,
                   uint32_t flags, uint64_t purpose);
/* Ignore the answers for these pages of a request, and reset their states. */
void dsm_abandon_request(struct dsm_sequential *protocol, struct dsm_sequential_region *region,
                         const struct dsm_page_message *pages);
/* Repeat the requests for `bounded` copies: the overdue ones, or all of a region unless that is NULL. */
void dsm_repeat_reads(struct dsm_sequential *protocol, const struct dsm_sequential_region *all_of);
/* Wake the threads that can continue, and request pages again for the others. */
void dsm_serve_faults(struct dsm_sequential *protocol, struct dsm_sequential_region *region);
/* Forget a fault without waking its thread. */
void dsm_forget_fault(struct dsm_sequential *protocol, uint64_t waiter);
/* Drop the revocations of these pages that have not started, except for read-ahead; return whether there were any. */
bool dsm_withdraw_revocations(struct dsm_sequential *protocol, const struct dsm_page_message *pages);
/* Make its pages idle, without changing their owner or copyset. */
void dsm_end_transaction(struct dsm_sequential *protocol, struct dsm_sequential_region *region,
                         struct dsm_transaction *transaction);
/* True if a worker may use a page in this state without a request. */
bool dsm_permits(uint8_t state, bool write);
/* Change the states of all these pages, or of none.  False also makes the decision DSM_IMPOSSIBLE. */
bool dsm_transition(struct dsm_sequential *protocol, struct dsm_sequential_region *region, uint32_t event,
                    uint64_t page, uint64_t count);
/* Set or clear one bit in each of `count` bytes. */
void dsm_set_bits(uint8_t *bytes, uint64_t count, uint8_t bit, bool on);

/* ---- questions ---- */

/* The first page in [page, end) that does not permit the access, or `end`. */
uint64_t dsm_present_end(struct dsm_sequential *protocol, struct dsm_sequential_region *region, uint64_t page,
                         uint64_t end, bool write);
/* The first page in (page, end) that differs from `page` in its owner, its copyset or DSM_IS_BUSY, or `end`. */
uint64_t dsm_uniform_end(const struct dsm_sequential_region *region, uint64_t page, uint64_t end);
/* Shrink the pages of an answer to the first open run among them, and return that run's record.  NULL if none is open.
 */
struct dsm_request *dsm_open_run(struct dsm_sequential *protocol, struct dsm_page_message *pages);
/* True if the kernel may write the payload of DATA straight into its frames (ordering rule 1). */
bool dsm_accepts_payload(struct dsm_sequential *protocol, const struct dsm_sequential_region *region,
                         const struct dsm_page_message *data);
/* These return NULL if they find nothing. */
struct dsm_transaction *dsm_transaction_at(struct dsm_sequential *protocol, uint32_t region, uint64_t page);
struct dsm_revocation *dsm_revocation_of(struct dsm_sequential *protocol, uint64_t token);
/* Why a message from another node is invalid, or NULL.  Python formats this text, like `error`, with the fields of the
 * message, `sender` and `directory`. */
const char *dsm_check_message(struct dsm_sequential *protocol, const struct dsm_sequential_region *region,
                              uint32_t sender, const struct dsm_page_message *message);
/* Like dsm_check_message, but only checks that the message's `node` is its sender. */
const char *dsm_check_sender(uint32_t sender, const struct dsm_page_message *message);

/* ---- payloads ---- */

/* A single page up to this size is sent without the blocks of zeros at its end. */
enum { DSM_MAX_TRIMMED_BYTES = 16 << 10 };

/* Count pages as sent, and return how many of their bytes to send. */
uint32_t dsm_prepare_payload(struct dsm_sequential *protocol, uint32_t count, const uint8_t *pages, uint32_t bytes);
/* True if `count` pages can have a payload of this length. */
bool dsm_payload_fits(const struct dsm_sequential_region *region, uint32_t count, uint32_t length);
/* Write the open runs of a payload that fits into their frames, except for its first `skipped` bytes.  `fd` is the file
 * with these frames, or -1 to write through the map. */
void dsm_store_payload(struct dsm_sequential *protocol, const struct dsm_sequential_region *region, int fd,
                       const struct dsm_page_message *data, const uint8_t *payload, uint32_t length, uint32_t skipped);
/* Count pages as received. */
void dsm_count_arrival(struct dsm_sequential *protocol, const struct dsm_sequential_region *region, uint32_t count);

#endif
