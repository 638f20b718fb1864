/* The short path for pages: the data that C shares with dsm/manager/handover.py, and the functions that Python calls.
 * build_shim.py passes these declarations to cffi.  short.c explains operations.
 */
#ifndef DSM_SHORT_H
#define DSM_SHORT_H

#include <stdbool.h>
#include <stdint.h>

struct dsm_tables;

/* The bits of a page's byte in `reserved`.  An operation can start only if the byte is 0. */
enum { DSM_RESERVED_BUSY = 1, DSM_RESERVED_PINNED = 2, DSM_RESERVED_HELD = 4, DSM_RESERVED_OPERATION = 8 };

struct dsm_short_region {
  struct dsm_short_region *next; /* in the same bucket */
  uint32_t number;
  uint64_t pages;
  bool has_fill;       /* untouched pages are not zeros */
  bool closed;         /* the engine has reserved all pages */
  bool counts_wrapped; /* a page whose fault counters are 0 may have had faults */
  bool has_interned;   /* a word in `copysets` may be a key instead of bits */
  uint8_t *reserved;
  /* The engine's own arrays.  `homes`, `twinned` and `grouped` are NULL under sequential consistency. */
  uint8_t *states, *faults_read, *faults_write, *twinned, *grouped;
  uint16_t *owners, *homes;
  uint64_t *copysets;
  /* The placement: runs of pages go to the members in turn or, with `first_touch`, by a hash. */
  bool first_touch;
  uint64_t run_pages;
  uint32_t member_count;
  uint16_t *members;
  /* For shortio.c: */
  struct dsm_tables *tables;
  uint64_t frames;
  int frames_fd;
  uint32_t page_size;
};

/* dsm.coherence.messages.Message */
struct dsm_short_message {
  uint32_t kind, region;
  uint64_t page;
  uint32_t count, request, node, flags;
  uint64_t value;
};

enum { DSM_DO_SEND, DSM_DO_SEND_LATER, DSM_DO_SEND_PAGE, DSM_DO_RAISE, DSM_DO_LOWER, DSM_DO_WAKE };

/* The token of a DSM_DO_LOWER is `last_token`. */
struct dsm_short_effect {
  uint32_t kind;
  uint64_t argument; /* the receiving node, the level, or the waiter */
  struct dsm_short_region *region;
  struct dsm_short_message message; /* names the page for all kinds */
};

enum {
  DSM_DID_ASK,       /* a thread faulted and is still waiting */
  DSM_DID_FAULT,     /* a thread faulted, and a DSM_DID_INSTALL follows */
  DSM_DID_INSTALL,   /* the page arrived and the thread was woken */
  DSM_DID_GIVE,      /* the page went to a writer */
  DSM_DID_INVALIDATE /* the copy was dropped */
};

struct dsm_short_record {
  uint64_t kind, region, page, write, waiter, worker, ip, time, request;
};

enum { DSM_AWAITS_PAGE, DSM_AWAITS_WORKERS, DSM_AWAITS_CONFIRM };
enum { DSM_OPERATIONS = 64 };

struct dsm_operation {
  struct dsm_short_region *region;
  struct dsm_short_message asked; /* the request that this node received, or the GET for its own fault */
  uint32_t awaits;
  uint64_t token;                 /* with DSM_AWAITS_WORKERS */
  struct dsm_short_record *fault; /* with DSM_AWAITS_PAGE */
};

/* Starts as zeros. */
struct dsm_short {
  /* Set by the engine: */
  uint32_t node;
  uint64_t dead;           /* a bit for each node below 63 */
  bool delays_revocations; /* it retries them when a fault or another revocation ends */
  bool engine_lowers;      /* it is waiting for an acknowledgement from a worker */
  /* Both sides continue these numbers: */
  uint32_t last_request;
  uint64_t last_token;
  /* Statistics: */
  uint64_t faults, requests, pages_in, pages_out, bytes_in, bytes_out;
  /* Since dsm_short_reset: */
  bool has_acted;
  uint64_t repeated; /* the key of the highest page that faulted, but not for the first time */
  uint32_t unseen_faults, operation_count, record_count;
  struct dsm_operation operations[DSM_OPERATIONS]; /* oldest first */
  struct dsm_short_record records[256];
  /* The caller performs and removes the effects after each event. */
  uint32_t effect_count;
  struct dsm_short_effect effects[4];
  uint64_t recent[256][8];               /* for each worker, the keys of its last faults, newest first */
  struct dsm_short_region *regions[256]; /* a hash table */
};

/* ---- the hand-over (short.c) ---- */

struct dsm_short_region *dsm_short_find(struct dsm_short *path, uint64_t number);
void dsm_short_add(struct dsm_short *path, struct dsm_short_region *region);
void dsm_short_remove(struct dsm_short *path, struct dsm_short_region *region);
/* Set or clear one bit in the bytes of a range of pages. */
void dsm_short_reserve(struct dsm_short_region *region, uint64_t page, uint64_t count, uint8_t reason, bool on);
/* Forget all operations and records, because the engine has read them. */
void dsm_short_reset(struct dsm_short *path);

/* ---- events (short.c): false leaves the event to the engine ---- */

bool dsm_short_fault(struct dsm_short *path, uint64_t region, uint64_t page, bool write, uint64_t waiter,
                     uint64_t worker, uint64_t ip, uint64_t now);
/* The region into which the payload of a DATA message must be stored before dsm_short_receive; NULL to leave it. */
struct dsm_short_region *dsm_short_accepts(struct dsm_short *path, uint32_t sender,
                                           const struct dsm_short_message *message);
bool dsm_short_receive(struct dsm_short *path, uint32_t sender, const struct dsm_short_message *message, uint64_t now);
bool dsm_short_lowered(struct dsm_short *path, uint64_t token);

/* ---- the hooks for the manager's wait (shortio.c) ---- */

struct dsm_short_io; /* starts with a struct dsm_path */

/* NULL if there is no memory. */
struct dsm_short_io *dsm_short_io_new(struct dsm_short *path);
void dsm_short_io_free(struct dsm_short_io *io);
/* Pages must be smaller than this. */
uint32_t dsm_short_page_limit(void);

#endif
