/* Builds and walks runs of pages: ascending rows (page, count). */
#ifndef DSM_RUNS_H
#define DSM_RUNS_H

#include <stdbool.h>
#include <stdint.h>

/* Add a page to ascending rows (page, count), unless the last row contains it. */
static inline void dsm_note_page(uint64_t page, uint64_t *rows, uint64_t *count) {
  if (*count) {
    uint64_t *last = rows + 2 * (*count - 1);
    if (last[0] + last[1] == page) last[1]++;
    if (last[0] + last[1] > page) return;
  }
  rows[2 * *count] = page;
  rows[2 * *count + 1] = 1;
  ++*count;
}

/* Some pages.  Queries must ascend, because `rows` moves along with them. */
struct dsm_selection {
  const uint64_t *rows; /* NULL: all pages */
  const uint64_t *end;
};

static inline bool dsm_is_selected(struct dsm_selection *selection, uint64_t page) {
  if (!selection->rows) return true;
  while (selection->rows < selection->end && selection->rows[0] + selection->rows[1] <= page) selection->rows += 2;
  return selection->rows < selection->end && selection->rows[0] <= page;
}

#endif
