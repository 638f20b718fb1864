/* Tells the manager how wide the elements on each page of a `release` region are (docs/internals/updates.md).
 *
 * A diff has whole elements, so it must learn of a narrower view before a worker stores through it.  numpy has no hook
 * for new views.  So this file wraps the functions that give memory another type, and passes each result in such a
 * region to dsm/worker/arrays/elements.py.  The wrappers run under the interpreter's lock.
 */
#include "worker/elements.h"
#include "worker/worker.h"

/* Enter the region at an address if its manager needs widths; otherwise NULL. */
static struct dsm_region *enter_region(uint64_t address, sigset_t *mask) {
  struct dsm_region *region = dsm_registry_find(address);
  return region && region->has_widths && dsm_block_and_enter(region, mask) ? region : NULL;
}

void dsm_note_width(uint64_t start, uint64_t end, uint8_t width) {
  sigset_t mask;
  struct dsm_region *region = start < end ? enter_region(start, &mask) : NULL;
  if (!region) return;
  uint64_t page = (start - region->address) >> region->page_shift;
  uint64_t last = ((end < region->end ? end : region->end) - 1 - region->address) >> region->page_shift;
  while (page <= last) {
    bool is_zone = page % DSM_ZONE_PAGES == 0 && last - page >= DSM_ZONE_PAGES - 1;
    _Atomic uint8_t *widths = is_zone ? &dsm_zone_widths(region->gate, region->pages)[page / DSM_ZONE_PAGES]
                                      : &dsm_page_widths(region->gate, region->pages)[page];
    if (!(load_ordered(widths) & width)) atomic_fetch_or(widths, width);
    page += is_zone ? DSM_ZONE_PAGES : 1;
  }
  dsm_leave_and_unblock(region, &mask);
}

/* ---- new views ---- */

/* CPython's calling conventions pass up to four words, all in registers.  So one signature can forward each of them. */
typedef void *function_t(void *, void *, void *, void *);
typedef int setter_t(void *, void *, void *);

static struct dsm_view_abi abi;
static function_t *originals[DSM_VIEW_FUNCTIONS];
static setter_t *set_original_dtype;

/* False after an exception. */
static bool report(void *view) {
  bool is_memoryview = word_at(view, abi.type_at) == abi.memoryview_type;
  const struct dsm_region *region =
      dsm_registry_find((uint64_t)word_at(view, is_memoryview ? abi.buffer_at : abi.data_at));
  if (!region || !region->has_widths) return true;
  void *result = dsm_python.PyObject_CallFunctionObjArgs(abi.after_view, view, NULL);
  if (result) dsm_python.Py_DecRef(result);
  return result;
}

static void *reported(void *view) {
  if (!view || report(view)) return view;
  dsm_python.Py_DecRef(view);
  return NULL;
}

/* Subclasses such as masked arrays make many views that keep the dtype. */
static void *view_array(void *array, void *b, void *c, void *d) {
  void *view = originals[0](array, b, c, d);
  return view && word_at(view, abi.dtype_at) == word_at(array, abi.dtype_at) ? view : reported(view);
}

#define WRAPPER(index) \
  static void *wrapper_##index(void *a, void *b, void *c, void *d) { return reported(originals[index](a, b, c, d)); }
WRAPPER(1)
WRAPPER(2)
WRAPPER(3)
WRAPPER(4)

static int set_dtype(void *array, void *dtype, void *closure) {
  return set_original_dtype(array, dtype, closure) == 0 && report(array) ? 0 : -1;
}

void dsm_views_wrap(const struct dsm_view_abi *found) {
  static function_t *const wrappers[DSM_VIEW_FUNCTIONS] = {view_array, wrapper_1, wrapper_2, wrapper_3, wrapper_4};
  if (set_original_dtype) return;
  abi = *found;
  for (int i = 0; i < DSM_VIEW_FUNCTIONS; i++) {
    originals[i] = *abi.functions[i];
    *abi.functions[i] = wrappers[i];
  }
  set_original_dtype = *abi.dtype_setter;
  *abi.dtype_setter = set_dtype;
}
