/* The worker's side: its state, its regions, and the functions that its files share.
 *
 * Each file uses only the functions and variables of files above it (tests/native/test_layers.py checks this):
 *
 *   os.c            the operating system
 *   huge.c          huge pages for frames
 *   globals.c       the state of the worker, and the functions of CPython
 *   registry.c      the regions of this process, by address and by number
 *   expiry.c        when the service thread must look for expired pages
 *   guards.c        making pages inaccessible without splitting memory maps
 *   spill.c         mapping pages from a spill file
 *   samples.c       the source lines of faults and other waits
 *   write_log.c     the source lines of writes, for the race check
 *   pages.c         page locks, and changing the access to locked pages
 *   write_faults.c  limiting the extra faults for the write log
 *   self_invalidation.c  dropping the access to pages in advance
 *   maps.c          staying below the kernel's limit of memory maps
 *   instruction.c   which bytes a faulting instruction accesses
 *   segments.c      the log of sampled accesses
 *   credit.c        the time that sampling may take
 *   sampler.c       sampling accesses, for the race check
 *   pending.c       making an exception pending in a Python thread
 *   threads.c       sending all other threads into the fault handler
 *   pkey.c          making poison inaccessible to other threads
 *   poison.c        pages that could not be served, and the errors that Python raises for them
 *   signal_chain.c  the program's own handlers for SIGSEGV and SIGSYS
 *   unblock.c       unblocking these signals in existing threads
 *   local_barrier.c arrivals at tree barriers, and the values that they bring
 *   totals.c        samples of pages and rounds
 *   log.c           adding up waits by source line
 *   timer.c         timing a thread's waits
 *   neighbours.c    mapping further pages with a fault
 *   slots.c         questions to the manager
 *   interrupt.c     Ctrl-C during a fault
 *   calls.c         the calls that Python makes through slots
 *   lock.c          acquiring and releasing a lock
 *   subscripts.c    wrappers that let fancy indices announce their pages
 *   elements.c      the widths of the elements on each page
 *   cache.c         the free blocks of a heap that this worker keeps
 *   numpy.c         an allocator that puts numpy's arrays into heaps
 *   capsule.c       exceptions for Python code that could not catch them
 *   handler.c       a page fault, from the signal to the mapped page
 *   probe.c         the minimum costs of a fault and of a request
 *   bounce.c        system calls whose buffers are in a region
 *   seccomp.c       trapping these calls with seccomp
 *   libc.c          replacements for functions of libc
 *   redirect.c      making other libraries call the replacements
 *   region.c        mapping and closing regions
 *   announce.c      fetching many scattered pages together
 *   copy.c          copying memory that other processes write
 *   pieces.c        copying and adding pieces of rows
 *   rows.c          node.take, node.add_at and remote access
 *   priority.c      shorter time slices
 *   service.c       the thread that revokes access
 *   linger.c        delaying the exit of a rank
 *   worker.c        start, stop and fork
 *
 * Only the files under signal_safe/ have code that runs in a signal handler.  It is marked SIGNAL_SAFE; their other
 * functions use the same state from ordinary threads.
 *
 * Rules for all of them:
 *
 *   - A thread that holds a page lock or has entered a region has every signal blocked and touches no region.  So it
 *     cannot fault and wait for itself.
 *   - A thread locks pages in ascending order, or only tries to lock them.
 *   - The kernel never allows more access to a page than its applied byte says.  It may allow less.  The exception is a
 *     poisoned page: it is private memory, which can be read and written.
 */
#ifndef DSM_WORKER_H
#define DSM_WORKER_H

#include <pthread.h>
#include <sys/uio.h>

#include "common/shared.h"
#include "common/signal_safe/os.h"
#include "shim.h"
#include "worker/c_api.h"

enum dsm_region_state {
  DSM_OPEN,
  DSM_CLOSING,  /* no thread enters; those inside may still make pages accessible */
  DSM_CLOSED,   /* its addresses are reserved and empty; touching them is an error */
  DSM_REPLACED, /* its addresses are free, or another record has them */
};

#define DSM_RECENT_REGIONS 1024
#define DSM_MAPS_OF_A_REGION 4 /* the region, its shadow and two tables; a table of guards comes out of the reserve */

/* A region of this process.  Threads read records without a lock, so they are recycled but never freed (region.c). */
struct dsm_region {
  uint64_t address;
  uint64_t end; /* the first address after it */
  uint64_t pages;
  uint32_t page_shift;
  uint32_t number;
  _Atomic uint32_t state;  /* enum dsm_region_state */
  _Atomic uint32_t busy;   /* threads that have entered it and may change its maps; closing waits for them */
  _Atomic uint32_t status; /* once it is closed: the error status of an access */

  /* While it is open. */
  _Atomic uint8_t *wanted;
  _Atomic uint8_t *applied;
  struct dsm_gate *gate;
  _Atomic uint64_t *expiries; /* NULL: copies do not expire */
  uint64_t expiry_guard_ns;   /* how long access may outlast its expiry; 0: copies do not expire */
  uint64_t shadow;            /* another map of the frames, always inaccessible, to restore poisoned pages from */
  _Atomic uint32_t refusal;   /* not 0: no page is writable, whatever its level, and a store fails with this status */

  bool has_widths; /* the gate's flag, which elements.c reads without entering the region */

  /* spill.c */
  uint64_t spill_shadow; /* like `shadow`, of the spill file; 0: none */
  _Atomic bool has_strays;

  /* guards.c */
  _Atomic uint8_t *guards; /* NULL: the region cannot have guards */
  _Atomic bool has_guards; /* true once a page has had one */

  bool logs_writes;                                        /* write_log.c */
  _Atomic uint64_t logged_runs;                            /* since it was last write-protected */
  _Atomic uint64_t faults_repaid_at, protection_repaid_at; /* write_faults.c */
  bool is_sampled;                                         /* sampler.c */

  /* poison.c */
  _Atomic uint32_t poisoned_pages; /* pages that have DSM_POISONED or are about to get it */
  _Atomic uint64_t poisonings;     /* how often a page was poisoned */
  _Atomic uint64_t unrestored;     /* OS pages that could not be restored yet: first | end << 32; 0: none */

  _Atomic uint32_t idle_subscripts; /* fancy indices since the last one that needed pages */

  bool has_tail;           /* a spare page follows it, see region.c; under dsm_lock */
  uint64_t bridge;         /* bytes reserved directly before it, see region.c; under dsm_lock */
  struct dsm_region *next; /* in its bucket of the index by number, or in a list of unused records */
};

#define DSM_DROP_RUNS 32
#define DSM_DROP_GAP 64 /* pages; closer runs share an entry */

/* Pages with DSM_SELF_BITS that were mapped since the latest release. */
struct dsm_drop {
  struct dsm_region *region;
  uint64_t page, end;
};

/* The state of this process's worker.  There is one, because signal handlers belong to the whole process.  shared.h
 * lists the tables that are kept outside, each private to its file. */
struct dsm_worker {
  /* worker.c.  The control blocks keep their addresses as long as the process lives.  After a stop, and in a forked
   * child, they are replaced by empty private memory, so that a thread still in the handler reads zeros instead of
   * faulting. */
  struct dsm_worker_options options;
  struct dsm_node_control_block *node;
  struct dsm_worker_control_block *control_block;
  uint64_t os_page;
  pthread_mutex_t mutex; /* dsm_lock */
  _Atomic int started;
  _Atomic int ended;           /* stopped or forked: every wait ends */
  _Atomic int lost;            /* the manager has died; set by the thread that notices it */
  _Atomic int forked;          /* this is a child that has not started its own worker */
  _Atomic uint32_t generation; /* counts starts, to detect waits from before a restart */

  /* region.c: lists of records, under dsm_lock */
  struct dsm_region *forgotten; /* no longer in the registry, but threads may still have pointers to them */
  struct dsm_region *spare;     /* ready for new regions */

  /* expiry.c */
  _Atomic uint64_t next_expiry;          /* the earliest expiry of a page that is mapped or about to be */
  _Atomic uint64_t service_sleeps_until; /* 0: the service thread is awake and reads next_expiry before it sleeps */

  /* self_invalidation.c */
  _Atomic uint32_t releases; /* calls that have released memory */
  _Atomic int drops_locked;  /* guards the rest; if it is taken, threads skip the list */
  _Atomic uint32_t drop_count;
  struct dsm_drop drops[DSM_DROP_RUNS];

  /* write_log.c and write_faults.c */
  _Atomic bool has_writable_pages; /* some region may have `logged_runs` */

  /* maps.c */
  _Atomic int64_t maps;            /* estimated number of memory maps that the regions use */
  _Atomic int merging;             /* a thread is freeing maps */
  uint64_t merge_cursor;           /* address at which it continues; for the thread that set `merging` */
  _Atomic uint64_t no_merge_until; /* the last search found too little: do not repeat it at every fault */
  uint8_t *reserve;                /* pages that occupy memory maps, to be freed when an error needs them */
  _Atomic int reserve_used;

  /* seccomp.c */
  _Atomic int bounces;      /* system calls on regions are intercepted */
  _Atomic uint32_t filters; /* how many this process has installed */
  _Atomic int filter_error; /* the negative errno with which the kernel refused one; 0: none */

  /* registry.c */
  struct dsm_region *_Atomic recent_regions[DSM_RECENT_REGIONS]; /* the last one mapped, by number modulo the length */

  /* service.c */
  pthread_t service;
  bool service_runs;
  _Atomic int service_stops;
  _Atomic int service_realtime; /* it has real-time priority */
};
extern struct dsm_worker dsm_worker;

static inline bool dsm_worker_runs(void) {
  return load_ordered(&dsm_worker.started) && !load_ordered(&dsm_worker.ended);
}

/* A field of one of Python's or numpy's structs. */
SIGNAL_SAFE static inline void *word_at(const void *object, uint64_t offset) {
  return *(void *const *)((const char *)object + offset);
}

/* ---- globals.c ---- */

/* The lock for start, stop, map and close.  It also blocks every signal. */
void dsm_lock(sigset_t *old);
void dsm_unlock(const sigset_t *old);

/* ---- registry.c ---- */

SIGNAL_SAFE struct dsm_region *dsm_registry_find(uint64_t address);
SIGNAL_SAFE struct dsm_region *dsm_registry_next(uint64_t address); /* the first that ends after `address` */
/* Enter a region, which then stays in `state` and keeps its maps until dsm_region_leave.  False if it is in another
 * state. */
SIGNAL_SAFE bool dsm_region_enter(struct dsm_region *region, uint32_t state);
SIGNAL_SAFE void dsm_region_leave(struct dsm_region *region);
/* Block all signals and enter an open region.  If that fails, restore the signals and return false. */
SIGNAL_SAFE bool dsm_block_and_enter(struct dsm_region *region, sigset_t *mask);
SIGNAL_SAFE void dsm_leave_and_unblock(struct dsm_region *region, const sigset_t *mask);
struct dsm_region *dsm_enter_number(uint32_t number); /* with all signals blocked; NULL if no such region is open */

/* Under dsm_lock: */
struct dsm_region *dsm_registry_before(uint64_t address); /* the last that ends at or before `address` */
struct dsm_region *dsm_registry_number(uint32_t number);
struct dsm_region *dsm_region_record(uint32_t number, uint64_t address, uint64_t end, uint32_t page_shift);
void dsm_region_recycle(struct dsm_region *region);
int dsm_registry_reserve(uint32_t more); /* make room for this many additional records */
/* Replace records.  The first one in `added` is a new region; the others are what remains of those in `removed`. */
void dsm_registry_change(struct dsm_region *const *removed, uint32_t removed_count, struct dsm_region *const *added,
                         uint32_t added_count);

/* ---- expiry.c ---- */

#define DSM_NEVER UINT64_MAX
/* The time to compare expiries with; 0 in a region whose copies do not expire. */
SIGNAL_SAFE uint64_t dsm_expiry_now(const struct dsm_region *region);
/* Call this before mapping the pages [page, end): notes when the first of them expires. */
SIGNAL_SAFE void dsm_expiry_note(struct dsm_region *region, uint64_t page, uint64_t end);
/* Return whether one of the pages has expired. */
SIGNAL_SAFE bool dsm_expiry_passed(struct dsm_region *region, uint64_t page, uint64_t end);
void dsm_expiry_raise_priority(void); /* give the service thread real-time priority, if possible; under dsm_lock */
/* For the service thread.  If a page may have expired, call `expire` for each region whose copies expire.  It revokes
 * the pages that expire up to `time` and returns when the next one does.  Returns when to call this function again. */
uint64_t dsm_expiry_check(uint64_t (*expire)(struct dsm_region *region, uint64_t time));
/* The service thread calls these before and after it sleeps.  False: do not sleep, because a page expires before
 * `until`. */
bool dsm_expiry_may_sleep(uint64_t until);
void dsm_expiry_awake(void);

/* ---- guards.c: the pages [page, end) must be locked ---- */

#define DSM_GUARDED_RUN 16 /* pages; in longer runs, the kernel's faults after a guard cost more than an mprotect */

void dsm_guards_open(struct dsm_region *region); /* allow guards in a new region, if it and the kernel are suitable */
/* Guard pages whose map has `level` or is about to get it.  Either all of them have a guard already, or none. */
SIGNAL_SAFE int dsm_guards_install(struct dsm_region *region, uint64_t page, uint64_t end, uint8_t level);
SIGNAL_SAFE int dsm_guards_remove(struct dsm_region *region, uint64_t page, uint64_t end);
/* Record that the map below any guards may have changed. */
SIGNAL_SAFE void dsm_guards_distrust(struct dsm_region *region, uint64_t page, uint64_t end);

SIGNAL_SAFE static inline uint8_t dsm_guard_of(struct dsm_region *region, uint64_t page) {
  return load_relaxed(&region->has_guards) ? load_relaxed(&region->guards[page]) : 0;
}

/* The level of the memory map that contains a page. */
SIGNAL_SAFE static inline uint8_t dsm_map_level(struct dsm_region *region, uint64_t page) {
  return dsm_guard_of(region, page) | (load_relaxed(&region->applied[page]) & DSM_LEVEL);
}

/* ---- spill.c ---- */

int dsm_spill_open(struct dsm_region *region, int spill_fd);
void dsm_spill_close(struct dsm_region *region);
/* Valid for a page that is accessible, or that is locked and whose section was open since then. */
SIGNAL_SAFE bool dsm_is_on_disk(const struct dsm_region *region, uint64_t page);
/* False if all pages map the memory file. */
SIGNAL_SAFE bool dsm_may_map_disk(const struct dsm_region *region);
/* Before locked pages become accessible, let them map the file that has their frames.  False without memory maps. */
SIGNAL_SAFE bool dsm_spill_attach(struct dsm_region *region, uint64_t page, uint64_t end);
/* After they have become inaccessible, let them map the memory file. */
SIGNAL_SAFE void dsm_spill_detach(struct dsm_region *region, uint64_t page, uint64_t end);

/* ---- pages.c: call these only in a region that was entered ---- */

SIGNAL_SAFE static inline const _Atomic uint8_t *dsm_zones_of(const struct dsm_region *region) {
  return region->wanted + DSM_ZONES_AT(region->pages, region->expiries);
}

SIGNAL_SAFE static inline uint64_t dsm_skip_unused(struct dsm_region *region, uint64_t page, uint64_t end) {
  return page % DSM_ZONE_PAGES ? page : dsm_skip_zones(dsm_zones_of(region), page, end);
}

/* Return whether the node lacks this access to a page. */
static inline bool dsm_is_missing(struct dsm_region *region, uint64_t page, bool write) {
  return (load_relaxed(&region->wanted[page]) & DSM_LEVEL) < (write ? DSM_WRITE : DSM_READ);
}

SIGNAL_SAFE static inline bool dsm_is_retired(struct dsm_region *region, uint64_t page) {
  if (!load_ordered(&region->gate->has_retired)) return false;
  return load_ordered(&dsm_retired_flags(region->gate, region->pages)[page]);
}

SIGNAL_SAFE uint8_t dsm_page_lock(struct dsm_region *region, uint64_t page); /* returns its byte without DSM_LOCKED */
SIGNAL_SAFE void dsm_page_unlock(struct dsm_region *region, uint64_t page, uint8_t applied);
/* The wanted level of a page; DSM_NONE if it expired by `now`. */
SIGNAL_SAFE uint8_t dsm_wanted_level(struct dsm_region *region, uint64_t page, uint64_t now);
/* After locking `page`: lock the pages after it, up to `end`, whose wanted level is the same.  With `lower`, only those
 * that now have more access.  Returns the end of the locked run. */
SIGNAL_SAFE uint64_t dsm_lock_run(struct dsm_region *region, uint64_t page, uint64_t end, uint8_t level, bool lower,
                                  uint64_t now);
/* Give the locked pages [page, end) this level and unlock them.  `pin` as in dsm_region_apply.  -ENOMEM if there are no
 * memory maps left; some of the pages may have changed then. */
SIGNAL_SAFE int dsm_change_access(struct dsm_region *region, uint64_t page, uint64_t end, uint8_t level, int pin);
/* Lower this worker's access to pages to `level`, unless they are pinned or poisoned. */
SIGNAL_SAFE void dsm_close_pages(struct dsm_region *region, uint64_t page, uint64_t end, uint8_t level);
/* Change only the maps of locked pages, before their applied levels.  After -EAGAIN, no page has gained access. */
SIGNAL_SAFE int dsm_protect(struct dsm_region *region, uint64_t page, uint64_t count, uint32_t level);
SIGNAL_SAFE int dsm_unpoison(struct dsm_region *region, uint64_t page); /* map a locked page's frame, without access */
/* Find the next page that is mapped or locked. */
SIGNAL_SAFE uint64_t dsm_next_mapped(struct dsm_region *region, uint64_t page, uint64_t end);
SIGNAL_SAFE int64_t dsm_borders(struct dsm_region *region, uint64_t page, uint64_t end);

/* ---- self_invalidation.c ---- */

SIGNAL_SAFE void dsm_drop_later(struct dsm_region *region, uint64_t page, uint64_t end);
void dsm_self_invalidate(void); /* before a call that releases memory */
bool dsm_forget_drops(void);    /* empty the list, which may name closed regions; false if another thread is using it */

/* ---- neighbours.c ---- */

/* The locked pages [first, end) that a fault on `page` is about to map. */
struct dsm_mapping {
  uint64_t page, first, end;
  uint8_t level;
  enum dsm_scan { NO_SCAN, SCAN_OF_FRAMES, SCAN_OF_HOLES } scan; /* a hole has no frame yet */
  uint64_t allocating_since;                                     /* only while the wait log is on; otherwise 0 */
};

/* Lock further pages that have the mapping's level.  This may lower the level, but not below `need`. */
SIGNAL_SAFE void dsm_add_neighbours(struct dsm_region *region, struct dsm_mapping *mapping, uint32_t need,
                                    uint64_t now);
/* Call this once the pages are mapped and unlocked. */
SIGNAL_SAFE void dsm_prepare_neighbours(struct dsm_region *region, const struct dsm_mapping *mapping);
/* Tell the manager's predictor that this worker has needed these pages. */
SIGNAL_SAFE void dsm_report_use(const struct dsm_region *region, uint64_t page, uint64_t end, bool write);

/* ---- maps.c ---- */

#define DSM_MAP_ATTEMPTS 8
/* After -ENOMEM: free memory maps, more at each attempt. */
SIGNAL_SAFE void dsm_maps_free(uint32_t attempt);
SIGNAL_SAFE void dsm_maps_check(void);       /* free some if the limit is near */
int dsm_maps_reserve(void);                  /* set maps aside for errors, unless they still are */
SIGNAL_SAFE bool dsm_maps_use_reserve(void); /* free those that were set aside; false if that was done before */

/* ---- pending.c ---- */

/* If no other Python thread can run, make this thread's exception pending and return true. */
SIGNAL_SAFE bool dsm_make_pending_here(void);
/* Return whether this thread is unknown to Python, and may be working for a finalizer that would use its result. */
SIGNAL_SAFE bool dsm_has_no_receiver(void);
SIGNAL_SAFE void dsm_add_safe_points(bool on); /* the caller holds the interpreter's lock */
/* Return whether this thread may run Python code again. */
SIGNAL_SAFE bool dsm_returns_to_python(void);

/* ---- threads.c ---- */

/* After a success, each other thread enters the fault handler before it runs any more code of the program.  Only one
 * thread at a time may call this. */
SIGNAL_SAFE bool dsm_signal_other_threads(void);
SIGNAL_SAFE bool dsm_take_suspension(const siginfo_t *info); /* false for any other signal */
SIGNAL_SAFE uint32_t dsm_suspension_count(void);             /* how many this thread has taken */

/* ---- pkey.c ---- */

/* Let this thread access memory with the returned key once its handler returns.  0 if no key is available.  Only
 * one thread at a time may call this. */
SIGNAL_SAFE int dsm_pkey_grant(ucontext_t *context);
void dsm_pkey_revoke(void);

/* ---- poison.c ---- */

/* Return once no suspension is in progress, or immediately if this thread has an error. */
SIGNAL_SAFE void dsm_wait_while_poisoned(void);
/* Queue an error for Python, then poison the page of the failed access, so that the thread continues.  Does nothing if
 * the page by now has the access `need` (0: poison it in any case). */
SIGNAL_SAFE void dsm_poison(struct dsm_region *region, uint64_t address, uint32_t need, uint32_t status, uint32_t peer,
                            ucontext_t *context);
/* The status of this thread's error that Python has yet to raise; 0 if there is none. */
SIGNAL_SAFE uint32_t dsm_thread_error(uint32_t *peer);
bool dsm_has_errors(void);   /* true while any error may refer to a region */
void dsm_poison_retry(void); /* restore pages for which there were no memory maps before */
void dsm_poison_reset(void); /* in a forked child */

/* ---- samples.c ---- */

SIGNAL_SAFE void dsm_record_stack(struct dsm_sample *sample);          /* the Python frames of this thread */
SIGNAL_SAFE uint64_t dsm_hash_stack(void);                             /* much faster; 0 without frames */
SIGNAL_SAFE uint64_t dsm_hash_sample(const struct dsm_sample *sample); /* of its stack; never 0 */
SIGNAL_SAFE void dsm_sample_fault(uint32_t region, uint64_t page, bool is_write, uint64_t now);

/* ---- write_log.c and write_faults.c ---- */

SIGNAL_SAFE void dsm_log_write(struct dsm_region *region, uint64_t page, uint64_t end); /* with signals blocked */
void dsm_log_release(const struct dsm_region *region, bool is_protected);               /* likewise */
void dsm_protect_logged(void);                                                          /* before a releasing call */
SIGNAL_SAFE uint64_t dsm_logged_fault_bytes(struct dsm_region *region); /* how much the next write fault may map */

/* ---- signal_chain.c ---- */

void dsm_chain_install(int signal, const struct sigaction *ours); /* once for each of the two signals */
void dsm_chain_check(void);                                       /* install our handlers again if they were replaced */
void dsm_chain_reset(void);                                       /* in a forked child */
/* Like sigaction, but our handler stays installed. */
SIGNAL_SAFE int dsm_chain_sigaction(int signal, const struct sigaction *action, struct sigaction *previous);
/* Pass on a signal that is not ours. */
SIGNAL_SAFE void dsm_chain_call(int signal, siginfo_t *info, void *context);

/* ---- unblock.c ---- */

SIGNAL_SAFE void dsm_allow_our_signals(sigset_t *mask); /* remove SIGSEGV and SIGSYS from it */
void dsm_unblock_threads(void);

/* ---- interrupt.c ---- */

/* Keep waiting for the answer to a fault.  `mask` has the signals that the program had blocked; NULL: never cancel. */
SIGNAL_SAFE void dsm_wait_interruptibly(uint32_t slot, uint32_t generation, const sigset_t *mask, uint32_t *status,
                                        uint64_t *result);

/* ---- slots.c ---- */

/* Take a free slot, waiting for one if necessary.  -1 with a status if the worker or its manager ends meanwhile. */
SIGNAL_SAFE int dsm_slot_take(uint32_t *status);
SIGNAL_SAFE int dsm_slot_try_take(void); /* -EAGAIN if none is free */
/* Fill in a question.  The manager collects it after the next dsm_ring, which dsm_slot_post calls too. */
SIGNAL_SAFE void dsm_slot_submit(uint32_t slot, uint32_t op, uint32_t object, const uint64_t abc[3], uint64_t ip);
SIGNAL_SAFE void dsm_slot_post(uint32_t slot, uint32_t op, uint32_t object, const uint64_t abc[3], uint64_t ip);
/* Wait for the answer in a slot that was taken in this `generation` of the worker.  Returns 1 with the answer, or 0
 * after `timeout_ns` (-1: no timeout).  With `once`, also returns -EINTR after a signal, and at least every 100 ms, so
 * that the caller can handle signals. */
SIGNAL_SAFE int dsm_slot_wait(uint32_t slot, uint32_t generation, int64_t timeout_ns, bool once, uint32_t *status,
                              uint64_t *result);
/* Arrive at a local barrier with this slot, if the barrier is open. */
enum dsm_seating { NO_SEAT, SEATED, SEATED_AND_REPORTED };
enum dsm_seating dsm_slot_take_seat(uint32_t slot, uint32_t object, const uint64_t abc[3]);
/* The result, if this is a call whose local round is complete; otherwise negative. */
SIGNAL_SAFE int64_t dsm_slot_local_result(const struct dsm_slot *slot);
SIGNAL_SAFE void dsm_slot_free(uint32_t slot);
SIGNAL_SAFE void dsm_slots_wake(void);    /* wake every thread that waits */
SIGNAL_SAFE void dsm_ring(void);          /* make the manager look at the control block */
SIGNAL_SAFE void dsm_check_manager(void); /* sets `lost` if the manager has died */

/* ---- handler.c ---- */

SIGNAL_SAFE void dsm_handle_fault(int signal, siginfo_t *info, void *context);
/* Like memcpy, but returns false instead of poisoning a page or crashing.  The caller blocks all signals except ours
 * before the call, and restores its mask afterwards. */
SIGNAL_SAFE bool dsm_try_copy(void *to, const void *from, uint64_t bytes);

/* ---- bounce.c ---- */

SIGNAL_SAFE bool dsm_needs_bounce(const struct iovec *buffers, uint64_t count);
/* Make one of the system calls that bounce.c lists.  Returns its result or a negative errno. */
SIGNAL_SAFE int64_t dsm_bounce(long number, const uint64_t arguments[6]);

/* ---- seccomp.c ---- */

/* The filter lets a call pass if the high half of its descriptor argument has this value.  The kernel ignores that
 * half.  Unlike the address of an instruction, the value is also valid for filters inherited from other workers. */
#define DSM_FILTER_PASS 0x314d5344u /* "DSM1" */
SIGNAL_SAFE void dsm_handle_trap(int signal, siginfo_t *info, void *context);
void dsm_filter_cover(uint64_t address, uint64_t end); /* trap calls on these addresses; not under dsm_lock */

/* ---- libc.c and redirect.c ---- */

struct dsm_redirection {
  void *original, *replacement; /* NULL at the end of a table */
};
extern const struct dsm_redirection dsm_libc_replacements[];
void dsm_redirect(const struct dsm_redirection *table);

/* ---- region.c ---- */

void dsm_close_all(uint32_t status); /* under dsm_lock */
void dsm_recycle_forgotten(void);    /* for the service thread */
/* dsm_region_apply for a region that was entered. */
int dsm_apply_wanted(struct dsm_region *region, uint64_t page, uint64_t end, int pin);

/* ---- announce.c and subscripts.c ---- */

#define DSM_FEWEST_ANNOUNCED 8 /* fewer missing pages are left to faults */

/* ---- service.c ---- */

int dsm_service_start(void); /* under dsm_lock */
void dsm_service_stop(void);

#endif
