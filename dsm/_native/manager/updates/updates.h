/* The update protocol of `release` regions: copies stay valid, and writers send their changes to the subscribers
 * (docs/internals/updates.md).  Python calls these functions like those in shim.h.
 *
 * The files in this folder, except driver.c and its unlocks.c, do no I/O and read no clock.  They act through a struct
 * dsm_update_host, so the simulator runs them unchanged.  dsm/protocol/coherence/updates/ decides about waits, pins,
 * evictions and deaths.  It calls the same functions on the same state as the manager's wait.
 */
#ifndef DSM_UPDATES_H
#define DSM_UPDATES_H

#include "manager/node_sets.h"
#include "manager/placement.h"

#include <stdint.h>

struct dsm_view_bytes;
struct dsm_change;
struct dsm_links;
struct dsm_piece;
struct dsm_read_ahead;
struct dsm_tables;
struct dsm_updates;
struct dsm_twin;

enum dsm_copy_flag {
  DSM_IS_WRITER = 1,          /* this node knows the subscribers, and may send them changes */
  DSM_WILL_WRITE = 2,         /* it has asked the directory for that */
  DSM_IS_OWNER = 4,           /* it serves new subscribers, and adds to the page */
  DSM_IS_PRIVATE = 8,         /* it is the only subscriber, so it needs no twin unless the region tracks changes */
  DSM_IS_PINNED = 16,         /* its workers must keep their access */
  DSM_IS_LEAVING = 32,        /* it will unsubscribe, unless a worker touches the page first */
  DSM_IS_CLAIMED = 64,        /* it got the page untouched, and has not shared it since */
  DSM_HAS_MOVED = 128,        /* the page has moved from here to its first reader */
  DSM_AWAITS_DIRECTORY = 256, /* requests wait for RETRY or MEMBERS */
  DSM_MUST_LEAVE = 512,       /* the page is being reset, so a fault does not keep it here (recovery.c) */
  DSM_IS_FROZEN = 1024,       /* copies may differ and no directory can reset them, so workers only read (recovery.c) */
  DSM_HAS_RECEIVED = 2048,    /* another company may have an older backup; cleared when this node saves the page */
  DSM_IS_ONLY_AUTHOR = 4096,  /* it got the page untouched, and has had no other node's change to it since */
  /* These outlast the copy (unused.c): */
  DSM_HAS_YIELDED = 8192,   /* it has left the page to a new writer */
  DSM_HAS_REGRETTED = 16384 /* it then needed the page in the same step, so it no longer yields */
};

/* A node's record of its own copy of a page.  All zeros for a page that it has never used. */
struct dsm_copy {
  struct dsm_twin *twin;
  uint32_t version, faults[2]; /* for the page table that users see; faults for reading and for writing */
  uint32_t change;             /* the number of its latest entry in the log of changes */
  uint16_t flags;
  uint16_t untested, unused; /* the cost of the updates since it was known to be used, and since it may have been */
  uint8_t acquires;          /* the node's count at the latest update, or when it yielded */
  uint8_t sender;            /* the low bits of the node that sent that update */
  uint8_t uses, rewrites;    /* how often it was needed after becoming dormant, and after losing its twin */
  _Bool is_new_writer;       /* it has asked for write access, and no release has found a change since */
  _Bool is_resetting;        /* in the directory: no node may join yet */
  uint32_t changed_in;       /* the low bits of the ticket of the latest release that has found a change */
};

/* Python allocates this, and fills in the fields up to `context`. */
struct dsm_update_region {
  uint32_t number, page_shift;
  uint64_t pages;
  const struct dsm_placement *placement;
  _Bool has_homes;   /* the directory also gets the first copy of each page */
  _Bool keeps_homes; /* an owner keeps a page that it does not use */
  uint8_t *frames;
  uint8_t *states;  /* State in states.py */
  uint16_t *owners; /* as in table.py; every node that knows of a loss records it */
  struct dsm_copy *copies;
  struct dsm_read_ahead *read_ahead;
  _Bool needs_filling; /* untouched pages are not zeros */
  _Bool is_checked;    /* for races: every change must be found (checked.c) */
  _Bool is_gated;      /* frames count toward a limit, and those of closed sections may be shed or on disk */
  _Bool has_failed;    /* frames could not be filled */
  uint16_t paths_off;  /* enum dsm_fast_path */
  struct dsm_tables *tables;
  const uint8_t *page_widths, *zone_widths; /* of the elements (shared.h); NULL: all are bytes */
  int frames_fd;
  /* With replicas (backups.c); otherwise NULL. */
  uint64_t *savers;    /* for each page in this directory, the nodes that may have saved it */
  uint16_t *losses;    /* for each member, the `owners` entry for untouched pages if its directory was lost; else 0 */
  _Bool has_recovered; /* the region has replicas, and has outlived a node */
  void *context;       /* for `prepare` */

  struct dsm_page_sets receivers;            /* a writer's knowledge of the other subscribers */
  struct dsm_page_sets subscribers, writers; /* the directory */
  _Bool has_moved_in_vain;                   /* this node has needed a page that it had let move */
  uint64_t twin_count;
  uint64_t dropped; /* pages whose frames have become obsolete, until Python resets it */
  uint64_t invalidations;
  _Bool has_raced;      /* two nodes have stored different values in one element of several bytes ... */
  uint64_t race_offset; /* ... first at this byte */
};

/* Levels are those of shared.h.  Offsets are relative to the region. */
struct dsm_update_host {
  /* `header` is a struct dsm_header.  Messages to one node arrive in order. */
  void (*send)(struct dsm_updates *updates, uint32_t node, const void *header, const uint8_t *payload);
  _Bool (*is_congested)(struct dsm_updates *updates, uint32_t node);
  /* True if a message has shown that other nodes know of a death or a new member, and this one does not. */
  _Bool (*is_uninformed)(struct dsm_updates *updates);
  void (*grant)(struct dsm_update_region *region, uint64_t page, uint64_t count, uint32_t level);
  /* Begin to revoke all access above `level`, and tell whether no worker has any left. */
  void (*revoke)(struct dsm_update_region *region, uint64_t page, uint64_t count, uint32_t level);
  _Bool (*is_revoked)(struct dsm_update_region *region, uint64_t page, uint64_t count, uint32_t level);
  /* Copy from and to frames, without allocating memory for a mere read.  `from` is NULL for zeros. */
  void (*load)(struct dsm_update_region *region, uint64_t offset, uint8_t *to, uint64_t bytes);
  void (*store)(struct dsm_update_region *region, uint64_t offset, const uint8_t *from, uint64_t bytes);
  /* For a gated region: return whether the node has charged memory for these pages, and for twins if asked to. */
  _Bool (*admit)(struct dsm_update_region *region, uint64_t page, uint64_t count, _Bool with_twins);
  /* Fill frames that no node has, also from backups, or get others ready for use.  Returns false if that fails; the
   * region is then destroyed. */
  _Bool (*prepare)(struct dsm_update_region *region, uint64_t page, uint64_t count, _Bool is_untouched);
  void *context;
};

struct dsm_update_counts {
  uint64_t pages_in, pages_out, bytes_in, bytes_out, pages_announced, faults, joins_served, twin_bytes;
};

/* The part of a node's state that Python uses. */
struct dsm_update_status {
  struct dsm_update_counts counts;
  uint64_t released;        /* the latest ticket of dsm_release that is complete */
  uint64_t tolerated_waste; /* idle twins end together, after so many comparisons; the simulator lowers it */
  _Bool displaces_always;   /* also for short runs and few changes; the simulator sets it */
  uint8_t acquires;         /* the host counts the synchronization calls that end, modulo 256 */
  struct dsm_nodes awaited; /* the nodes that have yet to acknowledge the current release */
  _Bool has_news;           /* a waiting call may be able to continue */
  _Bool is_watched;         /* Python has waiting calls */
  _Bool has_dropped;        /* some region's `dropped` has grown */
  _Bool has_raced;          /* some region's `has_raced` has become true */
  _Bool is_in_round;
  _Bool is_stale;  /* a node has died before its updates for a completed round arrived, so this node must end */
  _Bool is_saving; /* the current release waits until Python has saved its pages, and has cleared this */
  _Bool is_paused; /* messages and releases wait until Python has rebuilt the directories, and has cleared this */
  struct dsm_nodes unreported; /* the nodes whose messages about regions with replicas are from before the pause */
};

/* `round` is the highest round that this node has heard of.  The caller must pass it on with every message. */
struct dsm_updates *dsm_updates_new(uint32_t node, const struct dsm_update_host *host, uint32_t *round);
void dsm_updates_free(struct dsm_updates *updates);
struct dsm_update_status *dsm_updates_status(struct dsm_updates *updates);
int dsm_updates_add(struct dsm_updates *updates, struct dsm_update_region *region);
void dsm_updates_drop(struct dsm_updates *updates, struct dsm_update_region *region);

/* Handle a message.  Returns -EBADMSG, and has no effect, if it is invalid. */
int dsm_updates_receive(struct dsm_updates *updates, uint32_t sender, const void *header, const uint8_t *payload);

enum dsm_progress { DSM_IDLE, DSM_AWAITS_WORKERS, DSM_HAS_MORE };
/* Do a bounded amount of pending work.  Call this after any other function, and after workers have run commands. */
enum dsm_progress dsm_updates_advance(struct dsm_updates *updates);

/* ---- pages (subscriber.c, copies.c) ---- */

/* Request any missing access to these pages.  Returns the first page that still lacks it, or `end`. */
uint64_t dsm_obtain(struct dsm_updates *updates, struct dsm_update_region *region, uint64_t page, uint64_t end,
                    _Bool write);
/* The same for a new fault at this byte, with read-ahead.  `view` is as in struct dsm_miss, or NULL. */
void dsm_obtain_around(struct dsm_updates *updates, struct dsm_update_region *region, uint64_t offset, _Bool write,
                       const struct dsm_view_bytes *view);
/* Revoke access to the shared, unpinned pages of a range, and unsubscribe from them.  End the twins of private ones. */
void dsm_unsubscribe(struct dsm_updates *updates, struct dsm_update_region *region, uint64_t page, uint64_t end);
/* The subscribers of a page in this node's directory, or those to which it sends its changes. */
struct dsm_nodes dsm_subscribers_of(const struct dsm_update_region *region, uint64_t page);
struct dsm_nodes dsm_receivers_of(const struct dsm_update_region *region, uint64_t page);
void dsm_count_subscribers(const struct dsm_update_region *region, uint64_t page, uint64_t count, int16_t *out);
/* The node that holds up a request for this page, as far as this node knows; otherwise -1. */
int dsm_blocker_of(const struct dsm_updates *updates, const struct dsm_update_region *region, uint64_t page);

/* ---- releases (writer.c) ---- */

/* Send all changes so far to their subscribers.  Returns a ticket for `released`. */
uint64_t dsm_release(struct dsm_updates *updates);
/* True if the release with this ticket is complete. */
_Bool dsm_is_released(const struct dsm_updates *updates, uint64_t ticket);

/* ---- the race check (checked.c) ---- */

/* Remove the oldest changes that were found in checked regions: some of one region, with ascending blocks and without
 * places.  Returns their number, or 0.  They stay valid until the next call of any function. */
uint64_t dsm_take_changes(struct dsm_updates *updates, uint32_t *region, struct dsm_change **changes);
/* Perform a remote store in a checked region, so that it does not show as a change of this node. */
void dsm_store_pieces(struct dsm_updates *updates, struct dsm_update_region *region, const struct dsm_piece *pieces,
                      uint64_t count, char *data);

/* ---- counted rounds of a barrier (rounds.c) ---- */

enum { DSM_MOST_COUNTED = 32 }; /* receivers of one node in a round; this bounds the barrier's messages */

/* This node's threads have all arrived.  `parties` are the nodes on which threads take part. */
void dsm_round_begin(struct dsm_updates *updates, const struct dsm_nodes *parties);
/* Like dsm_release, but leave the acknowledgements of dsm_round_receivers to the round. */
uint64_t dsm_round_release(struct dsm_updates *updates);
const struct dsm_nodes *dsm_round_receivers(const struct dsm_updates *updates);
/* The root has completed the round, in which `senders` had this node among their receivers. */
void dsm_round_end(struct dsm_updates *updates, const struct dsm_nodes *senders);
/* The root can no longer complete a round, but it may have completed this one. */
void dsm_round_cancel(struct dsm_updates *updates);
/* Count a round, or a new series of rounds, at the root. */
void dsm_round_count(uint32_t *round);
/* True while other nodes have passed a round whose changes this node lacks. */
_Bool dsm_is_behind(const struct dsm_updates *updates);

/* ---- deaths ---- */

/* Call the first three in order: the second for each touched range of each region. */
void dsm_updates_mark_dead(struct dsm_updates *updates, uint32_t node);
void dsm_updates_recover(struct dsm_updates *updates, struct dsm_update_region *region, uint64_t page, uint64_t end,
                         const struct dsm_nodes *living);
void dsm_updates_resume(struct dsm_updates *updates);
/* False while the node is behind, or while a death could make it lose a worker's store. */
_Bool dsm_may_acquire(struct dsm_updates *updates);
/* The dead node that keeps this one from ever getting this access to a page; otherwise -1. */
int dsm_lost_with(const struct dsm_update_region *region, uint64_t page, _Bool write);

/* ---- replicas (backups.c, directory.c) ---- */

/* Remove some pages of one region from those that the current release must save.  Returns their number, or 0. */
uint32_t dsm_take_unsaved(struct dsm_updates *updates, uint32_t *region, int64_t *pages, uint32_t room);
/* Copy these pages without their unreleased changes.  Returns the timestamp of the copies; 0 if the region failed. */
uint64_t dsm_copy_for_backup(struct dsm_updates *updates, struct dsm_update_region *region, const int64_t *pages,
                             uint32_t count, uint8_t *to);

/* At the start of a pause, call dsm_pause_region, then dsm_abandon_pages for each touched range. */
void dsm_pause_region(struct dsm_updates *updates, struct dsm_update_region *region);
void dsm_abandon_pages(struct dsm_updates *updates, struct dsm_update_region *region, uint64_t page, uint64_t end,
                       const struct dsm_nodes *living);
/* A node's report is complete: accept its messages again, and advance the Lamport time to at least `time`. */
void dsm_note_report(struct dsm_updates *updates, uint32_t node, uint64_t time);
uint64_t dsm_updates_time(const struct dsm_updates *updates);
/* Tell the nodes that have reported a copy about each other.  `holders` has a word for each page of the region. */
void dsm_rebuild_entries(struct dsm_updates *updates, struct dsm_update_region *region, uint64_t page, uint64_t end,
                         const uint64_t *holders);

/* ---- in a manager (driver.c) ---- */

/* Returns a fast path.  Without `is_fast`, it leaves all events and messages to Python. */
struct dsm_update_driver *dsm_update_driver_new(uint32_t node, struct dsm_links *links, _Bool is_fast,
                                                _Bool (*prepare)(struct dsm_update_region *, uint64_t, uint64_t,
                                                                 _Bool));
void dsm_update_driver_free(struct dsm_update_driver *driver);
struct dsm_updates *dsm_update_driver_state(struct dsm_update_driver *driver);

#endif
