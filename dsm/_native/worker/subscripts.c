/* Wraps ndarray's two subscript slots (docs/internals/announcements.md).  The wrappers run under the interpreter's
 * lock.
 *
 * If a shared array is indexed with an array or a list, they call dsm/worker/arrays/indices.py, which announces the
 * pages or accesses the rows remotely.  If a plain array is indexed with an array of dsm.numpy, that package gets the
 * subscript, because numpy has no hook for an index.
 */
#include "worker/worker.h"

/* So that other subscripts only compare some types and jump to numpy. */
#define OUT_OF_LINE __attribute__((noinline))

#define MOST_IDLE_SUBSCRIPTS 8 /* after so many in a row that needed no pages, skip Python until one faults */

static struct dsm_subscript_abi abi;

static void *word_at(const void *object, uint64_t offset) { return *(void *const *)((const char *)object + offset); }

static void *divided_type, *load_divided;

enum index_kind { FANCY = 1, DIVIDED = 2 };

static unsigned kind_of_entry(const void *index) {
  const void *type = word_at(index, abi.type_at);
  return type == abi.array_type || type == abi.list_type ? FANCY : type == divided_type ? DIVIDED : 0;
}

static inline unsigned kinds_of(const void *index) {
  if (word_at(index, abi.type_at) != abi.tuple_type) return kind_of_entry(index);
  unsigned kinds = 0;
  for (uintptr_t i = 0; i < (uintptr_t)word_at(index, abi.length_at); i++)
    kinds |= kind_of_entry(word_at(index, abi.items_at + i * sizeof index));
  return kinds;
}

/* The array's region, if pages of it could be missing. */
static struct dsm_region *region_of(const void *array) {
  struct dsm_region *region = dsm_registry_find((uint64_t)word_at(array, abi.data_at));
  bool is_open = region && load_relaxed(&region->state) == DSM_OPEN;
  return is_open && load_relaxed(&dsm_worker.node->has_peers) ? region : NULL;
}

static uint64_t count_faults(void) {
  return load_relaxed(&dsm_worker.control_block->faults_read) + load_relaxed(&dsm_worker.control_block->faults_write);
}

/* Returns None without a reference if numpy must carry out the subscript.  Otherwise returns Python's result,
 * or NULL for an exception.  `values` is NULL for a load. */
static void *offer_to_python(struct dsm_region *region, void *array, void *index, void *values) {
  if (load_relaxed(&region->idle_subscripts) >= MOST_IDLE_SUBSCRIPTS) return dsm_python.none;
  add_relaxed(&region->idle_subscripts, 1);
  void *function = values ? abi.before_store : abi.before_load;
  void *result = dsm_python.PyObject_CallFunctionObjArgs(function, array, index, values, NULL);
  if (result == dsm_python.none) dsm_python.Py_DecRef(result);
  return result;
}

static void watch_faults(struct dsm_region *region, uint64_t before) {
  if (count_faults() - before >= DSM_FEWEST_ANNOUNCED) store_relaxed(&region->idle_subscripts, 0);
}

OUT_OF_LINE static void *load_fancy(void *array, void *index) {
  struct dsm_region *region = region_of(array);
  if (!region) return abi.load(array, index);
  void *items = offer_to_python(region, array, index, NULL);
  if (items != dsm_python.none) return items;
  uint64_t faults = count_faults();
  items = abi.load(array, index);
  watch_faults(region, faults);
  return items;
}

OUT_OF_LINE static int store_fancy(void *array, void *index, void *values) {
  struct dsm_region *region = region_of(array);
  if (!region || !values) return abi.store(array, index, values);
  void *done = offer_to_python(region, array, index, values);
  if (done != dsm_python.none) {
    dsm_python.Py_DecRef(done);
    return done ? 0 : -1;
  }
  uint64_t faults = count_faults();
  int result = abi.store(array, index, values);
  watch_faults(region, faults);
  return result;
}

static void *load_items(void *array, void *index) {
  unsigned kinds = kinds_of(index);
  if (kinds & DIVIDED && word_at(array, abi.type_at) == abi.array_type)
    return dsm_python.PyObject_CallFunctionObjArgs(load_divided, array, index, NULL);
  return kinds ? load_fancy(array, index) : abi.load(array, index);
}

static int store_items(void *array, void *index, void *values) {
  return kinds_of(index) ? store_fancy(array, index, values) : abi.store(array, index, values);
}

void dsm_subscripts_delegate(void *index_type, void *load) {
  load_divided = load;
  divided_type = index_type;
}

void dsm_subscripts_wrap(const struct dsm_subscript_abi *found, void **load_slot, void **store_slot) {
  if (abi.load) return;
  abi = *found;
  *load_slot = load_items;
  *store_slot = store_items;
}
