/* Diffs: the bytes that changed in some pages, encoded for another node, which stores them in its frames.
 *
 * Each block of 4096 bytes that has changed gets an entry:
 *
 *   u32 block       number of the block in its region
 *   u16 encoding    enum encoding
 *   u16 length      bytes of the body, without its padding
 *   body            padded with zeros to a multiple of 8 bytes
 *
 *   RUNS            u16 count; count times (u16 offset, u16 length), ascending, with gaps; then the bytes of all runs
 *   MASK            512 bytes: bit b % 8 of byte b / 8 is set if byte b changed; then the changed bytes
 *   FULL            4096 bytes, all of which changed
 *   DENSE           512 bytes as in MASK; then all 4096 bytes
 *   WORDS           like MASK, but each bit stands for 8 bytes, so the mask has 64
 *
 * Numbers are little-endian.  All bytes of a changed element count as changed, so that racing stores never mix.  An
 * unchanged element is never stored, because the receiver may have another writer's value there.
 *
 * Workers may write while a diff is made or stored:
 *
 *   - To make a diff, each byte of a frame is loaded once.  The loaded value is compared, sent, and stored in the new
 *     twin.  A byte that changes later differs from that twin, so the next diff contains it.
 *   - To store a diff, only the changed bytes of a writable frame are written, never a wider word that was read before.
 *     No move splits an element.
 */
#include "manager/diffs/diff.h"
#include "manager/diffs/lines.h"

_Static_assert(__BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__, "payloads are sent as they are in memory");

enum encoding { RUNS = 1, MASK = 2, FULL = 3, DENSE = 4, WORDS = 5 };

struct entry {
  uint32_t block;
  uint16_t encoding;
  uint16_t length;
};
_Static_assert(sizeof(struct entry) == 8, "the format of a payload");

struct run {
  uint16_t offset;
  uint16_t length;
};
_Static_assert(sizeof(struct run) == 4, "the format of a payload");

#define MASK_BYTES (DSM_BLOCK / 8)
#define WORD_MASK_BYTES (MASK_BYTES / 8)
#define MOST_RUNS 127     /* with more runs, the mask is shorter */
#define DENSE_BYTES 3072  /* packing them and unpacking them takes longer than sending the others too ... */
#define FEW_RUNS 8        /* ... unless they are in so few runs */
#define OMITTED_BYTES 512 /* saving fewer is not worth the receiver's work to complete the elements */

_Static_assert(DSM_ENTRY_BYTES == sizeof(struct entry) + MASK_BYTES + DSM_BLOCK, "the largest entry");

static uint64_t padded(uint64_t length) { return (length + 7) & ~UINT64_C(7); }

/* ---- making a diff ---- */

/* Count the runs of changed bytes, but stop above `most`. */
static uint32_t count_runs(const uint64_t *changed, uint32_t most) {
  uint32_t count = 0;
  uint64_t before = 0;
  for (uint32_t i = 0; i < DSM_WORDS && count <= most; i++) {
    uint64_t word = changed[i];
    if (word) count += dsm_bits(word & ~(word << 1 | before));
    before = word >> 63;
  }
  return count;
}

/* List the runs that count_runs counted. */
static void list_runs(const uint64_t *changed, struct run *runs) {
  uint32_t count = 0, end = DSM_BLOCK + 1;
  for (uint32_t i = 0; i < DSM_WORDS; i++) {
    uint64_t word = changed[i];
    while (word) {
      uint32_t low = (uint32_t)__builtin_ctzll(word), length = dsm_run(word >> low);
      if (64 * i + low == end) {
        runs[count - 1].length = (uint16_t)(runs[count - 1].length + length);
      } else {
        runs[count++] = (struct run){(uint16_t)(64 * i + low), (uint16_t)length};
      }
      end = 64 * i + low + length;
      word = dsm_above(word, low + length);
    }
  }
}

/* Write the start of a RUNS entry's body and return its end. */
static uint8_t *write_runs(const uint64_t *changed, uint32_t count, uint8_t *out) {
  struct run runs[MOST_RUNS];
  list_runs(changed, runs);
  uint16_t number = (uint16_t)count;
  memcpy(out, &number, sizeof number);
  memcpy(out + sizeof number, runs, count * sizeof *runs);
  return out + sizeof number + count * sizeof *runs;
}

/* The snapshot lacks the unchanged lines, which equal the twin's. */
static uint8_t *write_block(const struct dsm_changes *changes, const uint8_t *twin, uint8_t *out) {
  for (uint32_t i = 0; i < DSM_WORDS; i++)
    memcpy(out + 64 * i, (changes->masks[i] ? changes->snapshot : twin) + 64 * i, 64);
  return out + DSM_BLOCK;
}

/* Write the mask of a WORDS entry.  False if a word has changed only in part. */
static bool write_word_mask(const uint64_t *changed, uint8_t *out) {
  for (uint32_t i = 0; i < DSM_WORDS; i++) {
    uint64_t firsts = changed[i] & UINT64_C(0x0101010101010101);
    if (firsts * 0xff != changed[i]) return false;
    out[i] = (uint8_t)(firsts * UINT64_C(0x0102040810204080) >> 56);
  }
  return true;
}

/* A worker notes a width before it stores, so load the widths after the frame. */
static uint32_t narrowest(struct dsm_widths widths) {
  __atomic_thread_fence(__ATOMIC_ACQUIRE);
  uint32_t bits = __atomic_load_n(widths.of_page, __ATOMIC_RELAXED) | __atomic_load_n(widths.of_zone, __ATOMIC_RELAXED);
  return bits & 15 ? bits & -bits : 1;
}

/* Extend a mask to whole elements. */
static void widen(const uint64_t *changed, uint32_t width, uint64_t *whole) {
  uint64_t ones = (1u << width) - 1, firsts = UINT64_MAX / ones;
  for (uint32_t i = 0; i < DSM_WORDS; i++) {
    uint64_t mask = changed[i];
    mask |= mask >> 1;
    mask |= mask >> (width >= 4 ? 2 : 0);
    mask = (mask | mask >> (width == 8 ? 4 : 0)) & firsts;
    whole[i] = (mask << width) - mask;
  }
}

/* Extend the changes to whole elements, or leave that to the receiver. */
static void cover_elements(struct dsm_changes *changes, struct dsm_widths widths) {
  uint32_t width = narrowest(widths);
  if (width == 1) return;
  uint64_t whole[DSM_WORDS];
  widen(changes->masks, width, whole);
  uint32_t bytes = dsm_mask_bits((const uint8_t *)whole);
  if (widths.to_complete && changes->bytes < DENSE_BYTES && changes->bytes + MASK_BYTES + OMITTED_BYTES <= bytes) {
    *widths.to_complete = (uint16_t)width;
  } else {
    memcpy(changes->masks, whole, sizeof whole);
    changes->bytes = bytes;
  }
}

uint64_t dsm_diff_block(struct dsm_block at, struct dsm_block next, struct dsm_widths widths, uint64_t block,
                        uint8_t *out) {
  struct dsm_changes changes;
  dsm_take_lines(at, next, &changes);
  if (!changes.bytes) return 0;
  cover_elements(&changes, widths);
  bool is_dense = changes.bytes >= DENSE_BYTES;
  uint32_t most_runs = is_dense ? FEW_RUNS : MOST_RUNS, count;
  uint8_t *body = out + sizeof(struct entry), *end;
  enum encoding encoding;
  if (changes.bytes == DSM_BLOCK) {
    encoding = FULL;
    end = write_block(&changes, at.twin, body);
  } else if ((count = count_runs(changes.masks, most_runs)) <= most_runs) {
    encoding = RUNS;
    end = dsm_gather(changes.masks, changes.snapshot, write_runs(changes.masks, count, body));
  } else if (!is_dense && write_word_mask(changes.masks, body)) {
    encoding = WORDS;
    end = dsm_gather(changes.masks, changes.snapshot, body + WORD_MASK_BYTES);
  } else {
    encoding = is_dense ? DENSE : MASK;
    memcpy(body, changes.masks, MASK_BYTES);
    end = is_dense ? write_block(&changes, at.twin, body + MASK_BYTES)
                   : dsm_gather(changes.masks, changes.snapshot, body + MASK_BYTES);
  }
  struct entry entry = {(uint32_t)block, (uint16_t)encoding, (uint16_t)(end - body)};
  memcpy(out, &entry, sizeof entry);
  uint64_t length = (uint64_t)(end - out);
  memset(end, 0, padded(length) - length);
  return padded(length);
}

uint64_t dsm_entry_max(void) { return DSM_ENTRY_BYTES + DSM_GATHER_EXTRA; }

/* ---- checking a diff ---- */

struct part {
  struct entry entry;
  const uint8_t *body;
  const uint8_t *next;
};

static inline struct part part_at(const uint8_t *at) {
  struct part part;
  memcpy(&part.entry, at, sizeof part.entry);
  part.body = at + sizeof part.entry;
  part.next = at + padded(sizeof part.entry + part.entry.length);
  return part;
}

static bool runs_are_valid(const uint8_t *body, uint32_t length) {
  uint16_t count;
  if (length < sizeof count) return false;
  memcpy(&count, body, sizeof count);
  if (!count || sizeof count + count * sizeof(struct run) > length) return false;
  uint32_t end = 0, bytes = 0;
  for (uint32_t i = 0; i < count; i++) {
    struct run run;
    memcpy(&run, body + sizeof count + i * sizeof run, sizeof run);
    if (!run.length || run.offset + run.length > DSM_BLOCK || (i && run.offset <= end)) return false;
    end = run.offset + run.length;
    bytes += run.length;
  }
  return sizeof count + count * sizeof(struct run) + bytes == length;
}

static void read_word_mask(const uint8_t *body, uint64_t *mask) {
  for (uint32_t i = 0; i < DSM_WORDS; i++) mask[i] = dsm_spread(body[i]);
}

static bool words_are_valid(const uint8_t *body, uint32_t length) {
  uint64_t mask[DSM_WORDS];
  if (length <= WORD_MASK_BYTES) return false;
  read_word_mask(body, mask);
  return WORD_MASK_BYTES + dsm_mask_bits((const uint8_t *)mask) == length;
}

static bool body_is_valid(uint32_t encoding, const uint8_t *body, uint32_t length) {
  switch (encoding) {
    case RUNS: return runs_are_valid(body, length);
    case MASK: return length > MASK_BYTES && MASK_BYTES + dsm_mask_bits(body) == length;
    case FULL: return length == DSM_BLOCK;
    case DENSE: return length == MASK_BYTES + DSM_BLOCK;
    case WORDS: return words_are_valid(body, length);
    default: return false;
  }
}

uint32_t dsm_entry_block(const uint8_t *entry) { return part_at(entry).entry.block; }

uint64_t dsm_entry_bytes(const uint8_t *entry) { return (uint64_t)(part_at(entry).next - entry); }

uint64_t dsm_check_entry(const uint8_t *entry, uint64_t room) {
  if (room < sizeof(struct entry) || dsm_entry_bytes(entry) > room) return 0;
  struct part part = part_at(entry);
  if (!body_is_valid(part.entry.encoding, part.body, part.entry.length)) return 0;
  for (const uint8_t *pad = part.body + part.entry.length; pad < part.next; pad++) {
    if (*pad) return 0;
  }
  return dsm_entry_bytes(entry);
}

/* ---- storing a diff ---- */

static void store_runs(uint8_t *frame, const uint8_t *body) {
  uint16_t count;
  memcpy(&count, body, sizeof count);
  const uint8_t *from = body + sizeof count + count * sizeof(struct run);
  for (uint32_t i = 0; i < count; i++) {
    struct run run;
    memcpy(&run, body + sizeof count + i * sizeof run, sizeof run);
    memcpy(frame + run.offset, from, run.length);
    from += run.length;
  }
}

/* `is_writable` is false for a twin or another block that no worker can write. */
static void store(uint8_t *to, const struct part *part, bool is_writable) {
  const uint8_t *body = part->body;
  uint64_t mask[DSM_WORDS];
  switch (part->entry.encoding) {
    case RUNS: store_runs(to, body); break;
    case MASK: dsm_scatter(body, to, body + MASK_BYTES, body + part->entry.length, is_writable); break;
    case DENSE: dsm_select(body, to, body + MASK_BYTES, is_writable); break;
    case WORDS:
      read_word_mask(body, mask);
      dsm_scatter((const uint8_t *)mask, to, body + WORD_MASK_BYTES, body + part->entry.length, is_writable);
      break;
    default: memcpy(to, body, DSM_BLOCK);
  }
}

static void set_bits(uint64_t *mask, struct run run) {
  for (uint32_t at = run.offset, end = at + run.length; at < end; at = (at | 63) + 1) {
    uint64_t ones = end - at < 64 ? (UINT64_C(1) << (end - at)) - 1 : UINT64_MAX;
    mask[at / 64] |= ones << at % 64;
  }
}

static void changed_bytes(const struct part *part, uint64_t *mask) {
  if (part->entry.encoding == MASK || part->entry.encoding == DENSE) {
    memcpy(mask, part->body, MASK_BYTES);
    return;
  }
  if (part->entry.encoding == WORDS) {
    read_word_mask(part->body, mask);
    return;
  }
  memset(mask, part->entry.encoding == FULL ? 0xff : 0, MASK_BYTES);
  uint16_t count = 0;
  if (part->entry.encoding == RUNS) memcpy(&count, part->body, sizeof count);
  for (uint32_t i = 0; i < count; i++) {
    struct run run;
    memcpy(&run, part->body + sizeof count + i * sizeof run, sizeof run);
    set_bits(mask, run);
  }
}

void dsm_read_entry(const uint8_t *entry, uint32_t *block, uint64_t *mask, uint8_t *values) {
  struct part part = part_at(entry);
  *block = part.entry.block;
  changed_bytes(&part, mask);
  if (values) store(values, &part, false);
}

void dsm_complete_entry(const uint8_t *entry, uint32_t width, const uint8_t *base, uint8_t *out) {
  struct entry whole = {.encoding = DENSE, .length = MASK_BYTES + DSM_BLOCK};
  uint64_t mask[DSM_WORDS];
  dsm_read_entry(entry, &whole.block, mask, memcpy(out + sizeof whole + MASK_BYTES, base, DSM_BLOCK));
  widen(mask, width, mask);
  if (dsm_mask_bits((const uint8_t *)mask) == DSM_BLOCK) {
    whole = (struct entry){whole.block, FULL, DSM_BLOCK};
    memmove(out + sizeof whole, out + sizeof whole + MASK_BYTES, DSM_BLOCK);
  } else {
    memcpy(out + sizeof whole, mask, MASK_BYTES);
  }
  memcpy(out, &whole, sizeof whole);
}

int dsm_find_race(const uint8_t *entry, const uint64_t *mask, const uint64_t *kept, const uint8_t *frame,
                  const uint8_t *twin) {
  uint8_t values[DSM_BLOCK];
  bool has_values = false;
  for (uint32_t i = 0; i < DSM_WORDS; i++) {
    if (!mask[i]) continue;
    uint64_t own = (kept ? kept[i] : 0) | (twin ? dsm_differing(frame + 64 * i, twin + 64 * i) : 0);
    for (uint64_t both = own & mask[i]; both; both &= both - 1) {
      if (!has_values) {
        struct part part = part_at(entry);
        store(memset(values, 0, DSM_BLOCK), &part, false);
        has_values = true;
      }
      uint32_t at = 64 * i + (uint32_t)__builtin_ctzll(both);
      if (values[at] != frame[at]) return (int)at;
    }
  }
  return -1;
}

void dsm_store_entry(const uint8_t *entry, const uint64_t *kept, uint8_t *frame, uint8_t *twin, bool is_writable) {
  struct part part = part_at(entry);
  uint64_t mask[DSM_WORDS], common = 0;
  if (kept) changed_bytes(&part, mask);
  for (uint32_t i = 0; kept && i < DSM_WORDS; i++) {
    common |= mask[i] & kept[i];
    mask[i] &= ~kept[i];
  }
  uint8_t body[MASK_BYTES + DSM_BLOCK];
  if (common) {
    memset(body + MASK_BYTES, 0, DSM_BLOCK);
    store(body + MASK_BYTES, &part, false);
    memcpy(body, mask, MASK_BYTES);
    part = (struct part){.entry = {.encoding = DENSE}, .body = body};
  }
  store(frame, &part, is_writable);
  if (twin) store(twin, &part, false);
}
