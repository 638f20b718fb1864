/* The functions that Python calls.  build_shim.py passes these declarations to cffi.
 *
 * They return 0 (or a count) or a negative errno, unless noted otherwise.  A manager creates objects for its side.  A
 * worker's side exists once in a process, because signal handlers belong to the whole process.  shared.h explains how
 * the two sides work together.
 */
#ifndef DSM_SHIM_H
#define DSM_SHIM_H

#include "common/barriers.h"
#include "common/calls.h"
#include "manager/sync/records.h"

#include <stdint.h>

/* ---- the manager: control blocks (manager.c) ---------------------------------------------------------------- */

struct dsm_control_block; /* a node control block with the control blocks of its workers */

uint64_t dsm_node_control_block_bytes(void);
uint64_t dsm_worker_control_block_bytes(void);
/* The caller may close `node_fd` afterwards and keeps `doorbell_fd` open.  NULL with errno on failure. */
struct dsm_control_block *dsm_control_block_new(int node_fd, int doorbell_fd);
void dsm_control_block_free(struct dsm_control_block *control_block);
/* Tell all workers that the cluster has replicas. */
void dsm_control_block_set_replicated(struct dsm_control_block *control_block);
/* Add to the counter of destructions that covers a synchronization object, and return the sum. */
uint32_t dsm_control_block_destructions(struct dsm_control_block *control_block, uint32_t object, uint32_t more);
/* Tell all workers whether a region is checked for races. */
void dsm_control_block_set_vector_times(struct dsm_control_block *control_block, int exist);
/* The caller chooses the worker's number, below DSM_WORKERS. */
int dsm_control_block_add(struct dsm_control_block *control_block, uint32_t worker, int worker_fd, int nudge_fd);
int dsm_control_block_remove(struct dsm_control_block *control_block, uint32_t worker);

/* The arguments and results of a wait. */
struct dsm_wait {
  void *events;    /* struct dsm_event (paths.h), which Python reads as words */
  uint32_t *ready; /* for each: a descriptor, and its epoll events or, for a link, the DSM_LINK_ bits of links.h */
  uint32_t max_events, max_ready;
  uint32_t ready_count;
  uint32_t has_records;  /* Python must take the pages back from the fast path */
  uint32_t wants_advice; /* Python must advise; if it then continues the wait, C keeps its pages */
};

/* Serve the links and the fast paths until there is work for Python: posted slots, finished commands, descriptors of
 * `epoll_fd`, or an alert of a path.  Polls for `spin_ns` after the last work, then sleeps.  Also returns after a
 * signal or `timeout_ns` (-1: without limit).  Returns the number of events.  If `epoll_fd` is -1, this only collects
 * events, and may be called while Python is still handling the results of a wait. */
int dsm_control_block_wait(struct dsm_control_block *control_block, struct dsm_wait *wait, int epoll_fd,
                           int64_t spin_ns, int64_t timeout_ns);
/* Continue a wait that returned with `wants_advice`. */
int dsm_control_block_continue(struct dsm_control_block *control_block, struct dsm_wait *wait);
/* Add a struct dsm_path (paths.h). */
int dsm_control_block_add_path(struct dsm_control_block *control_block, void *path);
/* The links that the wait serves.  Close them before freeing the control block. */
struct dsm_links *dsm_control_block_links(struct dsm_control_block *control_block);
/* A counter that increases whenever the wait collects a worker's synchronization call. */
uint32_t *dsm_control_block_sync_count(struct dsm_control_block *control_block);
/* Answer the question in a slot and wake its thread, unless a fast path withholds the answer for now. */
void dsm_complete(struct dsm_control_block *control_block, uint32_t worker, uint32_t slot, uint32_t status,
                  uint64_t result);
/* The same for an answer that the hook `answer` has withheld. */
void dsm_answer_again(struct dsm_control_block *control_block, uint32_t worker, uint32_t slot);
/* Store why an access got no memory.  The answer to its thread carries `number`. */
void dsm_set_refusal(struct dsm_control_block *control_block, uint32_t number, const char *text);
/* 1 while the thread has not yet mapped the page that this answer granted. */
int dsm_unapplied(struct dsm_control_block *control_block, uint32_t worker, uint32_t slot);
/* When it did so, or a later time; 0 until then. */
uint64_t dsm_mapped_at(struct dsm_control_block *control_block, uint32_t worker, uint32_t slot);

/* Pass on what the workers have reported with dsm_report_use: found(context, region, page, count, write). */
void dsm_take_uses(struct dsm_control_block *control_block, void (*found)(void *, uint32_t, uint64_t, uint32_t, _Bool),
                   void *context);

/* The counters of a worker, in the order of struct dsm_worker_control_block, then the latency histogram. */
int dsm_worker_statistics(struct dsm_control_block *control_block, uint32_t worker, uint64_t *out, uint32_t max);
/* The threads that are waiting: slot, op, object, a, b, c, kernel thread id, and since when.  Returns their number.
 * Use this only for display: slots may change while they are copied. */
int dsm_worker_waits(struct dsm_control_block *control_block, uint32_t worker, uint64_t *out, uint32_t max_slots);

/* ---- the manager: links to other nodes (links.c) ---------------------------------------------------- */

/* What a valid header may contain.  dsm/protocol/wire/header.py fills this in. */
struct dsm_header_limits {
  uint32_t version, nodes;
  uint32_t too_long[16][256]; /* by family and kind: the shortest invalid payload; 0 for an unknown kind */
};
enum dsm_header_flaw { DSM_NO_FLAW, DSM_BAD_MAGIC, DSM_BAD_VERSION, DSM_BAD_KIND, DSM_BAD_LENGTH, DSM_BAD_NODE };
enum dsm_header_flaw dsm_check_header(const struct dsm_header_limits *limits, const void *header);

/* Python owns the memory of a link and of its buffer. */
struct dsm_link {
  struct dsm_links *links; /* NULL: closed */
  int fd, epoll_fd;
  struct dsm_tls *tls; /* NULL: plain.  Set it before dsm_link_attach */
  int node;            /* -1: the peer has no number */
  uint64_t messages_in, messages_out, bytes_in, bytes_out;
  /* Input.  buffer[first:start] was last cut for Python, and buffer[start:end] has not been cut. */
  uint8_t *buffer;
  uint32_t capacity, first, start, end;
  uint32_t length, missing; /* of the payload that bypasses the buffer; 0: none */
  char *sink;               /* where that payload begins; NULL: it is dropped */
  int sink_fd;              /* the file to write the payload to instead of `sink`; -1: none */
  uint64_t sink_offset;     /* where the payload begins in that file */
  void *receiver;           /* the fast path that named the sink; Python clears this to adopt the payload */
  char arriving[48];        /* the header that this path got */
  _Bool ended;
  int receive_error;
  /* Output. */
  struct dsm_part *queue, **tail;
  struct dsm_part *send_buffer; /* a reusable part for consecutive short messages; its cost is 0 unless it is queued */
  struct dsm_link *next_unflushed;
  uint64_t unread;     /* memory that the queue uses */
  uint32_t referenced; /* how many of the latest payloads of dsm_link_send_ref Python must keep alive */
  _Bool listed;        /* in links->unflushed */
  _Bool is_urgent;     /* its new output has a message that must not wait for others */
  _Bool blocked;       /* the socket is full, or there is none yet */
  _Bool is_awaited;    /* Python wants to know when the queue is empty */
  int send_error;      /* EOVERFLOW: the queue was too long */
  uint8_t samples;     /* the latest results of dsm_arrives_elsewhere, a bit each */
};

uint32_t *dsm_links_round(struct dsm_links *links); /* which every message carries (rounds.c) */
int dsm_links_configure(struct dsm_links *links, const struct dsm_header_limits *limits, uint64_t max_unread);
/* Set the epoch for the messages of fast paths. */
void dsm_links_set_epoch(struct dsm_links *links, uint32_t epoch);
/* A pending message is a fast path's message to a node without a link.  Returns the node of the oldest one, or -1. */
int dsm_links_pending_message_node(const struct dsm_links *links);
/* Move a node's pending messages to its link, or drop them if it has none. */
void dsm_links_settle_pending_messages(struct dsm_links *links, int node);

/* The caller registers the non-blocking socket `fd` with `epoll_fd`, and closes it after dsm_link_close.
 * If `fd` is -1, the link queues its output until dsm_link_attach. */
int dsm_link_open(struct dsm_link *link, struct dsm_links *links, int fd, int epoll_fd, uint8_t *buffer,
                  uint32_t capacity);
int dsm_link_attach(struct dsm_link *link, int fd);
void dsm_link_set_node(struct dsm_link *link, int node);
void dsm_link_close(struct dsm_link *link);

/* Queue a copy of a message.  The next wait sends it. */
void dsm_link_send(struct dsm_link *link, const char *header, const char *payload, uint64_t bytes);
/* Queue a message without copying its payload.  With `counts`, the payload is added to `unread`. */
void dsm_link_send_ref(struct dsm_link *link, const char *header, const char *payload, uint64_t bytes, _Bool counts);
/* Append to the latest message without a copy.  Call dsm_link_copy_queued before the memory changes. */
void dsm_link_extend(struct dsm_link *link, const char *memory, uint64_t bytes);
/* Replace the queued payloads that overlap this memory with copies. */
void dsm_link_copy_queued(struct dsm_link *link, const char *memory, uint64_t bytes);
/* Send as much as the socket takes.  Returns `referenced`. */
uint32_t dsm_link_flush(struct dsm_link *link);

/* Cut the buffer into messages.  Returns DSM_LINK_ bits, which the caller must act on before the next wait. */
uint32_t dsm_link_cut(struct dsm_link *link);
/* Accept the header that DSM_LINK_HEADER reported.  dsm_link_sink must follow. */
void dsm_link_begin(struct dsm_link *link, uint32_t length);
/* Store the rest of the long payload at its place in `payload`, or drop it (NULL).  Unless `fd` is -1, `payload`
 * maps that file from `offset` on, and the bytes are written to the file. */
void dsm_link_sink(struct dsm_link *link, char *payload, int fd, uint64_t offset);

/* ---- the manager: access to pages (tables.c) -------------------------------------------------------- */

struct dsm_tables; /* the wanted table of a region, and the applied tables of its workers */

/* The size of a wanted table's file, which includes expiries if the region's copies expire. */
uint64_t dsm_wanted_bytes(uint64_t pages, int expires);
/* Where that file has a flag for each slab that may have a huge page. */
uint64_t dsm_slab_flags_at(uint64_t pages, int expires);
struct dsm_tables *dsm_tables_new(struct dsm_control_block *control_block, uint32_t region, uint64_t pages,
                                  int wanted_fd, int expires);
void dsm_tables_free(struct dsm_tables *tables);
int dsm_tables_add(struct dsm_tables *tables, uint32_t worker, int applied_fd);
int dsm_tables_remove(struct dsm_tables *tables, uint32_t worker);

/* Raise the wanted level of `count` pages to at least `level`, which may include DSM_SELF_BITS. */
void dsm_raise(struct dsm_tables *tables, uint64_t page, uint64_t count, uint32_t level);
/* Call this before dsm_raise: read access to these pages expires at `time` (CLOCK_MONOTONIC in ns). */
void dsm_set_expiry(struct dsm_tables *tables, uint64_t page, uint64_t count, uint64_t time);
/* Lower the wanted level to at most `level`, and post a command to each worker that may have more access.
 * Returns the number of those workers, with awaited[2*i..] = worker, sequence.  A worker has lost the access when its
 * commands_done reaches the sequence.  If copies expire, lower them to DSM_NONE, never to DSM_READ: a worker that
 * already reads the page would get no command and would miss the new expiry. */
int dsm_lower(struct dsm_tables *tables, uint64_t page, uint64_t count, uint32_t level, uint64_t *awaited);
/* After dsm_lower: true if no worker has more access to these pages, or is changing it. */
_Bool dsm_is_revoked(struct dsm_tables *tables, uint64_t page, uint64_t count, uint32_t level);
/* The same for `count` runs (page, pages).  Each worker appears at most once. */
int dsm_lower_runs(struct dsm_tables *tables, const uint64_t *runs, uint64_t count, uint32_t level, uint64_t *awaited);
/* Only post the commands of dsm_lower_runs, after closing the sections of these runs. */
int dsm_revoke(struct dsm_tables *tables, const uint64_t *runs, uint64_t count, uint32_t level, uint64_t *awaited);
/* Find out whether workers use these pages, in aligned pieces of 1 << order pages (shared.h). */
void dsm_probe(struct dsm_tables *tables, uint64_t page, uint64_t count, uint32_t order);
/* True if a page was probed, and no worker has used its piece since. */
_Bool dsm_has_probe(struct dsm_tables *tables, uint64_t page);
/* The same, but also end the probe. */
_Bool dsm_end_probe(struct dsm_tables *tables, uint64_t page);
/* Count a region's traffic for profiles; `tables` is NULL in the simulator.  The next line that waits for the region
 * claims the bytes that this node has requested. */
void dsm_count_moved(struct dsm_tables *tables, uint64_t bytes, _Bool is_requested);
/* Return the bytes that were counted since the last call. */
uint64_t dsm_take_moved(struct dsm_tables *tables, _Bool drops_unclaimed);
/* Change and read a region's struct dsm_gate. */
void dsm_set_gate(struct dsm_tables *tables, uint8_t order);
void dsm_set_section(struct dsm_tables *tables, uint64_t section, _Bool open);
/* Make the faults on some pages of an arena fail, or work again.  Mapped pages stay mapped until dsm_revoke. */
void dsm_set_retired(struct dsm_tables *tables, uint64_t page, uint64_t count, _Bool is_retired);
/* Make the workers that map the region later note their elements' widths.  Returns one of the two tables. */
uint8_t *dsm_ask_widths(struct dsm_tables *tables, _Bool of_zones);
/* Tell the workers which file has a slab, before opening its section. */
void dsm_set_on_disk(struct dsm_tables *tables, uint64_t slab, _Bool is_on_disk);
_Bool dsm_is_open(struct dsm_tables *tables, uint64_t page);
/* Set the flags of those pages whose sections are open. */
void dsm_flag_open(struct dsm_tables *tables, const int64_t *pages, uint64_t count, _Bool *flags);
/* Let scans ask for huge pages. */
void dsm_allow_huge(struct dsm_tables *tables);
/* If they may, call dsm_fill_slab (huge.h) for the bytes [low, high) of the manager's frames. */
_Bool dsm_fill_slabs(struct dsm_tables *tables, uint64_t frames, uint32_t page_size, uint64_t low, uint64_t high);

/* dsm.base.fast_paths.FastPath, as far as C must know. */
enum dsm_fast_path {
  DSM_PATH_LONG_WINDOWS = 1,
  DSM_PATH_PLANS = 2,
  DSM_PATH_ANNOUNCEMENTS = 4,
  DSM_PATH_READ_AHEAD = 8,
  DSM_PATH_HUGE_PAGES = 16,
  DSM_PATH_REMOTE_ACCESS = 32,
  DSM_PATH_CLOSED_SECTIONS = 64
};
void dsm_set_paths_off(struct dsm_tables *tables, uint16_t paths);

struct dsm_allowance;
/* Let dsm_admit open sections.  It first reserves their space in `spill_fd`, unless that is -1. */
void dsm_set_allowance(struct dsm_tables *tables, struct dsm_allowance *allowance, uint32_t page_size, int spill_fd);
/* Return whether the sections of these pages are open, after opening those that the allowance covers. */
_Bool dsm_admit(struct dsm_tables *tables, uint64_t page, uint64_t count);
/* The same for a fault.  A scan also gets the next sections in which the node has pages. */
_Bool dsm_admit_fault(struct dsm_tables *tables, uint64_t page);
/* Return whether the allowance has room for twins of this size, and take it.  Call this only for a gated region. */
_Bool dsm_admit_twins(struct dsm_tables *tables, uint64_t bytes);

/* ---- huge pages (huge.c) ---------------------------------------------------------------------------- */

/* True if the kernel knows MADV_COLLAPSE. */
_Bool dsm_can_collapse(void);

/* ---- copies (copy.c) -------------------------------------------------------------------------------- */

/* Copy from or to memory that other processes write or read meanwhile.  Each aligned item of up to eight bytes is
 * copied whole. */
void dsm_items_copy(void *shared, char *own, uint64_t bytes, int is_store);
/* Set a flag for each address that can be accessed without allocating memory. */
void dsm_rows_resident(const uint64_t *starts, uint64_t count, uint8_t *out);
/* memset and memmove on addresses. */
void dsm_zero(uint64_t address, uint64_t nbytes);
void dsm_copy(uint64_t to, uint64_t from, uint64_t nbytes);
/* Atomic operations on an aligned word.  Both return its old value. */
uint64_t dsm_fetch_add(uint64_t address, uint64_t value);
uint64_t dsm_compare_exchange(uint64_t address, uint64_t expected, uint64_t value);

/* ---- the block cache of a worker (cache.c explains it) --------------------------------------------- */

struct dsm_cache;

/* The size of a cache's memory file.  For each size class, `capacities` says how many blocks the worker keeps, and
 * `batches` how many are moved in a batch. */
uint64_t dsm_cache_bytes(const uint32_t *capacities, const uint32_t *batches, uint32_t classes);
/* Use the memory file that is mapped at `file`.  `class_of_step` has the size class of a block of 0, 16, 32, ... bytes.
 * NULL when out of memory. */
struct dsm_cache *dsm_cache_new(void *file, const uint8_t *class_of_step, uint32_t steps, const uint32_t *capacities,
                                const uint32_t *batches, uint32_t classes);
void dsm_cache_free(struct dsm_cache *cache);

/* Allocate a block of `nbytes`, filled with zeros if `zero` is set. 0 if the stack is empty or no class is large
 * enough. */
uint64_t dsm_cache_take(struct dsm_cache *cache, uint64_t nbytes, int zero);
uint64_t dsm_cache_take_class(struct dsm_cache *cache, uint32_t cls, uint64_t nbytes, int zero);
/* Free a block that was allocated with `nbytes`. 0 if the stack is full: call dsm_cache_spill first. */
int dsm_cache_put(struct dsm_cache *cache, uint64_t address, uint64_t nbytes, uint32_t cls);
/* Count blocks that were allocated or freed without the stacks. */
void dsm_cache_count(struct dsm_cache *cache, uint64_t allocations, uint64_t frees, uint64_t bytes_allocated,
                     uint64_t bytes_freed);

/* Push a batch from the pool. 1 if it is on the stack, also from an earlier call; 0 if it does not fit. */
int dsm_cache_fill(struct dsm_cache *cache, uint32_t cls, const uint64_t *addresses, uint32_t n, uint64_t number);
/* Move a batch to the outbox and return its size. 0 if the stack is empty or the outbox is not. */
uint32_t dsm_cache_spill(struct dsm_cache *cache, uint32_t cls);
/* Empty the outbox once the manager has acknowledged that batch. */
void dsm_cache_sent(struct dsm_cache *cache, uint64_t number);

/* Put a freed block of another node into the return ring. 0 if it is full.  Only one thread may call this at a time.
 */
int dsm_cache_return(struct dsm_cache *cache, uint32_t node, uint64_t address, uint64_t nbytes);
/* The number of blocks in the return ring, and its capacity. */
uint64_t dsm_cache_returning(struct dsm_cache *cache);
enum { DSM_RETURN_SLOTS = 256 };
/* For the manager: empty the ring.  Returns the number of triples (node, address, bytes) in `out`, or -EBADMSG. */
int dsm_cache_take_returns(struct dsm_cache *cache, uint64_t *out);

/* Read a cache.  The counters are allocations, frees, bytes allocated, bytes freed, and the number of the last batch
 * pushed.  The others read the blocks on a stack and in the outbox.  -EBADMSG if the worker overwrote that part. */
void dsm_cache_counters(struct dsm_cache *cache, uint64_t *out);
int dsm_cache_stack(struct dsm_cache *cache, uint32_t cls, uint64_t *out);
int dsm_cache_outbox(struct dsm_cache *cache, uint64_t *number, uint64_t *out);

/* ---- the worker: start and stop (worker.c) ---------------------------------------------------------- */

struct dsm_worker_options {
  int node_fd;             /* node control block */
  int worker_fd;           /* worker control block */
  int doorbell_fd;         /* eventfd that wakes the manager */
  int nudge_fd;            /* eventfd that wakes the service thread */
  int manager_pidfd;       /* readable when the manager has died */
  int error_fd;            /* eventfd that is written to when Python must raise an error */
  int64_t spin_ns;         /* how long a thread polls before it sleeps */
  uint64_t map_limit;      /* memory maps that regions may use: vm.max_map_count minus a reserve */
  uint64_t error_pause_ns; /* how long a failed thread that is unknown to Python waits for its exception */
};

/* Map the control blocks, install the SIGSEGV handler and start the service thread.  The caller keeps the descriptors
 * open.  -EBUSY if a worker runs already. */
int dsm_worker_start(const struct dsm_worker_options *options);
/* Close every region and end the service thread.  The handler stays installed. */
int dsm_worker_stop(void);
/* When this process exits with status 0, send a byte to the socket `fd` and wait until its peer closes it. */
int dsm_linger_at_exit(int fd);
/* 1 if the manager has died.  Every wait then ends with the status `lost`. */
int dsm_worker_lost(void);
/* The text of dsm_set_refusal; empty if the worker has stopped. */
const char *dsm_worker_refusal(uint32_t number);
/* 1 if the cluster has replicas. */
int dsm_worker_replicated(void);
/* See dsm_control_block_destructions. */
uint32_t dsm_worker_destructions(uint32_t object);
/* Choose whether system calls on regions fetch absent pages (seccomp.c).  Call this before mapping a region. */
void dsm_syscalls_enable(int enabled);
/* 1 if they do, 0 if that is disabled, or the negative errno with which the kernel refused the filter. */
int dsm_syscalls_state(void);

/* ---- the worker: regions (region.c, registry.c, poison.c) ------------------------------------------- */

/* Map a region without access.  The descriptors may be closed afterwards.  -EEXIST if other memory is mapped at the
 * address, -EALREADY if the region is mapped.  If copies expire, `expiry_guard_ns` is above 0: access that outlasts its
 * expiry by more is counted as late.  The applied table must be all zeros.  `spill_fd` is -1 without a spill file. */
int dsm_region_map(uint32_t region, uint64_t address, uint64_t pages, uint32_t page_shift, int frames_fd, int wanted_fd,
                   int applied_fd, int spill_fd, uint64_t expiry_guard_ns);
/* Close a region: any access to it is an error from now on.  Its addresses stay reserved. */
int dsm_region_close(uint32_t region);
/* Free the addresses of a closed region, which began at `address`.  No thread may access it again. */
void dsm_region_forget(uint32_t region, uint64_t address, uint64_t bytes);
/* Map these pages as wanted now.  `pin`: 1 keeps them mapped when memory maps run out, 0 ends that, -1 changes nothing.
 */
int dsm_region_apply(uint32_t region, uint64_t page, uint64_t count, int pin);
/* Make this process's stores to a region fail with `status`, or allow them again with 0.  `accessed` also revokes
 * the pages that are already mapped, none of which may be pinned. */
int dsm_region_refuse_stores(uint32_t region, uint32_t status, int accessed);
/* 1 with *region and *offset if `address` is in a region of this process, open or closed. */
int dsm_region_find(uint64_t address, uint32_t *region, uint64_t *offset);
/* The end of the closed region at `address`, which a new region may replace; 0 if there is none. */
uint64_t dsm_region_closed_end(uint64_t address);
/* How often a page of the region at `address` was poisoned; -1 while one is poisoned, or if the region is closed.  If
 * two calls return the same count, and not -1, then no thread can have read poison between them. */
int64_t dsm_region_poison_count(uint64_t address);

/* ---- the worker: errors for Python to raise (poison.c) ---------------------------------------------- */

struct dsm_error {
  uint64_t thread; /* kernel thread id */
  uint64_t ident;  /* pthread_self() */
  uint64_t address;
  uint64_t page;
  uint32_t region;
  uint32_t status;
  uint32_t peer; /* 1 + the node that caused it; 0: none */
};

/* 1 with the next error, 0 if there is none. */
int dsm_error_take(struct dsm_error *error);
/* Report that the exception is pending in the thread, which then continues.  It gets no other error until
 * dsm_error_raised. */
int dsm_error_pending(const struct dsm_error *error);
/* Report that the exception was raised, or cannot be.  The thread continues, and its pages are restored. */
int dsm_error_raised(const struct dsm_error *error);
/* The objects that pending.c uses, from dsm/worker/compat/safepoints.py.  The error is queued in any case. */
struct dsm_error_objects {
  void *exception;
  void *check; /* a Python function that raises the calling thread's error */

  /* The others are 0 if safe points cannot be added. */
  void *safe_point;                               /* an empty Python function */
  void *(*set_events)(void *, void **, intptr_t); /* sys.monitoring.set_events */
  void *monitoring, *tool, *events, *no_events;   /* its arguments */
  uint8_t keyword_call;                           /* the opcode CALL_KW */
};
/* Call these three with the interpreter's lock. */
int dsm_make_pending(unsigned long ident);          /* returns 1 if the thread exists */
void dsm_errors_settle(void);                       /* remove the added safe points if all errors were raised */
void dsm_raise_after_call(void *code, long offset); /* the callback of sys.monitoring for each instruction */
/* Let the main thread look for errors at its next safe point.  This needs no interpreter lock. */
void dsm_check_in_main_thread(void);
/* Call this before the worker starts. */
void dsm_error_hook(const struct dsm_error_objects *objects);
/* Let Ctrl-C cancel a stuck fault (interrupt.c).  Call this only while SIGINT raises KeyboardInterrupt. */
void dsm_watch_interrupts(void);
/* Restore that after setting a Python handler that also lets Ctrl-C raise KeyboardInterrupt. */
void dsm_wrap_interrupts(void);
/* Return whether the wrapper has received SIGINT since the last call. */
int dsm_take_interrupt(void);
/* Call the function that a capsule owns with the exception in flight or None, and keep that exception.  If the function
 * returns a class, make it pending (capsule.c). */
void dsm_capsule_freed(void *capsule);
/* A built-in function of Python.  `functions` has three: call the first one, and then the second with the arguments.
 * If the first raises an exception, call the third instead, with the exception, the arguments and the keywords. */
void *dsm_call_cleanup(void *functions, void *arguments, void *keywords);

/* ---- the worker: source lines of faults (samples.c) ------------------------------------------------- */

struct dsm_frame_layout {
  void *code_type;
  uint32_t frame;                       /* offset of the innermost frame in a thread's state */
  uint32_t code, previous, instruction; /* offsets in a frame */
  uint32_t type, file, bytecode;        /* offsets in a code object */
};
/* Call this before the worker starts. */
void dsm_samples_hook(const struct dsm_frame_layout *found);

/* ---- the worker: calls to the manager (calls.c) ----------------------------------------------------- */

/* Post a call and return its number, whose low 8 bits are its slot.  -EAGAIN if no slot is free. */
int dsm_call_begin(uint32_t op, uint32_t object, uint64_t a, uint64_t b, uint64_t c);
/* Post a call that has no answer. */
int dsm_call_post(uint32_t op, uint32_t object, uint64_t a, uint64_t b, uint64_t c);
/* Wait for the answer. 1 with *status and *result; 0 after the timeout (-1: no timeout); -EINTR if a signal may have
 * arrived.  That is at least every 100 ms, because a signal just before the thread sleeps does not end its sleep. */
int dsm_call_wait(uint32_t call, int64_t timeout_ns, uint32_t *status, uint64_t *result);
/* Free the slot, after dsm_call_wait returned 1. */
void dsm_call_end(uint32_t call);
/* Begin a call and wait briefly.  If it succeeds, end it and return its signed result plus 2**63, which is then at
 * least 2**32.  Otherwise, return a call that the thread must finish, or 0 if it must begin that call itself. */
uint64_t dsm_call_try(uint32_t op, uint32_t object, int64_t a, int64_t b, uint64_t c);

/* ---- locks, semaphores and atomics (lock.c, fast_sync.c) ---------------------------------------------- */

/* Wait up to `timeout_ns` (less than 1 s) at the lock's cell, sleep equally long if asked to back off, then wait
 * equally long for the manager.  Returns 0 if the thread holds the lock, a call that the thread must finish (as from
 * dsm_call_begin), or a negative errno if it must begin that call itself. */
int dsm_lock_acquire(uint32_t number, uint64_t token, int64_t timeout_ns);
/* 1 if the lock was released or the release was posted; 0 if nothing was done. */
int dsm_lock_release(uint32_t number, uint64_t token);

enum dsm_cell_state {
  DSM_CELL_CLOSED, /* ask the manager */
  DSM_CELL_BUSY,   /* the manager has the lock's state, and will probably open the cell soon */
  DSM_CELL_FREE,
  DSM_CELL_HELD
};
enum { DSM_CELLS = 4096 };

/* The manager's side, which is a fast path.  NULL with errno on failure. */
struct dsm_records *dsm_records_new(int node_fd, uint32_t node);
void dsm_records_free(struct dsm_records *records);
/* Let the fast path use a record, until this is called with NULL. */
void dsm_records_set(struct dsm_records *records, uint32_t number, struct dsm_record *record);
/* Replace a cell's state and owner.  Returns the old state, and stores the old owner. */
uint32_t dsm_records_swap_cell(struct dsm_records *records, uint32_t number, uint32_t state, struct dsm_caller *owner);

/* ---- minimum costs for `dsm bench` (probe.c) -------------------------------------------------------- */

/* Measure `count` page faults with an mprotect in the handler. */
int dsm_probe_fault(uint32_t count, uint64_t *samples_ns);
/* Measure `count` requests over a connected blocking socket.  `buffer` has room for a request or a reply. */
int dsm_probe_ask(int fd, char *buffer, uint32_t count, uint32_t request, uint32_t reply, uint64_t *samples_ns);
/* Answer such requests until the peer closes the connection. */
int dsm_probe_answer(int fd, char *buffer, uint32_t request, uint32_t reply);

/* ---- announcements (subscripts.c, announce.c) -------------------------------------------------------- */

struct dsm_subscript_abi {
  void *(*load)(void *array, void *index); /* ndarray's own slots */
  int (*store)(void *array, void *index, void *values);
  /* Python functions with the arguments of the slots.  They return None unless they have replaced numpy's code. */
  void *before_load, *before_store;
  void *array_type, *list_type, *tuple_type, *slice_type;
  uint64_t type_at, length_at, items_at, data_at; /* offsets in any object, a tuple, a tuple and an array */
};

/* Wrap the two subscript slots of ndarray's type, once. */
void dsm_subscripts_wrap(const struct dsm_subscript_abi *abi, void **load_slot, void **store_slot);
/* Let a Python function load from plain arrays whose index has this type. */
void dsm_subscripts_delegate(void *index_type, void *load);
/* Try to fetch and map the pages of ranges of `bytes` bytes in one region.  `starts` must ascend. */
void dsm_announce(const uint64_t *starts, uint64_t count, uint64_t bytes, int write);

#endif
