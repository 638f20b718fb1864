/* The messages of the update protocol, and the state that its roles share.
 *
 * A node has up to five roles for a page, each in its own file:
 *
 *   subscriber.c   has a copy, or asks for one        JOIN, UPGRADE and LEAVE to the directory
 *   directory.c    orders changes of the subscribers  MEMBERS to the writers
 *   owner.c        serves new subscribers             DATA, after a MARKER from every other writer
 *   writer.c       compares twins, and releases       UPDATE to the other subscribers
 *   receiver.c     stores other nodes' changes        ACK, unless the barrier's round replaces it (rounds.c)
 *
 * unused.c decides when to unsubscribe, and when to ask others to.  recovery.c adds the steps after a death, backups.c
 * those for replicas, and checked.c those for the race check.
 *
 * A copy passes through these states.  Only DORMANT hides a valid copy from workers, mainly to find out if they use it.
 *
 *   INVALID --JOIN--> READING --DATA--> SHARED <--twin--> EXCLUSIVE
 *      ^                                  ^ |                 |
 *      |                            fault | v unused          | unused
 *      +--MEMBERS-- LEAVING <--LEAVE--- DORMANT <-------------+
 */
#ifndef DSM_UPDATE_STATE_H
#define DSM_UPDATE_STATE_H

#include "common/shared.h"
#include "manager/diffs/diff.h"
#include "manager/lists.h"
#include "manager/nodes.h"
#include "manager/page_states.h"
#include "manager/paths.h"
#include "manager/updates/updates.h"
#include "shim.h"

/* dsm/protocol/wire/updates.py describes each kind and flag. */
enum kind {
  JOIN = 1,
  UPGRADE,
  LEAVE,
  JOINED,
  MEMBERS,
  DECLINE,
  LOST,
  MARKER,
  CHANGES,
  DATA,
  UPDATE,
  ACK,
  PING,
  PONG,
  RESET,
  RETRY,
  RECOVER,
  RECOVERED,
  DISPLACE,
  YIELD,
  YIELDED,
  DISPLACED
};
enum {
  FOR_WRITING = 1,
  WHILE_ALIKE = 2,
  IF_UNTOUCHED = 4,
  NEEDS_FIRST = 8,
  IS_UNTOUCHED = 16,
  IS_JOIN = 32,
  IS_KEPT = 64,
  MOVES = 128
};
enum { AWAITS_RETRY = 1 };
enum { IS_UNHURRIED = 2 }; /* no thread waits for this LEAVE, or for its MEMBERS */
enum { WANTS_ACK = 1, ENDS_ROUND = 2 };

/* The lowest values of a copy's `uses`.  A higher one delays the test for unused copies (unused.c). */
enum uses { GUESSED, NEEDED, NEEDED_AGAIN };

#define MASK_WORDS (DSM_BLOCK / 64)
#define PAYLOAD_BYTES 61440u /* leaves room for the header in the largest packet */
#define PAYLOAD_BLOCKS (PAYLOAD_BYTES / DSM_BLOCK)
_Static_assert((2 << 20) / DSM_BLOCK <= DSM_NODES, "`node` in DATA must reach each block of the largest page");

typedef struct dsm_updates updates_t;
typedef struct dsm_update_region region_t;
typedef struct dsm_copy copy_t;
typedef struct dsm_header header_t;

struct run {
  region_t *region;
  uint64_t page, end;
};
typedef LIST(struct run) runs_t;

struct message {
  uint32_t sender;
  header_t header;
  uint8_t *payload; /* owned */
};
typedef LIST(struct message) messages_t;

/* The payload of MEMBERS, without the words that are zero in both sets. */
struct members {
  uint64_t owner;
  struct {
    uint64_t subscribers, writers;
  } words[DSM_NODE_WORDS];
};

/* The payload of UPDATE repeats this, each time followed by an entry of a diff (diff.c). */
struct entry_prefix {
  uint32_t region;
  /* 0, unless the sender is the page's only author (rule 71).  Then 1, or the width of the elements to complete. */
  uint16_t width;
  uint16_t unused;
};

/* A join that the directory has announced, until the new subscriber reports JOINED. */
struct join {
  struct run run;
  uint32_t node, owner;
  uint8_t flags;
};

/* A message of a displacement to `node` that has no answer yet, or an answer that is not due yet. */
struct exchange {
  struct run run;
  enum kind kind;
  uint32_t node, writer;
};

/* A join as the page's owner sees it.  A MARKER may arrive before MEMBERS. */
struct transfer {
  struct run run;
  uint32_t serial, node;
  bool is_announced;
  uint8_t flags;
  nodes_t writers, marked;
  uint64_t time; /* the subscriber may still get changes with any later timestamp */
};

struct dsm_twin {
  region_t *region;
  uint64_t page;
  uint8_t *bytes; /* NULL: the twin has ended, and the next release frees this record */
  uint32_t idle;  /* releases since it last differed from its frame */
  bool is_pooled;
  bool is_final; /* no worker could write to the page since its latest comparison began */
};

/* An entry for a page that has yet to arrive. */
struct early_change {
  region_t *region;
  uint32_t sender, round, width;
  uint64_t stamp;
  uint8_t *entry; /* owned */
};

/* Which bytes of a block an update has changed.  Also the payload of CHANGES. */
struct change {
  uint64_t stamp, block;
  uint64_t mask[MASK_WORDS];
};

struct logged_change {
  uint32_t region, previous; /* the number of the page's entry before this one */
  uint64_t highest;          /* among the stamps of this entry and the page's earlier ones */
  struct change change;
};

struct peer {
  uint32_t early;       /* its entries in `early_changes` */
  uint32_t ended_round; /* the latest round whose last UPDATE has arrived from it */
  uint32_t unanswered;  /* RECOVER messages to it */
  bool is_owed_ack;
};

enum round_stage { NO_ROUND, AWAITS_ROOT, AWAITS_UPDATES, AWAITS_PONGS };

struct dsm_updates {
  struct dsm_update_status status;
  struct dsm_update_host host;
  uint32_t node;
  uint64_t time; /* a Lamport clock, which every message carries */
  nodes_t dead;
  LIST(region_t *) regions; /* by ascending number */
  messages_t inbox;         /* messages from this node to itself, and those that it holds back while it is behind */
  struct peer peers[DSM_NODES];
  uint8_t buffer[PAYLOAD_BYTES];

  runs_t leaving;      /* runs that may have pages with DSM_IS_LEAVING */
  struct run revoking; /* collects adjacent pages for one revocation */
  uint32_t revoking_level;

  LIST(struct join) joins; /* the directory's joins in flight ... */
  messages_t postponed;    /* ... and the messages that wait for them */
  uint32_t serial;
  LIST(struct transfer) transfers;
  LIST(struct exchange) questions, answers;

  LIST(struct early_change) early_changes;
  struct logged_change *log;
  uint32_t logged;

  struct {
    LIST(struct dsm_twin *) twins;
    LIST(struct twin_slab *) pool; /* the slabs of twins that have room (copies.c) */
    runs_t unsaved;                /* with replicas: the runs that the started release has changed */
    bool has_new_twins;            /* since the latest release began; `twins` is then unsorted */
    uint64_t requested, started;   /* tickets */
    bool needs_acks, is_counted;   /* of the requested release, and of the started one */
    bool is_comparing;
    uint64_t wasted;           /* comparisons of idle blocks, since a release last ended their twins */
    bool ends_twins;           /* of the started release */
    uint32_t round;            /* in which it started */
    uint32_t sampled;          /* the position of dsm_advance_displacement in `twins` */
    uint64_t confirmed;        /* no change of this release or an earlier one is in flight */
    uint32_t next, end, block; /* positions in `twins`, and within the current one */
    uint64_t settled_at;       /* a time after which all its unconfirmed changes were made */
    nodes_t receivers;         /* of the started release, so far */
    nodes_t acknowledgers;     /* the nodes that have acknowledged any release of this one */
    nodes_t unconfirmed;       /* receivers that rely on a round which has not ended */
    uint8_t slice[PAYLOAD_BYTES];
  } release;

  struct {
    uint32_t *latest, number; /* the highest that this node has heard of, and that of its own round */
    enum round_stage stage;
    nodes_t parties, receivers, awaited;
    nodes_t acknowledged; /* senders that this node has acknowledged; only they may leave their updates to a round */
  } round;

  struct {
    nodes_t unasked, awaited; /* directories */
    runs_t runs;              /* with pages to which workers must still lose some access */
    bool is_revoking;         /* they have yet to lose it, also to pages without pins */
    bool awaits_epoch;        /* the directory has postponed a message until it is informed */
  } recovery;

  struct {
    LIST(struct dsm_change) changes;
    LIST(uint32_t) regions;         /* the number of each one's region */
    uint32_t taken;                 /* those at the start that Python has got */
    uint64_t values[DSM_BLOCK / 8]; /* room for the bytes that are being stored */
  } found;
};

static inline uint64_t page_bytes(const region_t *region) { return UINT64_C(1) << region->page_shift; }
static inline uint64_t page_of_block(const region_t *region, uint64_t block) {
  return block >> (region->page_shift - DSM_BLOCK_SHIFT);
}
static inline bool is_lost(const region_t *region, uint64_t page) { return region->owners[page] >= LOST_WITH; }
static inline bool has_copy(const region_t *region, uint64_t page) {
  return region->states[page] != INVALID && region->states[page] != READING;
}
static inline bool has_access(const region_t *region, uint64_t page, bool write) {
  return region->states[page] == EXCLUSIVE || (region->states[page] == SHARED && !write);
}

static inline struct dsm_widths widths_of(const region_t *region, uint64_t page) {
  static const uint8_t none;
  if (!region->page_widths) return (struct dsm_widths){&none, &none, NULL};
  return (struct dsm_widths){&region->page_widths[page], &region->zone_widths[page / DSM_ZONE_PAGES], NULL};
}

/* The copy now has contents from another node. */
static inline void note_received(copy_t *copy) { copy->flags = (copy->flags | DSM_HAS_RECEIVED) & ~DSM_IS_ONLY_AUTHOR; }

/* The sharing has changed, so earlier tests of this copy no longer count. */
static inline void forget_uses(copy_t *copy) { copy->uses = copy->uses < NEEDED ? copy->uses : NEEDED; }

static inline void clear_costs(copy_t *copy) { copy->untested = copy->unused = 0; }

static inline bool has_replicas(const region_t *region) { return region->savers; }
/* True if even a private page is writable only while it has a twin. */
static inline bool tracks_changes(const region_t *region) { return region->is_checked || has_replicas(region); }

/* dsm_request_end, but at most `end`. */
static inline uint64_t chunk_end(const region_t *region, uint64_t page, uint64_t end) {
  return dsm_min(end, dsm_request_end(region->placement, page));
}

/* Revoking access to such a run costs less than its twins or diffs.  Shorter ones are mostly borders between parts. */
#define LONG_RUN_BYTES 32768
static inline bool is_long(struct run run) { return (run.end - run.page) << run.region->page_shift >= LONG_RUN_BYTES; }

static inline bool overlaps(struct run a, struct run b) {
  return a.region == b.region && a.page < b.end && b.page < a.end;
}

/* Concurrent changes of a byte take effect in this order on every node. */
static inline uint64_t stamp_of(uint64_t time, uint32_t node) { return time * DSM_NODES + node; }

/* True if every subscriber has this node's earlier changes, or will wait for them before it uses its copy. */
static inline bool is_released(const updates_t *updates) {
  return updates->status.released == updates->release.started && is_empty(&updates->release.unconfirmed);
}

/* Like is_released, for one page.  If `changed_in` has wrapped around, the page merely waits longer. */
static inline bool is_page_released(const updates_t *updates, const copy_t *copy) {
  uint32_t age = (uint32_t)updates->release.started - copy->changed_in;
  return is_released(updates) || age >= updates->release.started - updates->release.confirmed;
}

/* No change of this node with a timestamp up to this time is in flight. */
static inline uint64_t settled_time(const updates_t *updates) {
  return is_released(updates) ? updates->time : updates->release.settled_at;
}

/* ---- state.c ---- */

/* Ends the process if memory runs out.  The cluster recovers from that, but not from a lost change. */
void *dsm_allocate(size_t bytes);
region_t *dsm_update_region(const updates_t *updates, uint64_t number);
/* Add a page to a list of runs. */
void dsm_extend_runs(runs_t *runs, region_t *region, uint64_t page);
bool dsm_prepare(updates_t *updates, struct run run);
/* Return whether the node has charged memory for a run, after trying to. */
bool dsm_has_memory(updates_t *updates, struct run run, bool with_twins);
header_t dsm_about(enum kind kind, uint8_t flags, struct run run, uint32_t node);
void dsm_enqueue(updates_t *updates, uint32_t sender, const header_t *header, const void *payload);
void dsm_send(updates_t *updates, uint32_t node, header_t header, const void *payload, uint32_t length);

/* A valid message, and its handler. */
struct input {
  uint32_t sender;
  const header_t *header;
  const uint8_t *payload;
  struct run run; /* without a region for the kinds that name no pages */
};
typedef void handler_t(updates_t *updates, struct input in);

/* ---- updates.c ---- */

/* Drop the joins, transfers and waiting messages of a region. */
void dsm_forget_requests(updates_t *updates, region_t *region);
/* True if the next dsm_updates_advance will handle a message. */
bool dsm_has_mail(const updates_t *updates);

/* ---- copies.c ---- */

/* Give workers the access that the states of these pages allow. */
void dsm_grant(updates_t *updates, struct run run);
/* Make a page SHARED or DORMANT.  The revocation begins with the next dsm_flush_revocation. */
void dsm_lower_page(updates_t *updates, region_t *region, uint64_t page, enum state state);
void dsm_flush_revocation(updates_t *updates);
void dsm_make_twin(updates_t *updates, region_t *region, uint64_t page);
/* True if the frame has changes that no release has found yet. */
bool dsm_differs(const struct dsm_twin *twin);
/* Copy some bytes of a region without this node's unreleased changes. */
void dsm_load_settled(updates_t *updates, region_t *region, uint64_t offset, uint64_t end, uint8_t *to);
void dsm_end_twin(updates_t *updates, region_t *region, uint64_t page);
void dsm_free_twins(updates_t *updates); /* for dsm_updates_free */
/* Revoke access to a page, and unsubscribe from it as soon as possible. */
void dsm_begin_leaving(updates_t *updates, region_t *region, uint64_t page);

/* ---- unused.c ---- */

/* A dormant copy is needed. */
void dsm_note_use(copy_t *copy);
/* A release has found a change of this node. */
void dsm_note_change(copy_t *copy);
/* A page without a copy is needed. */
void dsm_note_return(updates_t *updates, copy_t *copy);
/* An entry of `bytes` in this UPDATE has changed the page. */
void dsm_count_update(updates_t *updates, region_t *region, uint64_t page, uint64_t bytes, struct input update);
handler_t dsm_on_displace, dsm_on_yield, dsm_on_yielded, dsm_on_displaced;
/* Look for rewritten pages among the twins of the started release. */
enum dsm_progress dsm_advance_displacement(updates_t *updates);
bool dsm_is_displacing(const updates_t *updates);
/* `is_revoking`: workers still have access to some page that this node is leaving. */
void dsm_send_answers(updates_t *updates, bool is_revoking);

/* ---- change_log.c ---- */

handler_t dsm_on_changes;
/* Returns the entry's mask. */
const uint64_t *dsm_log_entry(updates_t *updates, region_t *region, const uint8_t *entry, uint64_t stamp);
void dsm_send_changes(updates_t *updates, uint32_t node, struct run run, uint64_t time);
/* True if the log has changes of a block with higher stamps.  `mask` then gets their bytes. */
bool dsm_find_later_changes(const updates_t *updates, const region_t *region, uint64_t block, uint64_t stamp,
                            uint64_t *mask);

/* ---- checked.c ---- */

void dsm_note_entry(updates_t *updates, const region_t *region, const uint8_t *entry);
/* Like dsm_store_entry for a page with a twin, and note the unreleased changes that it overwrites. */
void dsm_store_checked(updates_t *updates, region_t *region, const uint8_t *entry, const uint64_t *kept);

/* ---- subscriber.c ---- */

handler_t dsm_on_members, dsm_on_decline, dsm_on_retry, dsm_on_lost, dsm_on_data;
enum dsm_progress dsm_advance_leaving(updates_t *updates);
void dsm_drop_copy(updates_t *updates, region_t *region, uint64_t page);
void dsm_lose(updates_t *updates, region_t *region, uint64_t page, uint32_t node);

/* ---- directory.c ---- */

handler_t dsm_on_join, dsm_on_joined;
handler_t dsm_on_request; /* UPGRADE, LEAVE or RECOVER, which may be postponed */
void dsm_resume_postponed(updates_t *updates);
void dsm_remove_dead(updates_t *updates, struct run run);
void dsm_restart_joins(updates_t *updates);
void dsm_clear_entries(struct run run);

/* ---- recovery.c ---- */

handler_t dsm_on_reset, dsm_on_recovered;
/* Give a copy DSM_MUST_LEAVE or DSM_IS_FROZEN.  No acquire ends until the workers have lost that access. */
void dsm_restrict_page(updates_t *updates, region_t *region, uint64_t page, enum dsm_copy_flag flag);
/* After a death: the next dsm_ask_directories must include the run's directory if this node shares a page of it. */
void dsm_note_directory(updates_t *updates, struct run run);
void dsm_ask_directories(updates_t *updates);
void dsm_lose_directory(updates_t *updates, struct run run, const nodes_t *living);
enum dsm_progress dsm_advance_recovery(updates_t *updates);
bool dsm_is_recovering(updates_t *updates);

/* ---- owner.c ---- */

handler_t dsm_on_marker;
void dsm_begin_transfer(updates_t *updates, const header_t *header, struct run run, const nodes_t *writers);
enum dsm_progress dsm_advance_transfers(updates_t *updates);

/* ---- writer.c ---- */

handler_t dsm_on_ack;
uint64_t dsm_request_release(updates_t *updates, bool needs_acks);
/* A thread asks for a lock.  Start on its earlier changes now, so that other threads need not wait for them. */
void dsm_release_early(updates_t *updates);
/* A checksum of the unreleased changes that a quick search finds; 0 if it finds none. */
uint64_t dsm_digest_changes(const updates_t *updates);
enum dsm_progress dsm_advance_release(updates_t *updates);

/* ---- receiver.c ---- */

handler_t dsm_on_update;
bool dsm_is_valid_update(const updates_t *updates, const uint8_t *payload, uint32_t length);
/* Store the early changes of pages that have arrived in `data` from `owner`.  Without `data`, drop those of the run. */
void dsm_settle_early_changes(updates_t *updates, struct run run, uint32_t owner, const header_t *data);

/* ---- rounds.c ---- */

handler_t dsm_on_ping, dsm_on_pong;
void dsm_check_round(updates_t *updates);

#endif
