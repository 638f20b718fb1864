/* Remembers the last write to each byte, and finds the changes that it did not happen before (as in FastTrack:
 * Flanagan and Freund, 2009).
 *
 * A block has a table of writes, and each byte has an index into it; index 0 means "never written".  The indices are
 * stored as bit planes: plane p is a mask with bit p of every index.  So a change updates 64 bytes in one step, and a
 * block that was written once needs one plane.  A full table first drops the writes that no byte refers to, so its size
 * does not depend on the length of the job.
 *
 * A block's history is about as large as the block.  So many batches are recorded together, a few blocks at a time.
 */
#include "common/races.h"

#include <errno.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>

#define WORDS 64
#define GROUP_WORDS 8  /* loops skip the groups in which a mask is empty */
#define KNOWN_NODES 4  /* a block remembers for this many writers which writes cannot race with them */
#define FEW_PLANES 5   /* smaller tables grow without compaction, which would be due too often */
#define MOST_PLANES 14 /* 4096 writes and index 0 fill less than half of such a table */
#define FEW_WRITES 4   /* for up to this many racing writes, it is faster to test their bytes than those of a change */
#define TILE_BLOCKS 32 /* their histories fit into the processor's cache */

/* GCC does not vectorize the loops over a group by itself. */
typedef uint64_t pair_t __attribute__((vector_size(16), aligned(8), may_alias));

struct write {
  uint64_t interval;
  struct dsm_author author;
};

struct history {
  uint32_t planes, used;
  struct {
    uint16_t node, index; /* no write up to this index can race with that node, whose time only grows */
  } ordered[KNOWN_NODES];
  uint64_t bits[][WORDS]; /* followed by the table, which has room for 1 << planes writes */
};

static struct write *writes_of(struct history *history) { return (struct write *)history->bits[history->planes]; }

static uint32_t index_at(const struct history *history, uint32_t word, int bit) {
  uint32_t index = 0;
  for (uint32_t p = 0; p < history->planes; p++) index |= (uint32_t)(history->bits[p][word] >> bit & 1) << p;
  return index;
}

/* All ones if an index has a bit in this plane, otherwise 0. */
static uint64_t in_plane(uint32_t index, uint32_t plane) { return -(uint64_t)(index >> plane & 1); }

/* Remove the lowest byte from `*left`, and all others with its index.  Returns these bytes, and sets `*index`. */
static uint64_t take_alike(const struct history *history, uint32_t word, uint64_t *left, uint32_t *index) {
  uint64_t alike = *left;
  *index = index_at(history, word, __builtin_ctzll(alike));
  for (uint32_t p = 0; p < history->planes; p++) alike &= ~(history->bits[p][word] ^ in_plane(*index, p));
  *left &= ~alike;
  return alike;
}

static bool is_empty(const uint64_t *group) {
  uint64_t any = 0;
#pragma GCC unroll 8
  for (uint32_t i = 0; i < GROUP_WORDS; i++) any |= group[i];
  return !any;
}

/* In the next two functions, `mask` covers the group that starts at `word`. */

/* Keep only the bytes with this index. */
static inline void select_index(const struct history *history, uint32_t word, uint32_t index, uint64_t *restrict mask) {
  for (uint32_t p = 0; p < history->planes; p++) {
    uint64_t other = ~in_plane(index, p);
    const pair_t *group = (const pair_t *)(history->bits[p] + word);
#pragma GCC unroll 4
    for (uint32_t i = 0; i < GROUP_WORDS / 2; i++) ((pair_t *)mask)[i] &= group[i] ^ other;
  }
}

static inline void set_index(struct history *history, uint32_t word, uint32_t index, const uint64_t *restrict mask) {
  for (uint32_t p = 0, planes = history->planes; p < planes; p++) {
    uint64_t bit = in_plane(index, p);
    pair_t *group = (pair_t *)(history->bits[p] + word);
#pragma GCC unroll 4
    for (uint32_t i = 0; i < GROUP_WORDS / 2; i++) group[i] ^= (group[i] ^ bit) & ((const pair_t *)mask)[i];
  }
}

static struct history *allocate(uint32_t planes) {
  size_t bytes = sizeof(struct history) + planes * sizeof(uint64_t[WORDS]) + (sizeof(struct write) << planes);
  struct history *history = calloc(1, bytes);
  if (history) *history = (struct history){.planes = planes, .used = 1};
  return history;
}

/* The next two return a copy, or NULL. */

static struct history *grown(struct history *old) {
  struct history *new = allocate(old->planes + 1);
  if (!new) return NULL;
  new->used = old->used;
  memcpy(new->ordered, old->ordered, sizeof new->ordered);
  memcpy(new->bits, old->bits, old->planes * sizeof *old->bits);
  memcpy(writes_of(new), writes_of(old), old->used * sizeof(struct write));
  return new;
}

static struct history *compacted(struct history *old) {
  struct history *new = allocate(old->planes);
  if (!new) return NULL;
  uint16_t moved[1 << MOST_PLANES];
  memset(moved, 0, old->used * sizeof *moved);
  for (uint32_t word = 0; word < WORDS; word += GROUP_WORDS) {
    uint64_t left[GROUP_WORDS], alike[GROUP_WORDS];
    memset(left, 0xff, sizeof left);
    for (uint32_t first = 0; first < GROUP_WORDS; first++) {
      while (left[first]) {
        uint32_t index = index_at(old, word + first, __builtin_ctzll(left[first]));
        if (index && !moved[index]) {
          moved[index] = (uint16_t)new->used;
          writes_of(new)[new->used++] = writes_of(old)[index];
        }
        memset(alike, 0xff, sizeof alike);
        select_index(old, word, index, alike);
        set_index(new, word, moved[index], alike);
        for (uint32_t i = 0; i < GROUP_WORDS; i++) left[i] &= ~alike[i];
      }
    }
  }
  return new;
}

static bool replace(struct history **history, struct history *new) {
  if (!new) return false;
  free(*history);
  *history = new;
  return true;
}

/* Make room for one more write. */
static bool reserve(struct history **history) {
  if (!*history) return replace(history, allocate(1));
  uint32_t room = 1u << (*history)->planes;
  if ((*history)->used < room) return true;
  if ((*history)->planes >= FEW_PLANES && !replace(history, compacted(*history))) return false;
  return (*history)->used <= room / 2 || replace(history, grown(*history));
}

static uint64_t time_of(const struct dsm_change_batch *batch, uint32_t node) {
  return node < batch->time_length ? batch->time[node] : 0;
}

static bool races(const struct write *earlier, const struct dsm_change_batch *batch) {
  if (earlier->author.node == batch->node || (earlier->author.is_addition && batch->is_addition)) return false;
  return earlier->interval > time_of(batch, earlier->author.node);
}

/* True if a byte of the mask has this index. */
static bool overlaps(const struct history *history, uint32_t index, const uint64_t *mask) {
  for (uint32_t word = 0; word < WORDS; word += GROUP_WORDS) {
    uint64_t left[GROUP_WORDS];
    memcpy(left, mask + word, sizeof left);
    if (is_empty(left)) continue;
    select_index(history, word, index, left);
    if (!is_empty(left)) return true;
  }
  return false;
}

/* False if there is certainly no conflict. */
static bool may_conflict(struct history *history, const uint64_t *mask, const struct dsm_change_batch *batch) {
  const struct write *writes = writes_of(history);
  uint32_t slot = batch->node % KNOWN_NODES;
  uint32_t index = history->ordered[slot].node == batch->node ? history->ordered[slot].index + 1u : 1;
  while (index < history->used && !races(&writes[index], batch)) index++;
  if (!batch->is_addition) { /* an addition has the time of its callers, too */
    history->ordered[slot].node = batch->node;
    history->ordered[slot].index = (uint16_t)(index - 1);
  }
  for (uint32_t racing = 0; index < history->used; index++) {
    if (races(&writes[index], batch) && (++racing > FEW_WRITES || overlaps(history, index, mask))) return true;
  }
  return false;
}

/* Fill in a conflict, except for its block and its later author. */
static bool find_conflict(struct history *history, const uint64_t *mask, const struct dsm_change_batch *batch,
                          struct dsm_conflict *out) {
  const struct write *writes = writes_of(history);
  bool is_found = false;
  for (uint32_t word = 0, index; word < WORDS; word++) {
    uint64_t racing = 0;
    for (uint64_t left = mask[word]; left;) {
      uint64_t alike = take_alike(history, word, &left, &index);
      if (races(&writes[index], batch)) racing |= alike;
    }
    out->mask[word] = racing;
    if (!racing) continue;
    if (!is_found) {
      out->first = (uint16_t)(64 * word + (uint32_t)__builtin_ctzll(racing));
      out->earlier = writes[index_at(history, word, __builtin_ctzll(racing))].author;
    }
    out->last = (uint16_t)(64 * word + 63 - (uint32_t)__builtin_clzll(racing));
    is_found = true;
  }
  return is_found;
}

static void record(struct history *restrict history, const uint64_t *restrict mask, const struct write *write) {
  uint32_t index = history->used++;
  writes_of(history)[index] = *write;
  for (uint32_t word = 0; word < WORDS; word += GROUP_WORDS) {
    if (!is_empty(mask + word)) set_index(history, word, index, mask + word);
  }
}

/* Consume a batch's first change.  Returns the number of conflicts, or -ENOMEM. */
static int add_change(uint64_t *blocks, struct dsm_change_batch *batch, struct dsm_conflict *out) {
  const struct dsm_change *change = batch->changes++;
  struct history **history = (struct history **)&blocks[change->block];
  const struct write write = {time_of(batch, batch->node) + 1, {change->places, batch->node, batch->is_addition}};
  batch->count--;
  if (!reserve(history)) return -ENOMEM;
  bool is_conflict = may_conflict(*history, change->mask, batch) && find_conflict(*history, change->mask, batch, out);
  if (is_conflict) {
    out->block = change->block;
    out->later = write.author;
  }
  record(*history, change->mask, &write);
  return is_conflict;
}

int64_t dsm_history_add(uint64_t *blocks, struct dsm_change_batch *batches, uint64_t count, struct dsm_conflict *out) {
  int64_t found = 0;
  for (uint64_t tile = 0, next; tile != UINT64_MAX; tile = next) {
    next = UINT64_MAX;
    for (struct dsm_change_batch *batch = batches; batch < batches + count; batch++) {
      while (batch->count && batch->changes->block < tile + TILE_BLOCKS) {
        int conflicts = add_change(blocks, batch, out + found);
        if (conflicts < 0) return conflicts;
        found += conflicts;
      }
      if (batch->count && batch->changes->block < next) next = batch->changes->block;
    }
  }
  return found;
}

void dsm_history_free(uint64_t *blocks, uint64_t count) {
  for (uint64_t i = 0; i < count; i++) {
    if (!blocks[i]) continue;
    free((void *)blocks[i]);
    blocks[i] = 0;
  }
}
