/* Requests the page of a new fault, together with those that read-ahead guesses. */
#include "manager/predictor/read_ahead.h"
#include "manager/updates/state.h"

#define MOVED_BYTES 131072 /* a shorter window may be reading only the border of another node's part */

static bool is_claimed(const region_t *region, uint64_t page) {
  return page < region->pages && region->copies[page].flags & DSM_IS_CLAIMED;
}

/* Cut a window off before the first chunk for which the node has no memory. */
static struct run admitted(updates_t *updates, struct run window) {
  uint64_t end = window.page;
  while (end < window.end && dsm_has_memory(updates, (struct run){window.region, end, end + 1}, false))
    end = chunk_end(window.region, end, window.end);
  return (struct run){window.region, window.page, end};
}

static void request_window(updates_t *updates, struct run window, enum dsm_guess_kind kind, uint64_t page,
                           uint8_t flags) {
  const region_t *region = window.region;
  window = admitted(updates, window);
  if (kind == DSM_GUESS_UNTOUCHED) flags |= IF_UNTOUCHED;
  if (window.page == page) {
    bool may_move = (window.end - page) << region->page_shift >= MOVED_BYTES;
    /* A node that must evict pages could not drop the only copy. */
    if (may_move && kind != DSM_GUESS_MIXED && !(flags & FOR_WRITING) && !(region->paths_off & DSM_PATH_READ_AHEAD))
      flags |= MOVES;
    flags |= NEEDS_FIRST | (kind == DSM_GUESS_MIXED || kind == DSM_GUESS_VIEW ? 0 : WHILE_ALIKE);
  }
  dsm_request(updates, window, flags,
              kind == DSM_GUESS_SHARED ? NEEDED_AGAIN
              : kind == DSM_GUESS_VIEW ? NEEDED
                                       : GUESSED);
}

/* Faults on dormant pages show only that the chunk's other dormant pages are needed. */
static void wake_dormant(updates_t *updates, struct run chunk) {
  for (uint64_t end; chunk.page < chunk.end; chunk.page = end + 1) {
    for (end = chunk.page; end < chunk.end && chunk.region->states[end] == DORMANT;) end++;
    dsm_request(updates, (struct run){chunk.region, chunk.page, end}, 0, GUESSED);
  }
}

void dsm_obtain_around(updates_t *updates, region_t *region, uint64_t offset, bool write,
                       const struct dsm_view_bytes *view) {
  uint64_t page = offset >> region->page_shift;
  copy_t *copy = &region->copies[page];
  enum state state = region->states[page];
  bool is_in_flight = state == READING || state == LEAVING || copy->flags & DSM_AWAITS_DIRECTORY;
  if (is_in_flight || has_access(region, page, write)) return;
  copy->faults[write]++;
  struct dsm_miss miss = {.offset = offset,
                          .write = write,
                          .was_here = copy->version,
                          .may_be_untouched = is_claimed(region, page - 1) || is_claimed(region, page + 1),
                          .step = updates->status.acquires};
  if (view) miss.view = *view;
  struct dsm_guess guesses[DSM_MOST_GUESSES];
  uint32_t count = dsm_read_ahead(region->read_ahead, &miss, guesses);
  uint8_t flags = write ? FOR_WRITING : 0;
  bool is_included = count && guesses->kind != DSM_GUESS_CHUNK && guesses->page <= page && page < guesses->end;
  if (!is_included) dsm_request(updates, (struct run){region, page, page + 1}, flags, NEEDED);
  for (const struct dsm_guess *guess = guesses; guess < guesses + count; guess++) {
    struct run run = {region, guess->page, guess->end};
    if (guess->kind == DSM_GUESS_ROW) { /* testing whether they are in use costs a fault for each, so it can wait */
      if (dsm_has_memory(updates, run, write)) dsm_request(updates, run, flags, NEEDED_AGAIN);
    } else if (guess->kind != DSM_GUESS_CHUNK) {
      request_window(updates, run, guess->kind, page, flags);
    } else if (state == DORMANT) {
      wake_dormant(updates, run);
    } else {
      dsm_request(updates, run, flags, GUESSED);
    }
  }
}
