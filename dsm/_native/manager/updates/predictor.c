/* Guesses which pages a fault's thread needs next.  A wrong guess costs only time.
 *
 * A *stream* is a range of bytes that have faulted.  It grows if the next page faults, and moves if the same bytes
 * of a later row do:
 *
 *     row n      . . . [low  high]---- . . . .      a scan: each window is twice as long as the last progress
 *     row n + 1  . . . [         ] . . . . . .      rows: only the bytes that have faulted, in more and more rows
 *     row n + 2  . . . [         ] . . . . . .
 *
 * The array's shape gives the exact distance of its rows.  Faults that continue no stream count as random, and enough
 * of them fetch their whole chunk.
 */
#include "manager/updates/state.h"

#define WINDOW_BYTES (UINT64_C(4) << 20)
#define TAKEN_BYTES (UINT64_C(1) << 20) /* a window for writing, unless it is untouched: it may take others' pages */
#define SHARED_BYTES 131072             /* a window that other nodes also write to: each release compares all of it */
#define MOVED_BYTES 131072              /* a shorter window may be reading only the border of another node's part */
#define MOST_ROWS 64
#define STRIDE_PAGES 3   /* at least; a shorter stride is a scan */
#define SKIPPED_PAGES 16 /* that a scan may pass over without a fault */
#define DENSE_FAULTS 16  /* in a chunk; its other pages then cost less together than the next few faults */

typedef struct dsm_stream stream_t;

#define EACH_STREAM(it, region, for_writing)                                                                  \
  for (stream_t *it = (region)->streams; it < (region)->streams + sizeof(region)->streams / sizeof *it; it++) \
    if (it->end && it->write == (for_writing))

static uint8_t flags_of(const stream_t *stream) { return stream->write ? FOR_WRITING : 0; }

/* True if a wrong guess could cost memory that the node needs. */
static bool is_frugal(const region_t *region) { return region->paths_off & DSM_PATH_READ_AHEAD; }

/* ---- scans ---- */

static uint64_t window_of(const region_t *region, const stream_t *stream, uint64_t page, uint64_t last) {
  uint64_t progress = page > last ? page - last : last - page, behind = page > last ? page - 1 : page + 1;
  uint64_t window = 2 * progress, most = stream->write ? TAKEN_BYTES : WINDOW_BYTES;
  if (region->states[page] == DORMANT) {
    window = ((stream->high - stream->low) >> region->page_shift) / 4; /* waking a page counts as using it */
  } else if (stream->is_shared) {
    most = SHARED_BYTES;
  } else if (region->copies[behind].flags & DSM_IS_CLAIMED) {
    most = WINDOW_BYTES;
  }
  window = least(window, most >> region->page_shift);
  return window ? window : 1;
}

/* True if a window around `page` may grow to `other`. */
static bool is_alike(updates_t *updates, region_t *region, uint64_t page, uint64_t other) {
  if (other >= region->pages || region->states[other] != region->states[page]) return false;
  bool enters_chunk = (other + (other < page)) % region->chunk_pages == 0;
  if (!enters_chunk) return true;
  if (region->paths_off & DSM_PATH_LONG_WINDOWS) return false;
  return dsm_has_memory(updates, (struct run){region, other, other + 1}, false);
}

/* A scan passes over the pages that the node has.  One that writes can lose its latest page to another writer. */
static bool is_next(const region_t *region, const stream_t *stream, uint64_t page) {
  uint64_t first = stream->low >> region->page_shift, last = stream->high >> region->page_shift;
  if (page <= first || page < last + !stream->write || page > stream->end + SKIPPED_PAGES) return false;
  uint64_t next = stream->end;
  while (next < page && has_access(region, next, stream->write)) next++;
  return next >= page;
}

/* The end of the pages from `page` on that have the same state, but at most `limit`. */
static uint64_t alike_end(updates_t *updates, region_t *region, uint64_t page, uint64_t limit) {
  uint64_t end = page + 1;
  while (end < limit && is_alike(updates, region, page, end)) end++;
  return end;
}

static void scan_up(updates_t *updates, region_t *region, stream_t *stream, uint64_t offset) {
  uint64_t page = offset >> region->page_shift, last = stream->high >> region->page_shift;
  if (stream->write && page < stream->end && region->copies[page].version) {
    stream->is_shared = true;
  } else {
    stream->high = offset;
    stream->end = alike_end(updates, region, page, page + window_of(region, stream, page, last));
  }
  struct run window = {region, page, alike_end(updates, region, page, stream->end)};
  uint8_t flags = flags_of(stream) | WHILE_ALIKE | NEEDS_FIRST;
  /* A worker that fills its part of a new array must not run on into its neighbour's. */
  if (region->copies[page - 1].flags & DSM_IS_CLAIMED) flags |= IF_UNTOUCHED;
  /* A node that must evict pages could not drop the only copy. */
  if (!stream->write && !is_frugal(region) && (window.end - page) << region->page_shift >= MOVED_BYTES) flags |= MOVES;
  dsm_request(updates, window, flags, stream->is_shared ? NEEDED_AGAIN : GUESSED);
}

static void scan_down(updates_t *updates, region_t *region, stream_t *stream, uint64_t offset) {
  uint64_t page = offset >> region->page_shift, last = stream->low >> region->page_shift;
  stream->low = offset;
  uint64_t window = window_of(region, stream, page, last);
  for (stream->start = page; page - stream->start + 1 < window && is_alike(updates, region, page, stream->start - 1);)
    stream->start--;
  uint8_t flags = region->copies[page + 1].flags & DSM_IS_CLAIMED ? IF_UNTOUCHED : 0;
  dsm_request(updates, (struct run){region, page, page + 1}, flags_of(stream), NEEDED);
  dsm_request(updates, (struct run){region, stream->start, page}, flags_of(stream) | flags, GUESSED);
}

/* ---- rows ---- */

/* How many strides after the stream's bytes an offset is, give or take a page; 0 if it is between two rows. */
static uint64_t rows_after(const region_t *region, const stream_t *stream, uint64_t stride, uint64_t offset) {
  uint64_t margin = page_bytes(region), width = stream->high - stream->low;
  if (stride < STRIDE_PAGES * margin || width + margin >= stride || offset < stream->low) return 0;
  uint64_t distance = offset + margin - stream->low;
  return distance % stride <= width + 2 * margin ? distance / stride : 0;
}

static void request_rows(updates_t *updates, region_t *region, const stream_t *stream) {
  for (uint64_t row = 1; row <= stream->rows; row++) {
    uint64_t page = (stream->low + row * stream->stride) >> region->page_shift;
    uint64_t end =
        least(((stream->high + stream->slack + row * stream->stride) >> region->page_shift) + 1, region->pages);
    struct run run = {region, page, end};
    if (page < end && dsm_has_memory(updates, run, stream->write)) dsm_request(updates, run, flags_of(stream), NEEDED);
  }
}

static void move_down(const region_t *region, stream_t *stream, uint64_t distance, uint64_t offset) {
  stream->low = least(stream->low + distance, offset);
  stream->high += distance;
  if (stream->high < offset) stream->high = offset;
  stream->start = stream->low >> region->page_shift;
  stream->end = least((stream->high >> region->page_shift) + 1, region->pages);
}

static void next_row(updates_t *updates, region_t *region, stream_t *stream, uint64_t rows, uint64_t offset) {
  /* Columns are often read one by one, so that each row's next page faults at another time. */
  if (rows <= stream->rows && !stream->write)
    stream->slack = (uint32_t)least(2 * stream->slack + 256, page_bytes(region) / 4);
  move_down(region, stream, rows * stream->stride, offset);
  stream->passed += (uint32_t)rows;
  if (rows > stream->rows) {
    stream->rows = (uint32_t)least(stream->rows ? 4 * stream->rows : 2, MOST_ROWS);
  } else if (stream->rows > MOST_ROWS) {
    stream->rows -= (uint32_t)rows; /* it has returned to rows whose end it knows */
  }
  stream->rows = (uint32_t)least(stream->rows, WINDOW_BYTES / (stream->high - stream->low + 1) + 1);
  struct run row = {region, stream->start, stream->end};
  if (dsm_has_memory(updates, row, stream->write)) dsm_request(updates, row, flags_of(stream), NEEDED);
}

/* If a fault is in the next columns of a row that the stream has passed, move the stream to the row before that. */
static void return_to_row(const region_t *region, stream_t *stream, uint64_t offset) {
  if (stream->write || offset >= stream->low || stream->rows + stream->passed < MOST_ROWS) return;
  uint64_t back = (stream->low - offset - 1) / stream->stride + 2, distance = back * stream->stride;
  if (back > stream->passed + 1 || distance > stream->low) return;
  uint64_t column = offset + distance - stream->stride - stream->low;
  if (column > stream->high - stream->low + stream->slack + page_bytes(region)) return;
  stream->low = stream->high = offset - stream->stride;
  stream->passed -= (uint32_t)back; /* the next row makes up for a wrap-around */
  stream->rows += (uint32_t)back;
}

/* ---- other faults ---- */

/* The next fault will show whether the distance from an earlier stream is a stride. */
static stream_t guess_stream(region_t *region, uint64_t offset, bool write) {
  uint64_t page = offset >> region->page_shift, fewest = MOST_ROWS;
  stream_t guess = {.low = offset, .high = offset, .start = page, .end = page + 1, .write = write};
  EACH_STREAM(it, region, write) {
    if (it->used_at + 1 == region->faults && offset > it->low && !guess.stride) guess.stride = offset - it->low;
    for (const uint64_t *stride = region->strides; stride < region->strides + 2; stride++) {
      uint64_t rows = rows_after(region, it, *stride, offset);
      if (!rows || rows >= fewest) continue;
      fewest = rows;
      guess = (stream_t){.low = it->low, .high = it->high, .stride = rows * *stride, .write = write};
      move_down(region, &guess, guess.stride, offset);
      guess.start = page;
      guess.end = page + 1;
    }
  }
  return guess;
}

/* The faults that count are those for absent pages, or those that have woken pages more often than this one. */
static void request_if_dense(updates_t *updates, region_t *region, uint64_t page, enum state state, bool write) {
  struct run chunk = {region, page - page % region->chunk_pages, chunk_end(region, page, region->pages)};
  uint32_t faults = 0, uses = region->copies[page].uses;
  for (const copy_t *copy = region->copies + chunk.page; copy < region->copies + chunk.end; copy++)
    faults += state == INVALID ? copy->faults[write] != 0 : copy->uses >= uses;
  if (faults < DENSE_FAULTS) return;
  if (state == INVALID) dsm_request(updates, chunk, write ? FOR_WRITING : 0, GUESSED);
  for (uint64_t end; state == DORMANT && chunk.page < chunk.end; chunk.page = end + 1) {
    for (end = chunk.page; end < chunk.end && region->states[end] == DORMANT;) end++;
    dsm_request(updates, (struct run){region, chunk.page, end}, 0, GUESSED);
  }
}

static stream_t *continue_stream(updates_t *updates, region_t *region, uint64_t offset, bool write) {
  uint64_t page = offset >> region->page_shift;
  EACH_STREAM(it, region, write) {
    if (is_next(region, it, page)) return scan_up(updates, region, it, offset), it;
    if (page < it->low >> region->page_shift && page + 1 >= it->start)
      return scan_down(updates, region, it, offset), it;
  }
  EACH_STREAM(it, region, write) {
    return_to_row(region, it, offset);
    uint64_t rows = is_frugal(region) ? 0 : rows_after(region, it, it->stride, offset);
    if (rows && rows <= it->rows + 1) return next_row(updates, region, it, rows, offset), it;
  }
  return NULL;
}

void dsm_obtain_around(updates_t *updates, region_t *region, uint64_t offset, bool write) {
  uint64_t page = offset >> region->page_shift;
  enum state state = region->states[page];
  bool is_in_flight = state == READING || state == LEAVING || region->copies[page].flags & DSM_AWAITS_DIRECTORY;
  if (is_in_flight || has_access(region, page, write)) return;
  region->copies[page].faults[write]++;
  region->faults++;
  stream_t *stream = continue_stream(updates, region, offset, write);
  if (!stream) {
    stream_t guess = guess_stream(region, offset, write);
    stream = region->streams;
    for (stream_t *it = stream; it < region->streams + sizeof region->streams / sizeof *it; it++) {
      if (region->faults - it->used_at > region->faults - stream->used_at) stream = it;
    }
    *stream = guess;
    dsm_request(updates, (struct run){region, page, page + 1}, flags_of(stream), NEEDED);
    if (state != SHARED && !is_frugal(region)) request_if_dense(updates, region, page, state, write);
  }
  stream->used_at = region->faults;
  if (stream->high - stream->low + page_bytes(region) < stream->stride) request_rows(updates, region, stream);
}
