/* Wraps ndarray's two subscript slots (docs/internals/announcements.md).  The wrappers run under the interpreter's
 * lock.
 *
 * If a shared array is indexed with an array or a list, they call dsm/worker/arrays/indices.py, which announces the
 * pages or accesses the rows remotely.  If a plain array is indexed with an array of dsm.numpy, that package gets the
 * subscript, because numpy has no hook for an index.  Other subscripts return views, whose addresses guide read-ahead.
 */
#include "worker/signal_safe/profile/timer.h"
#include "worker/worker.h"

/* So that other subscripts only compare some types and jump to numpy. */
#define OUT_OF_LINE __attribute__((noinline))

#define MOST_IDLE_SUBSCRIPTS 8 /* after so many in a row that needed no pages, skip Python until one faults */

#define SMALLEST_PAGE 4096

static struct dsm_subscript_abi abi;

static void *divided_type, *load_divided;

enum index_kind { FANCY = 1, DIVIDED = 2, SLICE = 4 };

static unsigned kind_of_entry(const void *index) {
  const void *type = word_at(index, abi.type_at);
  if (type == abi.slice_type) return SLICE;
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

/* The public fields of an array, from its data pointer on. */
struct layout {
  uint64_t address;
  int axes;
  const int64_t *lengths, *strides;
};

/* Add a view to the control block's ring, unless it is private. */
static void note_view(const void *view) {
  if (!region_of(view)) return;
  const struct layout *layout = (const void *)((const char *)view + abi.data_at);
  uint64_t start = layout->address, bytes = 1, rows = 1, row_stride = UINT64_MAX, width = 1;
  for (int axis = 0; axis < layout->axes; axis++) {
    int64_t length = layout->lengths[axis], stride = layout->strides[axis];
    if (!length) return;
    uint64_t step = (uint64_t)(stride < 0 ? -stride : stride), span = step * (uint64_t)(length - 1);
    bytes += span;
    if (stride < 0) start -= span;
    if (step <= SMALLEST_PAGE || !span) {
      width += span;
    } else {
      rows *= (uint64_t)length;
      row_stride = dsm_min(row_stride, step);
    }
  }
  bool has_gaps = rows * (width + SMALLEST_PAGE) < bytes, is_even = (rows - 1) * row_stride + width == bytes;
  /* A profile finds the divided axes from faults, so it needs one in most rows. */
  bool guides = !has_gaps || (is_even && !dsm_is_timing());
  struct dsm_worker_control_block *control_block = dsm_worker.control_block;
  uint32_t number = load_relaxed(&control_block->views_made);
  struct dsm_view *noted = &control_block->views[number % DSM_VIEWS];
  store_relaxed(&noted->start, start);
  store_relaxed(&noted->end, start + bytes);
  store_relaxed(&noted->stride, has_gaps ? row_stride : 0);
  store_relaxed(&noted->width, guides ? width : 0);
  store_relaxed(&control_block->views_made, number + 1);
}

static void *load_view(void *array, void *index) {
  void *items = abi.load(array, index);
  if (items && word_at(items, abi.type_at) == word_at(array, abi.type_at)) note_view(items);
  return items;
}

/* In `a[i][j]`, the view `a[i]` says nothing about the pages that are needed. */
static void set_selecting(bool selects_elements) {
  if (dsm_worker.control_block) store_relaxed(&dsm_worker.control_block->selects_elements, selects_elements);
}

/* A load that returns a view accesses no element. */
static void *load_items(void *array, void *index) {
  unsigned kinds = kinds_of(index);
  if (kinds & DIVIDED && word_at(array, abi.type_at) == abi.array_type)
    return dsm_python.PyObject_CallFunctionObjArgs(load_divided, array, index, NULL);
  set_selecting(true);
  void *items = kinds & ~SLICE ? load_fancy(array, index) : load_view(array, index);
  set_selecting(false);
  return items;
}

static int store_items(void *array, void *index, void *values) {
  unsigned kinds = kinds_of(index);
  set_selecting(kinds != SLICE);
  int result = kinds & ~SLICE ? store_fancy(array, index, values) : abi.store(array, index, values);
  set_selecting(false);
  return result;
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
