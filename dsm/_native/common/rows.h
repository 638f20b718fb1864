/* node.take, node.add_at and remote access (docs/internals/rows.md).  cffi reads this file. */
#ifndef DSM_ROWS_H
#define DSM_ROWS_H

#include <stdint.h>

enum { DSM_PIECE_BYTES = 4096, DSM_BATCH_PIECES = 65536, DSM_BATCH_BYTES = 4194304 };

/* Consecutive items that cross no multiple of DSM_PIECE_BYTES, and so no page border.  Only additions have items
 * of more than one byte. */
struct dsm_piece {
  uint64_t offset;   /* in the region */
  uint32_t at;       /* the position of its first value in the batch's data */
  uint16_t count;    /* of items */
  uint16_t is_final; /* the page's directory has named the receiver as the owner */
};

/* The part of a worker's control block through which a batch passes. */
struct dsm_row_area {
  char operation[64]; /* `Operation.name` */
  struct dsm_piece pieces[DSM_BATCH_PIECES];
  uint8_t data[DSM_BATCH_BYTES];
  _Bool is_cancelled; /* the worker has stopped while the thread was waiting for this batch */
  /* For remote access.  The manager sets the first two. */
  uint8_t served[DSM_BATCH_PIECES];
  _Bool may_be_stale; /* loads need to see only the writes that this node has acquired */
  struct dsm_row_load {
    uint64_t region, pieces, write_events;
  } loaded; /* describes `data` if it can serve one more load; otherwise zeros */
};

/* ---- the worker (rows.c) ---- */

/* Rows of equal length in one region.  No item may cross a multiple of DSM_PIECE_BYTES. */
struct dsm_row_call {
  const uint64_t *starts;
  uint64_t rows, row_items, item_bytes, value_bytes;
  void *data; /* private memory: the values to write, or room for the loaded bytes */
  char operation[64];
  _Bool writes;
  const _Bool *is_remote; /* NULL, except for remote access: which rows to offer to other nodes */
  _Bool wants_write;      /* announce the other rows for writing */
  uint64_t expiry_ns;     /* how long a store can take effect after the manager has sent it */
  uint64_t done;          /* the items that earlier batches have served */
  uint64_t result;        /* of a failed batch */
};

/* Serve the next batch of a call, and return a status. */
uint32_t dsm_rows_continue(struct dsm_row_call *call);

/* The facts from which remote_choice.py guesses. */
struct dsm_row_survey {
  uint64_t region, pages, page_bytes;
  uint64_t releases;     /* of this worker */
  uint64_t closed_bytes; /* the size of a section for each row in a closed one */
  uint64_t room;         /* the free bytes within the node's memory limit */
  _Bool is_evicting;     /* the node is evicting pages of the region */
};

/* Set `pages` to the page at which each row starts if the node lacks it, or else to -1.  Returns the number of such
 * rows, or 0 if the region allows no remote access. */
uint64_t dsm_rows_survey(const uint64_t *starts, uint64_t count, int is_store, int64_t *pages,
                         struct dsm_row_survey *survey);

/* ---- the manager ---- */

struct dsm_control_block;
/* NULL if the worker has left. */
struct dsm_row_area *dsm_row_area(struct dsm_control_block *control_block, uint32_t worker);

/* ---- pieces (pieces.c) ---- */

/* Set the positions for data without gaps, and return the number of items. */
uint64_t dsm_pieces_renumber(struct dsm_piece *pieces, uint64_t count);
/* True if the pieces are a valid batch for a region and data of these sizes.  The functions below rely on that. */
int dsm_pieces_fit(const struct dsm_piece *pieces, uint64_t count, uint64_t region_bytes, uint64_t item_bytes,
                   uint64_t values);
void dsm_pieces_pack(const struct dsm_piece *pieces, uint64_t count, uint64_t value_bytes, const char *data,
                     char *packed);
void dsm_pieces_unpack(const struct dsm_piece *pieces, uint64_t count, char *data, const char *packed);
/* Add the alignment of each piece to the element widths of its page (shared.h), before storing it. */
void dsm_pieces_note_widths(const struct dsm_piece *pieces, uint64_t count, uint64_t item_bytes, uint8_t *widths,
                            uint32_t page_shift);
/* `frames` is the address of the region's first byte. */
void dsm_pieces_copy(const struct dsm_piece *pieces, uint64_t count, uint64_t frames, char *data, int is_store);
/* Returns false, and adds nothing, if there is no loop for these types. */
int dsm_pieces_add(const struct dsm_piece *pieces, uint64_t count, uint64_t frames, const char *data,
                   const char *types);

#endif
