/* Guesses which pages a faulting thread needs next.  The caller requests them, so a wrong guess costs only time.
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
 *
 * A window ends where the pages stop looking like the one that faulted, because another node's part usually begins
 * there.
 *
 * Under the update protocol, other nodes keep the pages that they use.  There, a fault may also risk as many pages
 * as its round trip costs: for a new scan, for the gap between two streams, and for scans that have no stream.  And if
 * the fault is in a view that the program has made recently, that view replaces the guesswork about where a scan ends.
 */
#include "manager/predictor/read_ahead.h"
#include "common/signal_safe/os.h"
#include "manager/page_states.h"
#include "shim.h"

#define WINDOW_BYTES (UINT64_C(4) << 20)
#define TAKEN_BYTES (UINT64_C(1) << 20) /* a window for writing, unless it is untouched: it may take others' pages */
#define SHARED_BYTES 131072             /* a window that other nodes also write to */
#define TRIP_BYTES 262144 /* moving these takes about as long as a fault's round trip, so a guess may risk them */
#define VIEW_BYTES (4 * TRIP_BYTES) /* the first window in a view, which is seldom a wrong guess */
#define MOST_ROWS 64
#define STRIDE_PAGES 3   /* at least; a shorter stride is a scan */
#define SKIPPED_PAGES 16 /* that a scan may pass over without a fault */
#define GAP_PAGES 4      /* between rows; with one writer, reading them costs less than a further request */
#define MIXED_BORDERS 2  /* that make a scan mixed; the first may be the end of the part that it reads */
#define MANY_STRAYS 16   /* as many as there are streams */
#define DENSE_FAULTS 16  /* in a chunk; its other pages then cost less together than the next few faults */
#define DENSE_UPGRADES 8 /* the same for pages that the node can already read, which need no transfer */

typedef struct dsm_stream stream_t;
typedef struct dsm_read_ahead record_t;

/* One call of dsm_read_ahead. */
struct call {
  record_t *record;
  struct dsm_miss miss;
  uint64_t page;
  struct dsm_guess *guesses;
  uint32_t count;
};

#define END_OF(array) ((array) + LENGTH(array))
#define EACH_STREAM(it, call)                                                              \
  for (stream_t *it = (call)->record->streams; it < END_OF((call)->record->streams); it++) \
    if (it->end && it->write == (call)->miss.write)

static uint32_t age_of(const record_t *record, const stream_t *stream) { return record->faults - stream->used_at; }

static uint64_t page_bytes(const record_t *record) { return UINT64_C(1) << record->page_shift; }

/* True if a wrong guess could cost memory that the node needs. */
static bool is_frugal(const record_t *record) { return record->paths_off & DSM_PATH_READ_AHEAD; }

/* True if a wrong guess costs only its bytes.  With one writer, plans do these jobs in a loop. */
static bool is_bold(const record_t *record) { return !record->has_one_writer && !is_frugal(record); }

static uint64_t trip_pages(const record_t *record) { return TRIP_BYTES >> record->page_shift; }

static void guess(struct call *call, enum dsm_guess_kind kind, uint64_t page, uint64_t end) {
  end = dsm_min(end, call->record->pages);
  if (page < end && call->count < DSM_MOST_GUESSES) call->guesses[call->count++] = (struct dsm_guess){page, end, kind};
}

/* ---- scans ---- */

static uint64_t length_of(const record_t *record, const stream_t *stream) {
  return (stream->high >> record->page_shift) - (stream->low >> record->page_shift);
}

static bool has_access(const struct call *call, uint64_t page) {
  uint8_t state = call->record->states[page];
  return state == EXCLUSIVE || (state == SHARED && !call->miss.write);
}

/* True if a window around the faulting page may grow to `other`. */
static bool is_alike(const struct call *call, uint64_t other) {
  const record_t *record = call->record;
  if (other >= record->pages || record->notes[other] & ~record->notes[call->page] & DSM_NOTE_UNUSED) return false;
  bool enters_chunk = (other + (other < call->page)) % record->chunk_pages == 0;
  if (enters_chunk && record->paths_off & DSM_PATH_LONG_WINDOWS) return false;
  uint8_t state = record->states[other];
  return state == record->states[call->page] || state == (call->miss.write ? EXCLUSIVE : SHARED);
}

/* The end of the pages that are like the faulting one, but at most `limit`. */
static uint64_t alike_end(const struct call *call, const stream_t *stream, uint64_t limit) {
  if (stream->kind == DSM_GUESS_MIXED) return dsm_min(limit, call->record->pages);
  uint64_t end = call->page + 1;
  while (end < limit && is_alike(call, end)) end++;
  return end;
}

/* A worker that fills its part of a new array must not run on into its neighbour's.  With one writer, a node
 * cannot tell whether the array is new.  So a fault inside such a window shows that it also wants owned pages. */
static void choose_kind(const struct call *call, stream_t *stream) {
  if (stream->kind == DSM_GUESS_SHARED) return;
  bool is_inside = stream->start <= call->page && call->page < stream->end;
  bool wants_all = call->record->has_one_writer && (is_inside || stream->kind == DSM_GUESS_SCAN);
  stream->kind = call->miss.may_be_untouched && !wants_all ? DSM_GUESS_UNTOUCHED : DSM_GUESS_SCAN;
  if (!is_bold(call->record) || stream->write || call->miss.may_be_untouched) return;
  stream->borders += stream->borders < MIXED_BORDERS && (is_inside || call->page > stream->end);
  if (stream->borders == MIXED_BORDERS) stream->kind = DSM_GUESS_MIXED;
}

static uint64_t window_of(const struct call *call, const stream_t *stream, uint64_t progress) {
  const record_t *record = call->record;
  uint64_t most = stream->write && stream->kind == DSM_GUESS_SCAN ? TAKEN_BYTES : WINDOW_BYTES;
  uint64_t length = length_of(record, stream), window = 2 * progress;
  if (length < stream->reach && is_bold(record)) {
    window = stream->reach - length;
  } else if (record->states[call->page] == DORMANT || is_frugal(record)) {
    /* Waking a dormant page counts as using it, and an unused page may take memory that cannot be evicted. */
    window = length / 4;
  } else if (stream->kind == DSM_GUESS_MIXED) {
    window = length / 2;
  } else if (stream->reach) {
    window = dsm_min(window, length + 1); /* as if it had doubled from the start */
  }
  if (stream->kind == DSM_GUESS_SHARED && record->states[call->page] != DORMANT) most = SHARED_BYTES;
  window = dsm_min(window, most >> record->page_shift);
  return window ? window : 1;
}

/* True if a fault continues a scan that has to pass over some `missing` pages, `distance` bytes after its last one.
 * Writers try this once: in `a[rank::2] += 1`, they would keep taking each other's pages. */
static bool is_short_step(const struct call *call, stream_t *stream, uint64_t missing, uint64_t distance) {
  if (stream->write && call->miss.was_here && call->record->has_one_writer) return false;
  bool is_short = distance < STRIDE_PAGES * page_bytes(call->record) || (stream->skips && missing < STRIDE_PAGES);
  stream->skips |= is_short;
  return is_short;
}

/* A scan passes over the pages that the node has.  One that writes can lose its latest page to another writer. */
static bool is_next(const struct call *call, stream_t *stream) {
  uint64_t first = stream->low >> call->record->page_shift, last = stream->high >> call->record->page_shift;
  /* A first write can open a whole block.  Taken for a stride, that would claim blocks all over other nodes' parts. */
  bool skips_far = stream->write ? !call->miss.was_here : stream->kind == DSM_GUESS_MIXED;
  uint64_t skipped = dsm_max(skips_far ? call->record->chunk_pages : 0, SKIPPED_PAGES);
  if (call->page <= first || call->page < last + !stream->write || call->page > stream->end + skipped) return false;
  uint64_t next = stream->end;
  while (next < call->page && has_access(call, next)) next++;
  return next >= call->page || is_short_step(call, stream, call->page - next, call->miss.offset - stream->high);
}

static void scan_up(struct call *call, stream_t *stream) {
  uint64_t progress = call->page - (stream->high >> call->record->page_shift);
  bool is_lost = stream->write && call->page < stream->end && call->miss.was_here;
  if (is_lost) { /* another node writes to the window, so start again with a short one */
    if (!call->record->has_one_writer) stream->kind = DSM_GUESS_SHARED;
    stream->high = call->miss.offset;
    stream->end = call->page + 1;
  } else {
    choose_kind(call, stream);
    stream->high = call->miss.offset;
    stream->end = alike_end(call, stream, call->page + window_of(call, stream, progress));
  }
  guess(call, stream->kind, call->page, alike_end(call, stream, stream->end));
}

static bool is_previous(const struct call *call, stream_t *stream) {
  if (call->page >= stream->low >> call->record->page_shift) return false;
  return call->page + 1 >= stream->start ||
         is_short_step(call, stream, stream->start - 1 - call->page, stream->low - call->miss.offset);
}

static void scan_down(struct call *call, stream_t *stream) {
  uint64_t progress = (stream->low >> call->record->page_shift) - call->page;
  choose_kind(call, stream);
  stream->low = call->miss.offset;
  uint64_t window = window_of(call, stream, progress);
  stream->start = call->page;
  while (call->page - stream->start + 1 < window && is_alike(call, stream->start - 1)) stream->start--;
  guess(call, stream->kind, stream->start, call->page);
}

/* A scan starts anew if a later step returns to its first page, or lacks a page that it has fetched ahead.  Other nodes
 * are then changing these pages, so its windows must not grow from step to step. */
static bool restarts(const struct call *call, const stream_t *stream) {
  uint64_t first = stream->low >> call->record->page_shift, last = stream->high >> call->record->page_shift;
  if (stream->step == call->miss.step || stream->rows || first == last || !call->miss.was_here) return false;
  return call->page == first || (last < call->page && call->page < stream->end);
}

/* It will probably get as far as last time. */
static void restart(struct call *call, stream_t *stream) {
  uint64_t offset = call->miss.offset, page = call->page, length = length_of(call->record, stream);
  uint64_t most = page == stream->low >> call->record->page_shift ? UINT32_MAX : trip_pages(call->record);
  *stream = (stream_t){.low = offset, .high = offset, .start = page, .end = page, .write = stream->write};
  stream->reach = (uint32_t)dsm_min(length, most);
  scan_up(call, stream);
}

/* Any other new scan is probably as long as the latest two. */
static uint32_t usual_reach(const struct call *call) {
  const record_t *record = call->record;
  const stream_t *latest = NULL, *previous = NULL;
  EACH_STREAM(it, call) {
    if (!length_of(record, it) || (previous && age_of(record, it) > age_of(record, previous))) continue;
    bool is_latest = !latest || age_of(record, it) < age_of(record, latest);
    previous = is_latest ? latest : it;
    if (is_latest) latest = it;
  }
  if (!previous || !is_bold(record)) return 0;
  return (uint32_t)dsm_min(dsm_min(length_of(record, latest), length_of(record, previous)), trip_pages(record));
}

/* ---- rows ---- */

/* How many strides after the stream's bytes the fault is, give or take a page; 0 if it is between two rows. */
static uint64_t rows_after(const struct call *call, const stream_t *stream, uint64_t stride) {
  uint64_t margin = page_bytes(call->record), width = stream->high - stream->low;
  if (stride < STRIDE_PAGES * margin || width + margin >= stride || call->miss.offset < stream->low) return 0;
  uint64_t distance = call->miss.offset + margin - stream->low;
  return distance % stride <= width + 2 * margin ? distance / stride : 0;
}

/* The number of rows by which the fault is ahead of a stream; 0 if it is not.  An unsure stride must lead to the start
 * of a row.  Otherwise a wide stream would confirm any stride, and drift over other nodes' parts of the rows. */
static uint64_t rows_ahead(const struct call *call, const stream_t *stream) {
  const stream_t start = {.low = stream->low, .high = stream->low};
  return is_frugal(call->record) ? 0 : rows_after(call, stream->is_unsure ? &start : stream, stream->stride);
}

/* Later rows that went unused before are probably still being written by other nodes. */
static void guess_rows(struct call *call, const stream_t *stream) {
  const record_t *record = call->record;
  for (uint64_t row = 1; row <= stream->rows; row++) {
    uint64_t page = (stream->low + row * stream->stride) >> record->page_shift;
    uint64_t last = (stream->high + stream->slack + row * stream->stride) >> record->page_shift;
    if (page >= record->pages || record->notes[page] & DSM_NOTE_UNUSED) continue;
    bool is_close = record->has_one_writer && !stream->write && call->count &&
                    page - call->guesses[call->count - 1].end <= GAP_PAGES;
    guess(call, DSM_GUESS_ROW, is_close ? call->guesses[--call->count].page : page, last + 1);
  }
}

static void move_down(const struct call *call, stream_t *stream, uint64_t distance) {
  stream->low = dsm_min(stream->low + distance, call->miss.offset);
  stream->high = dsm_max(stream->high + distance, call->miss.offset);
  stream->start = stream->low >> call->record->page_shift;
  stream->end = dsm_min((stream->high >> call->record->page_shift) + 1, call->record->pages);
}

static void next_row(struct call *call, stream_t *stream, uint64_t rows) {
  /* Columns are often read one by one, so that each row's next page faults at another time. */
  if (rows <= stream->rows && !stream->write)
    stream->slack = (uint32_t)dsm_min(2 * stream->slack + 256, page_bytes(call->record) / 4);
  move_down(call, stream, rows * stream->stride);
  stream->passed += (uint32_t)rows;
  stream->is_unsure = false;
  if (rows > stream->rows) {
    stream->rows = (uint32_t)dsm_min(stream->rows ? 4 * stream->rows : 2, MOST_ROWS);
  } else if (stream->rows > MOST_ROWS) {
    stream->rows -= (uint32_t)rows; /* it has returned to rows whose end it knows */
  }
  stream->rows = (uint32_t)dsm_min(stream->rows, WINDOW_BYTES / (stream->high - stream->low + 1) + 1);
  guess(call, DSM_GUESS_ROW, stream->start, stream->end);
}

/* If a fault is in the next columns of a row that the stream has passed, move the stream to the row before that. */
static void return_to_row(const struct call *call, stream_t *stream) {
  uint64_t offset = call->miss.offset;
  if (stream->write || offset >= stream->low || stream->rows + stream->passed < MOST_ROWS) return;
  uint64_t back = (stream->low - offset - 1) / stream->stride + 2, distance = back * stream->stride;
  if (back > stream->passed + 1 || distance > stream->low) return;
  uint64_t column = offset + distance - stream->stride - stream->low;
  if (column > stream->high - stream->low + stream->slack + page_bytes(call->record)) return;
  stream->low = stream->high = offset - stream->stride;
  stream->passed -= (uint32_t)back; /* the next row makes up for a wrap-around */
  stream->rows += (uint32_t)back;
}

/* ---- other faults ---- */

/* The next fault will show whether the distance from an earlier stream is a stride. */
static stream_t new_stream(const struct call *call) {
  const record_t *record = call->record;
  uint64_t offset = call->miss.offset, fewest = MOST_ROWS;
  stream_t stream = {.low = offset, .high = offset, .write = call->miss.write, .is_unsure = true};
  EACH_STREAM(it, call) {
    if (it->used_at + 1 == record->faults && offset > it->low && !stream.stride) stream.stride = offset - it->low;
    for (const uint64_t *stride = record->strides; stride < END_OF(record->strides); stride++) {
      uint64_t rows = rows_after(call, it, *stride);
      if (!rows || rows >= fewest) continue;
      fewest = rows;
      stream = (stream_t){.low = it->low, .high = it->high, .stride = rows * *stride, .write = it->write};
      move_down(call, &stream, stream.stride);
    }
  }
  stream.reach = usual_reach(call);
  stream.start = call->page;
  stream.end = call->page + 1;
  return stream;
}

static stream_t *oldest_stream(record_t *record) {
  stream_t *oldest = record->streams;
  for (stream_t *it = oldest; it < END_OF(record->streams); it++) {
    if (age_of(record, it) > age_of(record, oldest)) oldest = it;
  }
  return oldest;
}

/* Each page counts once, so a few busy pages never fetch their chunk. */
static bool is_dense(const struct call *call, uint64_t first, uint64_t end) {
  uint32_t faults = 0;
  for (uint64_t page = first; page < end; page++) faults += call->record->notes[page] & DSM_NOTE_FAULTED;
  return faults >= DENSE_FAULTS;
}

/* Nodes that write at random would keep taking chunks from each other.  So the node must have a copy of every page,
 * and the pages that it has written count only while no other node has read them.  Writes that only
 * ascend or descend may be skipping other nodes' rows. */
static bool is_updated_alone(const struct call *call, uint64_t first, uint64_t end) {
  const record_t *record = call->record;
  uint32_t upgrades[2] = {0};
  for (uint64_t page = first; page < end; page++) {
    if (record->states[page] != SHARED && record->states[page] != EXCLUSIVE) return false;
    if (record->notes[page] & DSM_NOTE_UNUSED) return false;
    upgrades[page > call->page] += record->states[page] == EXCLUSIVE && record->notes[page] & DSM_NOTE_UPGRADED;
  }
  return upgrades[0] && upgrades[1] && upgrades[0] + upgrades[1] >= DENSE_UPGRADES;
}

static void guess_chunk(struct call *call) {
  record_t *record = call->record;
  if (is_frugal(record)) return;
  uint64_t first = call->page - call->page % record->chunk_pages;
  uint64_t end = dsm_min(first + record->chunk_pages, record->pages);
  bool takes_pages = call->miss.write && record->has_one_writer, is_upgrade = record->states[call->page] == SHARED;
  if (takes_pages != is_upgrade) return;
  uint8_t note = is_upgrade ? DSM_NOTE_UPGRADED : DSM_NOTE_FAULTED;
  record->notes[call->page] |= note;
  if (!(is_upgrade ? is_updated_alone : is_dense)(call, first, end)) return;
  for (uint64_t page = first; page < end; page++) record->notes[page] &= (uint8_t)~note;
  guess(call, DSM_GUESS_CHUNK, first, end);
}

/* If a scan heads for another stream, fetch the gap once their faults in this step have cost twice as much. */
static void guess_gaps(struct call *call, const stream_t *stream) {
  const record_t *record = call->record;
  uint8_t state = record->states[call->page];
  if (!is_bold(record) || stream->rows || !length_of(record, stream)) return;
  if (call->miss.may_be_untouched || (stream->write && state != SHARED)) return;
  bool ascends = call->page == stream->high >> record->page_shift;
  EACH_STREAM(it, call) {
    uint64_t page = dsm_min(it->end, stream->end), end = dsm_max(it->start, stream->start), at = page;
    if (it->step != stream->step || it->rows || page >= end || ascends != (page == stream->end)) continue;
    if (2 * (end - page) > (it->faults + stream->faults) * trip_pages(record)) continue;
    while (at < end && record->states[at] == state) at++;
    if (at == end) guess(call, DSM_GUESS_SCAN, page, end);
  }
}

/* ---- strays: scans for which there is no stream ---- */

/* How many of the pages directly before `page` are accessible, up to `most`. */
static uint64_t pages_behind(const struct call *call, uint64_t page, uint64_t most) {
  uint64_t count = 0;
  while (count < most && count < page && has_access(call, page - count - 1)) count++;
  return count;
}

/* The number of nodes that probably have such scans. */
static uint64_t count_scanners(const struct call *call) {
  return 1 + (call->miss.write ? (uint64_t)__builtin_popcountll(call->record->other_writers) : 0);
}

/* If several nodes scatter into one array, their scans alternate in it.  Returns where a stray has had its share of
 * the pages before this node's next one, or 0.  Even if this is wrong, all nodes together fetch the array only once. */
static uint64_t share_end(const struct call *call, uint64_t page, uint64_t length) {
  uint64_t nodes = count_scanners(call), start = page - length, next = page;
  if (nodes == 1) return 0;
  uint64_t limit = dsm_min(start + nodes * trip_pages(call->record), call->record->pages);
  while (next < limit && !has_access(call, next)) next++;
  return next < limit ? start + (next - start + nodes - 1) / nodes + 1 : 0;
}

/* Beyond their shares, the windows are short, because many strays share one round trip.  Returns the window's pages. */
static uint64_t extend_stray(struct call *call, uint64_t page, uint64_t length) {
  uint64_t end = page + 1, limit = dsm_max(page + 2 + length / 8, share_end(call, page, length));
  while (end < dsm_min(limit, call->record->pages) && !has_access(call, end)) end++;
  guess(call, DSM_GUESS_MIXED, page, end);
  return end - page;
}

/* If faults keep coming directly after pages that the node has, those pages show how far each scan has got.  Such scans
 * advance together, so a fault also extends the nearby ones of the same length.  Returns false for a random fault. */
static bool guess_strays(struct call *call, stream_t *stream) {
  record_t *record = call->record;
  uint64_t behind = is_bold(record) ? pages_behind(call, call->page, trip_pages(record)) : 0;
  if (!behind) {
    record->strays -= record->strays > 0;
    return false;
  }
  record->strays += record->strays < 2 * MANY_STRAYS;
  uint64_t length = dsm_min(behind, record->stray_pages); /* one may have grown together with its neighbour */
  record->stray_pages = (uint32_t)behind;
  if (record->strays < MANY_STRAYS) return false;
  uint64_t spent = extend_stray(call, call->page, length), budget = WINDOW_BYTES >> record->page_shift;
  uint64_t distance = budget * count_scanners(call);
  stream->end = call->page + spent;
  uint64_t end = dsm_min(call->page + distance, record->pages);
  for (uint64_t page = call->page - dsm_min(call->page, distance); page < end && spent < budget; page++) {
    bool is_missing = page != call->page && record->states[page] == record->states[call->page];
    if (is_missing && pages_behind(call, page, length + 1) == length) spent += extend_stray(call, page, length);
  }
  return true;
}

/* ---- views ---- */

/* True if a page between the ends of the fault's view has some of its elements, and the node lacks it. */
static bool is_needed(const struct call *call, uint64_t page) {
  struct dsm_view_bytes view = call->miss.view;
  uint64_t first = page << call->record->page_shift;
  uint64_t column = view.stride && first > view.start ? (first - view.start) % view.stride : 0;
  return (!column || column < view.width || column + page_bytes(call->record) > view.stride) && !has_access(call, page);
}

/* True if the thread may have come from `edge`, because the node lacks few pages between that and the fault. */
static bool comes_from(const struct call *call, uint64_t edge) {
  uint64_t low = dsm_min(edge, call->page), high = dsm_max(edge, call->page), skipped = 0;
  if (high - low > WINDOW_BYTES >> call->record->page_shift) return false;
  for (uint64_t page = low; page <= high; page++) skipped += is_needed(call, page);
  return skipped <= SKIPPED_PAGES;
}

/* Shorten a view's pages to those that the thread will probably use next.  Returns false if the fault is far from
 * both ends, as when a worker passes a view of the whole grid to a function that reads its neighbour's first row. */
static bool choose_view_window(const struct call *call, uint64_t *page, uint64_t *end) {
  uint64_t before = call->page - *page, after = *end - 1 - call->page, most = VIEW_BYTES >> call->record->page_shift;
  if ((before <= SKIPPED_PAGES || after <= most) && comes_from(call, *page)) {
    *end = call->page + dsm_min(after, most) + 1;
  } else if ((after <= SKIPPED_PAGES || before <= most) && comes_from(call, *end - 1)) {
    *page = call->page - dsm_min(before, most);
  } else {
    return false;
  }
  return true;
}

/* The other pages between a view's rows belong to other nodes, and only the view tells them apart.  So it also guides
 * a fault in its middle, if the node has its earlier rows. */
static bool choose_view_rows(const struct call *call, uint64_t *page, uint64_t *end) {
  struct dsm_view_bytes view = call->miss.view;
  uint64_t rows = dsm_min(VIEW_BYTES / (view.width + page_bytes(call->record)) + 1, DSM_MOST_GUESSES - 1);
  uint64_t span = dsm_min(rows * view.stride, 4 * WINDOW_BYTES) >> call->record->page_shift;
  *page = call->page - dsm_min(call->page - *page, dsm_min(span, WINDOW_BYTES >> call->record->page_shift));
  *end = dsm_min(*end, call->page + span + 1);
  return comes_from(call, *page);
}

static void clip_guesses(struct call *call, uint64_t page, uint64_t end) {
  const struct dsm_guess *last = call->guesses + call->count;
  call->count = 0;
  for (const struct dsm_guess *it = call->guesses; it < last; it++)
    guess(call, it->kind, dsm_max(it->page, page), dsm_min(it->end, end));
}

/* A thread that uses a view from one end will probably use all of it.  And it will use nothing beyond the view, unless
 * its stream has come through other views in this step. */
static void guess_view(struct call *call, stream_t *stream) {
  const record_t *record = call->record;
  struct dsm_view_bytes view = call->miss.view;
  if (call->miss.offset < view.start || call->miss.offset >= view.end) return;
  if (!is_bold(record) || record->paths_off & DSM_PATH_LONG_WINDOWS) return;
  if (call->miss.may_be_untouched && !view.stride) return;
  uint64_t page = view.start >> record->page_shift;
  uint64_t limit = dsm_min(((view.end - 1) >> record->page_shift) + 1, record->pages);
  bool is_within_view = stream->faults == 1 || (stream->low >= view.start && stream->high < view.end && !stream->rows);
  if (is_within_view) {
    clip_guesses(call, page, limit);
    stream->start = dsm_max(stream->start, page);
    stream->end = dsm_min(stream->end, limit);
  }
  if (!(view.stride ? choose_view_rows : choose_view_window)(call, &page, &limit)) return;
  if (is_within_view || view.stride) call->count = 0;
  for (uint64_t end; page < limit; page = end + 1) {
    for (end = page; end < limit && is_needed(call, end);) end++;
    guess(call, DSM_GUESS_VIEW, page, end);
    if (call->page < page || call->page >= end) continue; /* the borders of a node's part are separate streams */
    stream->start = is_within_view ? page : dsm_min(stream->start, page);
    stream->end = is_within_view ? end : dsm_max(stream->end, end);
  }
}

/* ---- the entry point ---- */

/* Returns NULL if the fault continues no stream. */
static stream_t *continue_stream(struct call *call) {
  EACH_STREAM(it, call) {
    if (restarts(call, it)) {
      restart(call, it);
      return it;
    }
    if (is_next(call, it)) {
      scan_up(call, it);
      return it;
    }
    if (is_previous(call, it)) {
      scan_down(call, it);
      return it;
    }
  }
  EACH_STREAM(it, call) {
    return_to_row(call, it);
    uint64_t rows = rows_ahead(call, it);
    if (!rows || rows > it->rows + 1) continue;
    next_row(call, it, rows);
    return it;
  }
  return NULL;
}

uint32_t dsm_read_ahead(record_t *record, const struct dsm_miss *miss, struct dsm_guess *guesses) {
  struct call call = {record, *miss, miss->offset >> record->page_shift, guesses, 0};
  record->faults++;
  stream_t *stream = continue_stream(&call);
  if (!stream) {
    const stream_t fresh = new_stream(&call);
    *(stream = oldest_stream(record)) = fresh;
    if (!guess_strays(&call, stream)) guess_chunk(&call);
  }
  stream->used_at = record->faults;
  if (stream->step != miss->step) stream->faults = 0;
  stream->faults += stream->faults < UINT8_MAX;
  stream->step = miss->step;
  guess_gaps(&call, stream);
  if (stream->high - stream->low + page_bytes(record) < stream->stride) guess_rows(&call, stream);
  guess_view(&call, stream);
  return call.count;
}
