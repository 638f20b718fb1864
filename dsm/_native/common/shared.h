/* The data structures of the shim.
 *
 * A node's manager and its workers are processes of one machine.  They share memory files, which each side maps:
 *
 *                          one per            written by the manager       written by the worker
 *   node control block     node               sleeping                     doorbell
 *   worker control block   worker             commands, commands_posted,   commands_done, statistics;
 *                                             sweep; answers in slots      questions in slots; uses
 *   wanted table           region and node    the access wanted for each   clears probes and DSM_SELF_BITS
 *                                             page; expiries; zones; gate
 *   applied table          region and worker                               the access that its memory maps now give
 *   frames                 region and node    pages that arrive            pages, through its maps
 *   block cache            heap and worker    returns_taken                everything else (cache.c)
 *
 * Private to each process:
 *
 *   worker     struct dsm_worker, its state; struct dsm_region for each region (both in worker.h)
 *              the regions by address and by number (registry.c); errors that Python has yet to raise (poison.c); the
 *              program's signal handlers (signal_chain.c); spare buffers for system calls (bounce.c)
 *   manager    its maps of the files: struct dsm_control_block (manager.c) and struct dsm_tables (tables.c);
 *              twins (updates/copies.c)
 *
 * To ask for something, a thread posts a question in a slot of its worker's control block and increments the doorbell.
 * The manager answers in the slot.  To grant access to a page, the manager raises the page's wanted level and answers;
 * then the thread maps the page.  To revoke access, it lowers the wanted level and posts a command; the worker's
 * service thread changes the maps and increments commands_done.
 *
 * Only the worker changes its maps.  The two sides follow these orders:
 *
 *   worker    lock the page in the applied table; load wanted; mprotect; store applied and unlock
 *   manager   store wanted; load applied
 *
 * Each side stores before it loads, sequentially consistent, so one of them sees what the other stored.  If the manager
 * finds neither a lock nor a higher level in the applied table, then any thread that locks the page later reads the new
 * wanted level, and the worker needs no command.  Otherwise the manager posts one, and the service thread takes the
 * page lock and reads the wanted level again.
 *
 * A wanted DSM_READ may expire; then it counts as DSM_NONE.  The manager sends no message about it.  A thread notes the
 * expiry before it maps the page, and the service thread removes the access in time, even if the manager is stopped.
 * The manager then finds an applied level below the wanted one, which also happens when a worker runs short of memory
 * maps.  The next access to the page asks the manager again.
 */
#ifndef DSM_SHARED_H
#define DSM_SHARED_H

#include "common/calls.h"
#include "common/races.h"
#include "common/rows.h"
#include "common/signal_safe/os.h"
#include "common/values.h"
#include "common/waits.h"
#include "shim.h"

#define DSM_SLOTS 256         /* threads of a worker that can wait at the same time */
#define DSM_WORKERS 256       /* workers of a node */
#define DSM_PLANNABLE_RUNS 64 /* of an announcement; a plan could learn more, but would cost more than it saves */
#define DSM_COMMANDS 1024     /* commands to a worker that it has not yet carried out */
#define DSM_BUCKETS 40        /* of the latency histogram: powers of two of nanoseconds */

/* ---- tables: one byte a page ---- */

/* Access levels, in both tables.  They are nested sets of bits. */
#define DSM_NONE 0u
#define DSM_READ 1u
#define DSM_WRITE 3u
#define DSM_LEVEL 3u /* mask */

#define DSM_SELF_DOWNGRADE 0x04u  /* wanted: at its next release, a worker may drop write access ... */
#define DSM_SELF_INVALIDATE 0x08u /* ... or all access (self_invalidation.c) */
#define DSM_SELF_BITS 0x0Cu
#define DSM_PROBE 0xE0u    /* wanted: if not 0, a fault maps only the page's piece, reports it and clears these bits */
#define DSM_PROBE_SHIFT 5  /* a piece has 1 << (probe - 1) pages */
#define DSM_POISONED 0x20u /* applied: private memory covers a part of the page (poison.c) */
#define DSM_PINNED 0x40u   /* applied: keep the page mapped when memory maps run out */
#define DSM_LOCKED 0x80u   /* applied: the page lock, held to change the byte and the map */

/* The wanted table is followed by expiries if the region's copies expire: eight bytes for each page, CLOCK_MONOTONIC in
 * ns.  The manager stores an expiry before it raises the page. */
#define DSM_EXPIRIES_AT(pages) (((pages) + 7) / 8 * 8)

/* A flag for each *zone* of pages follows, which the manager sets before it first raises one of them.  In the other
 * zones, all wanted and applied levels are DSM_NONE.  Scans skip them, because reading a table allocates its memory. */
#define DSM_ZONE_PAGES 4096u
#define DSM_ZONES(pages) (((pages) + DSM_ZONE_PAGES - 1) / DSM_ZONE_PAGES)
#define DSM_ZONES_AT(pages, expires) ((expires) ? DSM_EXPIRIES_AT(pages) + 8 * (pages) : (pages))

/* The next page for a scan that has reached `page`: at the start of a zone, skip the unused ones, up to `end`. */
SIGNAL_SAFE static inline uint64_t dsm_skip_zones(const _Atomic uint8_t *zones, uint64_t page, uint64_t end) {
  if (page % DSM_ZONE_PAGES) return page;
  while (page < end && !load_ordered(&zones[page / DSM_ZONE_PAGES])) page += DSM_ZONE_PAGES;
  return page < end ? page : end;
}

#define DSM_EIGHT(byte) (UINT64_C(0x0101010101010101) * (byte)) /* the same byte for eight pages */

/* Find the first page of an applied table that is locked or has more access than `level`. */
SIGNAL_SAFE static inline uint64_t dsm_next_exceeding(const _Atomic uint8_t *zones, const _Atomic uint8_t *applied,
                                                      uint64_t page, uint64_t end, uint32_t level) {
  /* Levels are nested sets of bits: every higher level has a bit that `level` lacks. */
  const uint64_t bits = DSM_LOCKED | (DSM_LEVEL & ~level);
  while ((page = dsm_skip_zones(zones, page, end)) < end) {
    if (page % 8 == 0 && end - page >= 8) {
      /* Check eight pages with one load.  Each byte may change at any time, so it need not be atomic as a whole. */
      uint64_t word = __atomic_load_n((const uint64_t *)(const void *)(applied + page), __ATOMIC_SEQ_CST);
      if (!(word & DSM_EIGHT(bits))) {
        page += 8;
        continue;
      }
    }
    if (load_ordered(&applied[page]) & bits) return page;
    page++;
  }
  return end;
}

/* The gate comes next.  Pages of a closed section count as DSM_NONE, whatever their wanted level (ordering rule 56). */
struct dsm_gate {
  _Atomic uint64_t unclaimed;  /* bytes that have moved, and that a profile has yet to charge to a line */
  _Atomic uint8_t order;       /* a section has 1 << (order - 1) pages; 0: all sections are open */
  _Atomic uint8_t allows_huge; /* scans may ask for huge pages (huge.c) */
  _Atomic uint8_t has_retired; /* true once a page has been retired */
  _Atomic uint8_t paths_off;   /* enum dsm_fast_path */
  _Atomic uint8_t has_widths;  /* the manager needs the element widths */
  _Atomic uint8_t open[];
};
#define DSM_GATE_AT(pages, expires) ((DSM_ZONES_AT(pages, expires) + DSM_ZONES(pages) + 7) / 8 * 8)
/* `open` has six tables of `pages` bytes each: sections, retired pages, slabs on disk, slabs with huge pages, and the
 * element widths of pages and of zones. */
#define DSM_OPEN_AT(pages, expires) (DSM_GATE_AT(pages, expires) + offsetof(struct dsm_gate, open))
#define DSM_SLAB_FLAGS_AT(pages, expires) (DSM_OPEN_AT(pages, expires) + 3 * (pages))
#define DSM_WANTED_BYTES(pages, expires) (DSM_OPEN_AT(pages, expires) + 6 * (pages))

SIGNAL_SAFE static inline bool dsm_is_off(const struct dsm_gate *gate, enum dsm_fast_path path) {
  return load_ordered(&gate->paths_off) & path;
}

SIGNAL_SAFE static inline bool dsm_gate_is_open(struct dsm_gate *gate, uint64_t page) {
  uint8_t order = load_ordered(&gate->order);
  return !order || load_ordered(&gate->open[page >> (order - 1) % 64]);
}

/* In an arena, the pages of a destroyed region are *retired*: they count as DSM_NONE, and a fault on one fails. */
SIGNAL_SAFE static inline _Atomic uint8_t *dsm_retired_flags(struct dsm_gate *gate, uint64_t pages) {
  return &gate->open[pages];
}

/* A *slab* is an aligned range of frames with the size of a huge page. */
#define DSM_SLAB_BYTES (UINT64_C(2) << 20)

/* For each slab that workers may map: whether it is in the spill file (spill.c). */
SIGNAL_SAFE static inline _Atomic uint8_t *dsm_disk_flags(struct dsm_gate *gate, uint64_t pages) {
  return &gate->open[2 * pages];
}

/* For each slab: whether it may have a huge page (huge.c).  NULL if scans may not ask for huge pages. */
SIGNAL_SAFE static inline _Atomic uint8_t *dsm_slab_flags(struct dsm_gate *gate, uint64_t pages) {
  return load_relaxed(&gate->allows_huge) && !dsm_is_off(gate, DSM_PATH_HUGE_PAGES) ? &gate->open[3 * pages] : NULL;
}

/* The widths of the elements that this node's workers may store to a page, as a set of the bits 1, 2, 4 and 8.  The
 * entries for the page and for its zone both count, so that a large array costs little (elements.c). */
static inline _Atomic uint8_t *dsm_page_widths(struct dsm_gate *gate, uint64_t pages) { return &gate->open[4 * pages]; }
static inline _Atomic uint8_t *dsm_zone_widths(struct dsm_gate *gate, uint64_t pages) { return &gate->open[5 * pages]; }

/* ---- slots: questions of threads ---- */

#define DSM_OP_FAULT_READ 1u
#define DSM_OP_FAULT_WRITE 2u
#define DSM_OP_GATHERED 4u  /* a local barrier is full; the manager frees the slot without an answer */
#define DSM_OP_ANNOUNCE 5u  /* fetch the runs [a, b) of `announced`, for writing if c is 1 (announce.c) */
#define DSM_OP_LOAD_ROWS 6u /* serve b pieces with c items in `rows`; the first is on page a (rows.c) */
#define DSM_OP_WRITE_ROWS 7u
#define DSM_OP_DONE 15u             /* never in a slot: dsm_control_block_wait reports commands_done */
#define DSM_OP_CALL 16u             /* this and above: calls from Python, which defines their meaning */
#define DSM_OP_SYNC 32u             /* this and above: calls of synchronization objects */
#define DSM_OP_NO_REPLY 0x40000000u /* flag of a call: the manager frees the slot without an answer */

#define DSM_SLOT_FREE 0u
#define DSM_SLOT_POSTED 1u
#define DSM_SLOT_DONE 2u /* answered */

struct dsm_slot {
  _Atomic uint32_t state;    /* the futex that the thread waits on */
  _Atomic uint32_t sleeping; /* the thread is in, or about to enter, FUTEX_WAIT */
  uint32_t op;
  uint32_t object; /* the number of a region, or of another object for calls */
  uint64_t a, b, c;
  uint64_t ip;     /* address of the instruction that faulted, by which the manager recognizes a repeated fault */
  uint64_t thread; /* kernel thread id */
  uint64_t result; /* the answer */
  uint32_t status;
  uint32_t is_withheld;       /* the manager has stored the answer, but the thread must keep waiting */
  _Atomic uint64_t since;     /* when the thread began to wait, for `dsm status`; 0: not yet */
  _Atomic uint64_t mapped_at; /* when the latest fault in this slot ended */
  _Atomic uint32_t is_early;  /* the thread is not waiting for this call yet (dsm_party_arrive_early) */
  uint32_t unused[9];
};
_Static_assert(sizeof(struct dsm_slot) == 128, "no two slots share a cache line");

/* ---- commands: revocations ---- */

/* Reduce the access to each of these pages to its wanted level. */
struct dsm_command {
  uint32_t region;
  uint32_t count;
  uint64_t page;
};

/* ---- uses: what plans are made from (neighbours.c) ---- */

#define DSM_USES 2048

/* Workers overwrite entries without waiting for the manager, so it must expect any values. */
struct dsm_use {
  _Atomic uint64_t page;
  _Atomic uint32_t region;
  _Atomic uint32_t count; /* twice the number of pages, plus 1 for a write */
};

/* ---- announcements (announce.c) ---- */

#define DSM_ANNOUNCED_RUNS 4096

struct dsm_page_run {
  uint64_t page, end;
};

/* ---- local barriers: arrivals at tree barriers (local_barrier.c) ---- */

struct dsm_local_barrier {
  _Alignas(64) _Atomic uint64_t state; /* whether it is open, how many have arrived, the latest waiter, the round */
  _Atomic uint32_t sleepers;
  _Atomic uint64_t offered, collected; /* 1 + the latest round in which a value arrived, or reached the round buffer */
  /* The manager changes the rest only while the local barrier is closed. */
  _Atomic uint32_t object, quota, is_local;
  _Atomic uint32_t buffer_offset, buffer_room; /* of its round buffer; no room if it has none */
  _Atomic uint8_t kinds[DSM_WORKERS];          /* 1 + operand b of the calls that a worker may make here; 0: none */
};

struct dsm_seat {
  uint64_t token, since;
  uint32_t object, round;
  uint16_t position, previous; /* how many threads arrived before this one, and the last of them */
  _Atomic uint32_t is_local;   /* the thread waits for the end of the round, not for an answer */
  bool has_value;
};

struct dsm_local_barriers {
  struct dsm_local_barrier local_barriers[DSM_LOCAL_BARRIERS];
  struct dsm_seat seats[DSM_SLOTS][DSM_WORKERS]; /* low slots are used first, so few pages are ever touched */
  struct dsm_value values[DSM_WORKERS];
  _Alignas(64) uint8_t round_buffers[DSM_ROUND_BUFFERS_BYTES]; /* only the used bytes take memory */
};

/* ---- the write log: source lines for the race check (write_log.c) ---- */

#define DSM_LOGGED_STACKS 251

struct dsm_write_log {
  bool is_on;                      /* set by the manager before the worker starts */
  _Atomic uint32_t written, taken; /* words so far, by the worker and by the manager */
  _Atomic uint32_t locked;         /* among the worker's threads */
  struct dsm_sample sample;        /* too large for a signal stack */
  uint64_t hashes[DSM_LOGGED_STACKS];
  uint32_t ring[DSM_WRITE_LOG_WORDS];
};

/* ---- cells: cached locks (cell.h) ---- */

struct dsm_cell {
  _Alignas(64) _Atomic uint64_t word;
  _Atomic uint64_t since; /* when the owner got the lock, for `dsm status` */
};

/* ---- control blocks ---- */

#define DSM_REFUSALS 16

struct dsm_node_control_block {
  _Atomic uint32_t replicated;            /* the cluster has replicas */
  _Atomic uint32_t has_vector_times;      /* some region is checked for races */
  _Atomic uint32_t has_peers;             /* this node has had a link to another one */
  _Atomic uint64_t room;                  /* bytes that a gated node has recently had free (allowance.c) */
  _Alignas(64) _Atomic uint32_t doorbell; /* counts the questions and finished commands of all workers */
  _Atomic uint32_t sleeping;              /* the manager sleeps or is about to: also write to its eventfd */
  /* Counts the answers and messages through which this node could learn of a write (rows.c). */
  _Alignas(64) _Atomic uint64_t write_events;
  _Alignas(64) struct dsm_cell cells[DSM_CELLS];
  struct dsm_local_barriers local_barriers;
  char refusals[DSM_REFUSALS][1024]; /* a ring: why the latest accesses got no memory */
  /* Counts destroyed synchronization objects by number, so that a worker can tell whether a cached name is valid. */
  _Atomic uint32_t destructions[DSM_CELLS];
};

/* The addresses that a subscript has selected (subscripts.c).  They only guide read-ahead, so they may be torn. */
struct dsm_view {
  _Atomic uint64_t start, end;
  _Atomic uint64_t stride, width; /* as in struct dsm_view_bytes */
};
#define DSM_VIEWS 8 /* an expression rarely has more */

struct dsm_worker_control_block {
  _Atomic uint32_t identity; /* the worker's number plus one; 0 once the manager has removed it */
  _Alignas(64) _Atomic uint64_t pending[DSM_SLOTS / 64]; /* slots that the manager has yet to collect */
  _Atomic int32_t processor;                             /* on which a thread last asked; set only with peers */
  _Alignas(64) _Atomic uint64_t used[DSM_SLOTS / 64];    /* slots that are taken */
  _Alignas(64) _Atomic uint64_t commands_posted;
  _Atomic uint32_t sweep; /* `commands` was full: compare all pages with the wanted tables instead */
  _Alignas(64) _Atomic uint64_t commands_done;
  _Atomic uint32_t service_sleeping; /* the service thread sleeps or is about to: also write to its eventfd */
  /* Statistics: relaxed. */
  _Alignas(64) _Atomic uint64_t faults_read;
  _Atomic uint64_t faults_write;
  _Atomic uint64_t faults_local; /* faults served from the wanted table, without the manager */
  _Atomic uint64_t mprotects;
  _Atomic uint64_t merges;          /* memory maps freed to stay below the limit */
  _Atomic uint64_t poisoned;        /* faults that were answered with poison */
  _Atomic uint64_t expired_late_ns; /* total time that access lasted beyond its expiry and guard time */
  _Atomic uint64_t fault_ns;        /* total time of the faults and announcements that asked the manager */
  _Atomic uint64_t latency_sum_ns;  /* total time of only the faults, which `latency` counts */
  _Atomic uint64_t latency[DSM_BUCKETS];
  struct dsm_command commands[DSM_COMMANDS]; /* a ring */
  struct dsm_slot slots[DSM_SLOTS];
  _Alignas(64) _Atomic uint64_t uses_posted;
  struct dsm_use uses[DSM_USES];              /* a ring */
  _Alignas(64) _Atomic uint64_t sample_until; /* set by the manager: sample the faults that begin before this time */
  _Atomic uint32_t samples_locked;            /* guards the rest; if it is taken, both sides skip the samples */
  uint64_t samples_seen;
  struct dsm_sample samples[DSM_SAMPLES];
  _Atomic uint32_t announced_locked; /* guards `announced`; if it is taken, other threads announce nothing */
  struct dsm_page_run announced[DSM_ANNOUNCED_RUNS];
  _Alignas(64) _Atomic uint32_t views_made;
  _Atomic bool selects_elements;    /* a subscript is accessing single elements, so no view applies to its faults */
  struct dsm_view views[DSM_VIEWS]; /* a ring */
  _Atomic uint32_t rows_locked;     /* guards `rows`; other threads wait on this futex */
  _Alignas(64) struct dsm_row_area rows;
  _Alignas(64) _Atomic bool is_timing; /* set by the manager: fill the log */
  _Atomic bool is_main_waiting, has_step;
  _Atomic int64_t step;
  _Atomic uint32_t arrivals[DSM_LOCAL_BARRIERS]; /* by barrier; always counted, so that ranks agree on round numbers */
  _Atomic uint32_t log_locked;
  struct dsm_wait_log log;
  _Alignas(64) struct dsm_write_log writes;
};

SIGNAL_SAFE static inline void dsm_free_slot_of(struct dsm_worker_control_block *control_block, uint32_t slot) {
  store_release(&control_block->slots[slot].state, DSM_SLOT_FREE);
  atomic_fetch_and(&control_block->used[slot / 64], ~(UINT64_C(1) << slot % 64));
}

/* Make the service thread look for commands. */
SIGNAL_SAFE static inline void dsm_nudge(struct dsm_worker_control_block *control_block, int nudge_fd) {
  if (load_ordered(&control_block->service_sleeping) && atomic_exchange(&control_block->service_sleeping, 0))
    dsm_notify(nudge_fd);
}

#endif
