/* Wraps ndarray's two subscript slots (docs/internals/announcements.md).  The wrappers run under the interpreter's
 * lock.
 *
 * If a shared array is indexed with an array or a list, they call dsm/worker/indices.py, which announces the pages.
 * Python passes in the addresses of the interpreter's functions, so this file needs no headers of Python or numpy.
 */
#include "worker.h"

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
  if (load_relaxed(&region->idle_subscripts) >= DSM_MOST_IDLE_SUBSCRIPTS) return true;
  add_relaxed(&region->idle_subscripts, 1);
  void *result = abi.call(function, array, index, NULL);
  abi.release(result);
  return result != NULL;
}

static void watch_faults(struct dsm_region *region, uint64_t before) {
  if (count_faults() - before < DSM_FEWEST_ANNOUNCED) return;
  uint32_t idle = load_relaxed(&region->idle_subscripts);
  store_relaxed(&region->idle_subscripts, idle > DSM_MOST_IDLE_SUBSCRIPTS ? idle - 1 : 0);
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
