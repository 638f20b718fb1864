/* The widths of elements (elements.c).  build_shim.py passes these declarations to cffi. */
#ifndef DSM_ELEMENTS_H
#define DSM_ELEMENTS_H

#include <stdint.h>

enum { DSM_VIEW_FUNCTIONS = 5 };

struct dsm_view_abi {
  void **functions[DSM_VIEW_FUNCTIONS]; /* of C functions that return an array or a memoryview; first ndarray.view */
  void **dtype_setter;
  void *after_view; /* a Python function that takes the view, and returns None */
  void *memoryview_type;
  uint64_t type_at, data_at, dtype_at, buffer_at; /* offsets in any object, an array, an array and a memoryview */
};

/* Note that this process may store elements of `width` bytes (1, 2, 4 or 8) to the addresses [start, end). */
void dsm_note_width(uint64_t start, uint64_t end, uint8_t width);
/* Wrap these functions, once. */
void dsm_views_wrap(const struct dsm_view_abi *abi);

#endif
