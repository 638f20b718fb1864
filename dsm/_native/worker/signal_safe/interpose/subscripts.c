/* Wraps ndarray's two subscript slots (docs/internals/announcements.md).  The wrappers run under the interpreter's
 * lock.
 *
 * If a shared array is indexed with an array or a list, they call dsm/worker/arrays/indices.py, which announces the
 * pages or accesses the rows remotely.
 *
 * Even a wrapper that only forwards adds 4 % to `a[i]`.  So after many other subscripts, the wrappers remove themselves
 * until the next fault.
 *
 * Python passes in the addresses of the interpreter's functions, so this file needs no headers of Python or numpy.
 */
#include "worker/worker.h"

/* So that other subscripts only compare some types and jump to numpy. */
#define OUT_OF_LINE __attribute__((noinline))

#define MIN_PERIOD 4096 /* subscripts; they cost less than a fault */
#define MAX_PERIOD (1 << 24)
#define MOST_CHECKED 32768 /* pages; checking a larger region would cost about as much as an announcement */

static struct dsm_subscript_abi abi;

/* The fault handler changes this without the interpreter's lock.  A race can only make a wrapper stay or leave early.
 */
static struct {
  void **load_slot, **store_slot;
  _Atomic bool is_removed;
  _Atomic int32_t countdown;    /* subscripts until the next review */
  _Atomic uint64_t first_fault; /* the number of the fault that restored the wrappers; 0 after the next review */
  int32_t period;               /* the countdown after a review or a fancy index */
} wrappers = {.countdown = MIN_PERIOD, .period = MIN_PERIOD};

static void *load_items(void *array, void *index);
static int store_items(void *array, void *index, void *values);

static void *word_at(const void *object, uint64_t offset) { return *(void *const *)((const char *)object + offset); }

static bool lists_indices(const void *index) {
  const void *type = word_at(index, abi.type_at);
  return type == abi.array_type || type == abi.list_type;
}

static inline bool is_fancy(const void *index) {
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

SIGNAL_SAFE static uint64_t count_faults(void) {
  return load_relaxed(&dsm_worker.control_block->faults_read) + load_relaxed(&dsm_worker.control_block->faults_write);
}

/* Leave the slots alone if another library has changed them. */
SIGNAL_SAFE static void replace_slots(void *old_load, void *old_store, void *load, void *store) {
  __atomic_compare_exchange_n(wrappers.load_slot, &old_load, load, false, __ATOMIC_RELEASE, __ATOMIC_RELAXED);
  __atomic_compare_exchange_n(wrappers.store_slot, &old_store, store, false, __ATOMIC_RELEASE, __ATOMIC_RELAXED);
}

SIGNAL_SAFE void dsm_subscripts_restore(void) {
  if (!load_relaxed(&wrappers.is_removed) || !atomic_exchange(&wrappers.is_removed, false)) return;
  store_relaxed(&wrappers.first_fault, count_faults());
  store_relaxed(&wrappers.countdown, 0);
  replace_slots(abi.load, abi.store, load_items, store_items);
}

/* Remove the wrappers, unless they were just restored.  If many faults came before the first subscript, a fancy index
 * has probably missed its announcement, so they stay for longer. */
static void review(void) {
  uint64_t first_fault = atomic_exchange(&wrappers.first_fault, 0);
  if (!first_fault) {
    replace_slots(load_items, store_items, abi.load, abi.store);
    store_ordered(&wrappers.is_removed, true);
  } else if (count_faults() - first_fault >= DSM_FEWEST_ANNOUNCED) {
    if (wrappers.period < MAX_PERIOD) wrappers.period *= 8;
  } else if (wrappers.period > MIN_PERIOD) {
    wrappers.period /= 8;
  }
  store_relaxed(&wrappers.countdown, wrappers.period);
}

static inline bool is_review_due(void) {
  int32_t countdown = load_relaxed(&wrappers.countdown);
  store_relaxed(&wrappers.countdown, countdown - (countdown > 0));
  return countdown <= 0;
}

/* The region for which to announce this subscript, or NULL. */
static struct dsm_region *examine(const void *array, const void *index) {
  struct dsm_region *region = is_fancy(index) ? region_of(array) : NULL;
  if (region && !load_relaxed(&wrappers.first_fault)) store_relaxed(&wrappers.countdown, wrappers.period);
  if (load_relaxed(&wrappers.countdown) <= 0) review();
  return region;
}

/* Always false for a region of more than MOST_CHECKED pages. */
static bool may_write_all_pages(struct dsm_region *region) {
  sigset_t mask;
  if (region->pages > MOST_CHECKED || !dsm_block_and_enter(region, &mask)) return false;
  uint64_t page = 0;
  while (page < region->pages && !dsm_is_missing(region, page, true)) page++;
  dsm_leave_and_unblock(region, &mask);
  return page == region->pages;
}

/* Returns `abi.none` without a reference if numpy must carry out the subscript.  Otherwise returns Python's result,
 * or NULL for an exception.  `values` is NULL for a load. */
static void *offer_to_python(struct dsm_region *region, void *array, void *index, void *values) {
  if (load_relaxed(&region->idle_subscripts) >= DSM_MOST_IDLE_SUBSCRIPTS) return abi.none;
  add_relaxed(&region->idle_subscripts, 1);
  bool is_store = values != NULL;
  /* Python must see the store after an announced load, to learn that the load begins an update. */
  if (!(is_store && region->has_announced_load) && may_write_all_pages(region)) return abi.none;
  region->has_announced_load = !is_store;
  void *result = abi.call(is_store ? abi.before_store : abi.before_load, array, index, values, NULL);
  if (result == abi.none) abi.release(result);
  return result;
}

static void watch_faults(struct dsm_region *region, uint64_t before) {
  if (count_faults() - before < DSM_FEWEST_ANNOUNCED) return;
  uint32_t idle = load_relaxed(&region->idle_subscripts);
  store_relaxed(&region->idle_subscripts, idle > DSM_MOST_IDLE_SUBSCRIPTS ? idle - 1 : 0);
}

OUT_OF_LINE static void *load_slowly(void *array, void *index) {
  struct dsm_region *region = examine(array, index);
  if (!region) return abi.load(array, index);
  void *items = offer_to_python(region, array, index, NULL);
  if (items != abi.none) return items;
  uint64_t faults = count_faults();
  items = abi.load(array, index);
  watch_faults(region, faults);
  return items;
}

OUT_OF_LINE static int store_slowly(void *array, void *index, void *values) {
  struct dsm_region *region = examine(array, index);
  if (!region || !values) return abi.store(array, index, values);
  void *done = offer_to_python(region, array, index, values);
  if (done != abi.none) {
    abi.release(done);
    return done ? 0 : -1;
  }
  uint64_t faults = count_faults();
  int result = abi.store(array, index, values);
  watch_faults(region, faults);
  return result;
}

static void *load_items(void *array, void *index) {
  return is_review_due() || is_fancy(index) ? load_slowly(array, index) : abi.load(array, index);
}

static int store_items(void *array, void *index, void *values) {
  return is_review_due() || is_fancy(index) ? store_slowly(array, index, values) : abi.store(array, index, values);
}

void dsm_subscripts_wrap(const struct dsm_subscript_abi *found, void **load_slot, void **store_slot) {
  if (abi.load) return;
  abi = *found;
  wrappers.load_slot = load_slot;
  wrappers.store_slot = store_slot;
  replace_slots(abi.load, abi.store, load_items, store_items);
}
