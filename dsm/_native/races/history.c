/* Remembers the last write to each byte, and finds the changes that it did not happen before (as in FastTrack:
 * Flanagan and Freund, 2009).
 *
 * A block has a table of writes, and each byte has an index into it; index 0 means "never written".  The indices are
 * stored as bit planes: plane p is a mask with bit p of every index.  So a change updates 64 bytes in one step, and a
 * block that was written once needs one plane.  A full table first drops the writes that no byte refers to, so its size
 * does not depend on the length of the job.
 */
#include "races/races.h"

#include <errno.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>

#define WORDS 64
#define FEW_PLANES 5   /* smaller tables grow without compaction, which would be due too often */
#define MOST_PLANES 14 /* 4096 writes and index 0 fill less than half of such a table */

struct write {
  uint64_t interval;
  uint32_t author;
  uint16_t node, is_addition;
};

struct history {
  uint32_t planes, used;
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

static struct history *allocate(uint32_t planes) {
  size_t bytes = sizeof(struct history) + planes * sizeof(uint64_t[WORDS]) + (sizeof(struct write) << planes);
  struct history *history = calloc(1, bytes);
  if (history) *history = (struct history){planes, 1};
  return history;
}

/* The next two return a copy, or NULL. */

static struct history *grown(struct history *old) {
  struct history *new = allocate(old->planes + 1);
  if (!new) return NULL;
  new->used = old->used;
  memcpy(new->bits, old->bits, old->planes * sizeof *old->bits);
  memcpy(writes_of(new), writes_of(old), old->used * sizeof(struct write));
  return new;
}

static struct history *compacted(struct history *old) {
  struct history *new = allocate(old->planes);
  if (!new) return NULL;
  uint16_t moved[1 << MOST_PLANES];
  memset(moved, 0, old->used * sizeof *moved);
  for (uint32_t word = 0, index; word < WORDS; word++) {
    for (uint64_t left = UINT64_MAX; left;) {
      uint64_t alike = take_alike(old, word, &left, &index);
      if (index && !moved[index]) {
        moved[index] = (uint16_t) new->used;
        writes_of(new)[new->used++] = writes_of(old)[index];
      }
      for (uint32_t p = 0; p < new->planes; p++) new->bits[p][word] |= alike & in_plane(moved[index], p);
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

static bool races(const struct write *earlier, const struct write *write, const uint64_t *time) {
  if (earlier->node == write->node || (earlier->is_addition && write->is_addition)) return false;
  return earlier->interval > time[earlier->node];
}

static bool find_conflict(struct history *history, const struct dsm_change *change, const struct write *write,
                          const uint64_t *time, struct dsm_conflict *out) {
  const struct write *writes = writes_of(history);
  uint32_t index = history->used - 1;
  while (index && !races(&writes[index], write, time)) index--;
  if (!index) return false;
  *out = (struct dsm_conflict){.change = {.block = change->block, .author = change->author}};
  for (uint32_t word = 0; word < WORDS; word++) {
    uint64_t racing = 0;
    for (uint64_t left = change->mask[word]; left;) {
      uint64_t alike = take_alike(history, word, &left, &index);
      if (races(&writes[index], write, time)) racing |= alike;
    }
    if (!racing) continue;
    if (!out->bytes) {
      out->first = 64 * word + (uint32_t)__builtin_ctzll(racing);
      out->earlier = writes[index_at(history, word, __builtin_ctzll(racing))].author;
    }
    out->last = 64 * word + 63 - (uint32_t)__builtin_clzll(racing);
    out->bytes += (uint32_t)__builtin_popcountll(racing);
    out->change.mask[word] = racing;
  }
  return out->bytes;
}

static void record(struct history *restrict history, const uint64_t *restrict mask, const struct write *write) {
  uint32_t index = history->used++;
  writes_of(history)[index] = *write;
  for (uint32_t p = 0; p < history->planes; p++) {
    uint64_t *plane = history->bits[p], bit = in_plane(index, p);
    for (uint32_t word = 0; word < WORDS; word++) plane[word] ^= (plane[word] ^ bit) & mask[word];
  }
}

int64_t dsm_history_add(uint64_t *blocks, const struct dsm_change *changes, uint64_t count, uint32_t node,
                        const uint64_t *time, int is_addition, struct dsm_conflict *out) {
  int64_t found = 0;
  for (const struct dsm_change *change = changes; change < changes + count; change++) {
    struct history **history = (struct history **)&blocks[change->block];
    const struct write write = {time[node] + 1, change->author, (uint16_t)node, (uint16_t)is_addition};
    if (!reserve(history)) return -ENOMEM;
    found += find_conflict(*history, change, &write, time, out + found);
    record(*history, change->mask, &write);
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
