/* Lists that grow as needed.  A list is any struct with the fields `at`, `count` and `room`, and starts as zeros. */
#ifndef DSM_LISTS_H
#define DSM_LISTS_H

#include "common/signal_safe/os.h"

#include <stdlib.h>

#define LIST(type)        \
  struct {                \
    type *at;             \
    uint32_t count, room; \
  }

#define EACH(it, list) for (__typeof__(*(list).at) *it = (list).at; it != (list).at + (list).count; it++)
/* Make room for one more element, and return it.  Pointers to the others become invalid. */
#define APPEND(list) \
  ((list).at = grown((list).at, (list).count, &(list).room, sizeof *(list).at), &(list).at[(list).count++])
/* Remove an element of an array, and keep the order of the others. */
#define REMOVE(array, count, element) \
  memmove((element), (element) + 1, (size_t)((array) + --(count) - (element)) * sizeof *(array))
#define REMOVE_IF(it, list, condition)             \
  do {                                             \
    uint32_t kept = 0;                             \
    EACH(it, list) {                               \
      if (!(condition)) (list).at[kept++] = *(it); \
    }                                              \
    (list).count = kept;                           \
  } while (0)

static inline void *grown(void *elements, uint32_t count, uint32_t *room, size_t size) {
  if (count < *room) return elements;
  *room = 2 * count + 16;
  elements = realloc(elements, *room * size);
  if (!elements) dsm_die("dsm: cannot record a transfer or a call: the manager is out of memory\n");
  return elements;
}

#endif
