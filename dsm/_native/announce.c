/* Announcements: a thread asks for many scattered pages at once, before numpy touches them one by one
 * (docs/internals/announcements.md).
 *
 * This file wraps ndarray's two subscript slots.  If a shared array is indexed with an array or a list, Python works
 * out the addresses (dsm/worker/indices.py) and passes them to dsm_announce.  The manager's side is announced.c.
 *
 * Python passes in the addresses of the interpreter's functions, so this file needs no headers of Python or numpy.
 */
#include "worker.h"

#define FEWEST_PAGES 8    /* fewer are left to faults */
#define MOST_IDLE 8       /* after so many subscripts in a row that fetched nothing, wait for one that faults */
#define MOST_STALLS 4     /* answers in a row without progress */
#define PLANNABLE_RUNS 64 /* a plan could learn more, but would cost more than it saves */

/* ---- fetching the pages ---- */

static bool is_missing(struct dsm_region *region, uint64_t page, bool write) {
  return (load_relaxed(&region->wanted[page]) & DSM_LEVEL) < (write ? DSM_WRITE : DSM_READ);
}

/* A position in ranges of addresses. */
struct cursor {
  const uint64_t *starts, *last_start;
  uint64_t bytes; /* of each range */
  uint64_t page;  /* all pages before it have been examined */
};

/* Fill the board with the next runs of missing pages.  Returns their number, and adds their pages to `pages`. */
static uint32_t list_missing(struct dsm_region *region, struct cursor *at, bool write, uint64_t *pages) {
  struct dsm_page_run *runs = dsm_worker.board->announced;
  uint32_t count = 0;
  for (; at->starts < at->last_start; at->starts++) {
    uint64_t offset = *at->starts - region->address, size = region->end - region->address;
    if (offset >= size || at->bytes > size - offset) continue;
    if (at->page < offset >> region->page_shift) at->page = offset >> region->page_shift;
    for (; at->page <= (offset + at->bytes - 1) >> region->page_shift; at->page++) {
      if (!is_missing(region, at->page, write)) continue;
      if (!count || runs[count - 1].end != at->page) {
        if (count == DSM_ANNOUNCED_RUNS) return count;
        runs[count++].page = at->page;
      }
      runs[count - 1].end = at->page + 1;
      ++*pages;
    }
  }
  return count;
}

/* Returns how many of the board's runs the manager has requested. */
static uint32_t await_runs(const struct dsm_region *region, uint32_t count, bool write) {
  uint32_t generation = load_ordered(&dsm_worker.generation), done = 0, status = 0;
  uint64_t start = dsm_now(), requested;
  for (uint32_t stalls = 0; done < count && stalls < MOST_STALLS;) {
    int slot = dsm_slot_take(&status);
    if (slot < 0) break;
    const uint64_t abc[3] = {done, count, write};
    dsm_slot_post((uint32_t)slot, DSM_OP_ANNOUNCE, region->number, abc, 0);
    dsm_slot_wait((uint32_t)slot, generation, -1, false, &status, &requested);
    if (load_ordered(&dsm_worker.generation) != generation) return 0;
    dsm_slot_free((uint32_t)slot);
    if (status) break;
    done += (uint32_t)requested;
    stalls = requested ? 0 : stalls + 1;
  }
  add_relaxed(&dsm_worker.board->fault_ns, dsm_now() - start);
  return done;
}

/* Spare the pages a fault each.  If this fails, the faults map them. */
static void map_runs(struct dsm_region *region, uint32_t count, bool write) {
  const struct dsm_page_run *runs = dsm_worker.board->announced;
  for (const struct dsm_page_run *run = runs; run < runs + count && run->end <= region->pages; run++) {
    if (dsm_apply_wanted(region, run->page, run->end, -1) < 0) return;
    if (count <= PLANNABLE_RUNS) dsm_report_use(region, run->page, run->end, write);
  }
}

static bool enter(struct dsm_region *region, sigset_t *mask) {
  dsm_block_signals(mask);
  if (dsm_region_enter(region, DSM_OPEN)) return true;
  dsm_restore_signals(mask);
  return false;
}

static void leave(struct dsm_region *region, const sigset_t *mask) {
  dsm_region_leave(region);
  dsm_restore_signals(mask);
}

void dsm_announce(const uint64_t *starts, uint64_t count, uint64_t bytes, int write) {
  struct dsm_region *region = count && bytes ? dsm_registry_find(starts[0]) : NULL;
  if (!region || !dsm_worker_runs() || atomic_exchange(&dsm_worker.board->announced_locked, 1)) return;
  write = write && !load_relaxed(&region->refusal);
  uint32_t generation = load_ordered(&dsm_worker.generation);
  struct cursor at = {starts, starts + count, bytes, 0};
  uint64_t pages = 0;
  sigset_t mask;
  for (uint32_t runs = 0; enter(region, &mask);) {
    map_runs(region, runs, write);
    runs = list_missing(region, &at, write, &pages);
    leave(region, &mask);
    if (pages < FEWEST_PAGES || !(runs = await_runs(region, runs, write))) break;
    store_relaxed(&region->idle_subscripts, 0);
  }
  if (load_ordered(&dsm_worker.generation) == generation) store_release(&dsm_worker.board->announced_locked, 0);
}

/* ---- the slots, which run under the interpreter's lock ---- */

static struct dsm_subscript_abi abi;

static void *word_at(const void *object, uint64_t offset) { return *(void *const *)((const char *)object + offset); }

static bool lists_indices(const void *index) {
  const void *type = word_at(index, abi.type_at);
  return type == abi.array_type || type == abi.list_type;
}

static bool is_fancy(const void *index) {
  if (word_at(index, abi.type_at) != abi.tuple_type) return lists_indices(index);
  for (uintptr_t i = 0; i < (uintptr_t)word_at(index, abi.length_at); i++) {
    if (lists_indices(word_at(index, abi.items_at + i * sizeof index))) return true;
  }
  return false;
}

/* The array's region, if pages of it could be missing. */
static struct dsm_region *region_of(const void *array) {
  struct dsm_region *region = dsm_registry_find((uint64_t)word_at(array, abi.data_at));
  bool is_open = region && load_relaxed(&region->state) == DSM_OPEN;
  return is_open && load_relaxed(&dsm_worker.node->has_peers) ? region : NULL;
}

static uint64_t count_faults(void) {
  return load_relaxed(&dsm_worker.board->faults_read) + load_relaxed(&dsm_worker.board->faults_write);
}

/* Returns false if Python has raised an exception, such as KeyboardInterrupt. */
static bool announce_index(struct dsm_region *region, void *function, void *array, void *index) {
  if (load_relaxed(&region->idle_subscripts) >= MOST_IDLE) return true;
  add_relaxed(&region->idle_subscripts, 1);
  void *result = abi.call(function, array, index, NULL);
  abi.release(result);
  return result != NULL;
}

static void watch_faults(struct dsm_region *region, uint64_t before) {
  if (count_faults() - before >= FEWEST_PAGES) store_relaxed(&region->idle_subscripts, 0);
}

static void *load_items(void *array, void *index) {
  struct dsm_region *region = is_fancy(index) ? region_of(array) : NULL;
  if (!region) return abi.load(array, index);
  if (!announce_index(region, abi.before_load, array, index)) return NULL;
  uint64_t faults = count_faults();
  void *items = abi.load(array, index);
  watch_faults(region, faults);
  return items;
}

static int store_items(void *array, void *index, void *values) {
  struct dsm_region *region = values && is_fancy(index) ? region_of(array) : NULL;
  if (!region) return abi.store(array, index, values);
  if (!announce_index(region, abi.before_store, array, index)) return -1;
  uint64_t faults = count_faults();
  int result = abi.store(array, index, values);
  watch_faults(region, faults);
  return result;
}

void dsm_subscripts_wrap(const struct dsm_subscript_abi *found, void **load_slot, void **store_slot) {
  if (abi.load) return;
  abi = *found;
  __atomic_store_n(load_slot, load_items, __ATOMIC_RELEASE);
  __atomic_store_n(store_slot, store_items, __ATOMIC_RELEASE);
}
