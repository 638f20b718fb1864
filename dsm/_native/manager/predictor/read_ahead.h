/* Read-ahead: the pages that a faulting thread will probably need next (read_ahead.c).  Every protocol uses it.
 * build_shim.py passes these declarations to cffi.
 */
#ifndef DSM_READ_AHEAD_H
#define DSM_READ_AHEAD_H

#include <stdint.h>

/* The bits of a page's byte in `notes`. */
enum {
  DSM_NOTE_FAULTED = 1,   /* it has faulted at random since its chunk was last fetched whole */
  DSM_NOTE_UPGRADED = 16, /* the same for a store to a page that the node could read */
  DSM_NOTE_UNUSED = 2,    /* it was fetched in advance, and lost again before a worker used it */
  DSM_NOTE_PLANNED = 4,   /* a plan has fetched it last */
  DSM_NOTE_TAKEN = 8      /* its latest revocation was for another node's write */
};

/* Faults that belong together. */
struct dsm_stream {
  uint64_t low, high;  /* the first and the last byte that have faulted, shifted to the latest row */
  uint64_t start, end; /* the pages that it has requested in that row; none: the stream is unused */
  uint64_t stride;     /* between its rows, or a guess at it if `rows` is 0 */
  uint32_t rows;       /* that it has requested ahead */
  uint32_t passed;     /* rows before the latest one */
  uint32_t slack;      /* bytes beyond `high` that it requests as well */
  uint32_t reach;      /* the pages that an earlier scan had covered at its last fault */
  uint8_t step;        /* of its latest fault */
  uint8_t faults;      /* in that step */
  uint8_t borders;     /* between different owners, at which its windows were cut off */
  uint32_t used_at;    /* the region's `faults` at the stream's latest fault */
  uint8_t kind;        /* of its latest window */
  _Bool write;
  _Bool skips;     /* its steps pass over missing pages */
  _Bool is_unsure; /* its stride is only the distance between two faults */
};

/* The record of one region on one node.  Python fills in the fields up to `notes`. */
struct dsm_read_ahead {
  uint64_t pages;
  uint32_t page_shift, chunk_pages;
  uint64_t strides[2];   /* of the array's outer axes, in bytes; 0: none */
  uint16_t paths_off;    /* enum dsm_fast_path */
  _Bool has_one_writer;  /* write access takes a page away from other nodes */
  const uint8_t *states; /* State in states.py */
  uint8_t *notes;
  uint64_t other_writers; /* a bit (modulo 64) for each node that has asked this directory for owned pages to write */
  uint32_t faults;
  uint32_t strays;      /* rises when a fault continues a scan that has no stream; other new streams lower it */
  uint32_t stray_pages; /* the length of the latest such scan */
  struct dsm_stream streams[16];
};

/* The bytes of a region that an array covers. */
struct dsm_view_bytes {
  uint64_t start, end;
  uint64_t stride, width; /* of its rows, if it skips whole pages between them; otherwise `stride` is 0 */
};

/* A fault on a page that the node has not requested yet. */
struct dsm_miss {
  uint64_t offset; /* of its byte in the region */
  _Bool write;
  _Bool was_here;             /* the node has had the page before */
  _Bool may_be_untouched;     /* the next pages may have no owner yet */
  uint8_t step;               /* changes when the node synchronizes; 0 for protocols with plans */
  struct dsm_view_bytes view; /* the program's latest view that has this byte; empty if that is unknown or irregular */
};

enum dsm_guess_kind {
  DSM_GUESS_UNTOUCHED, /* a window of a scan, to be taken only as far as no node has touched it */
  DSM_GUESS_SCAN,      /* any other window ... */
  DSM_GUESS_SHARED,    /* ... unless other nodes write along with the scan */
  DSM_GUESS_MIXED,     /* ... or it has passed through the pages of several owners */
  DSM_GUESS_ROW,       /* the same columns of another row */
  DSM_GUESS_CHUNK,     /* the surroundings of many random faults */
  DSM_GUESS_VIEW       /* pages of the view that the thread is using */
};

/* The pages [page, end), which may include some that the node has. */
struct dsm_guess {
  uint64_t page, end;
  enum dsm_guess_kind kind;
};

enum { DSM_MOST_GUESSES = 256 };

/* Record a miss, and store its guesses, the most urgent first.  Returns their number. */
uint32_t dsm_read_ahead(struct dsm_read_ahead *record, const struct dsm_miss *miss, struct dsm_guess *guesses);

#endif
