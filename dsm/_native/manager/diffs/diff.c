/* Diffs: the bytes that changed in some pages, encoded for another node, which stores them in its frames.
 *
 * A payload is a sequence of entries, one for each block of 4096 bytes that changed, in ascending order:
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
 *
 * Numbers are little-endian.  An unchanged byte is never stored, because the receiver may have another writer's value
 * there.
 *
 * Workers may write while a diff is made or stored:
 *
 *   - To make a diff, each byte of a frame is loaded once.  The loaded value is compared, sent, and stored in the new
 *     twin.  A byte that changes later differs from that twin, so the next diff contains it.
 *   - To store a diff, only the changed bytes of a writable frame are written, never a wider word that was read before.
 */
#include "manager/diffs/diff.h"
#include "manager/diffs/lines.h"
#include "manager/diffs/runs.h"

#include <fcntl.h>

_Static_assert(__BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__, "payloads are sent as they are in memory");

enum encoding { RUNS = 1, MASK = 2, FULL = 3, DENSE = 4 };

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
#define MOST_RUNS 127    /* with more runs, the mask is shorter */
#define DENSE_BYTES 3072 /* packing them and unpacking them takes longer than sending the others too ... */
#define FEW_RUNS 8       /* ... unless they are in so few runs */
#define MOST_ENTRY_BYTES (sizeof(struct entry) + MASK_BYTES + DSM_BLOCK)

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

/* Write the entry of a block and return its size, 0 if nothing changed. */
static uint64_t encode(struct dsm_block at, struct dsm_block next, int keep, uint64_t block, uint8_t *out) {
  struct dsm_changes changes;
  dsm_take_lines(at, next, keep, &changes);
  if (!changes.bytes) return 0;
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

uint64_t dsm_diff_block(struct dsm_block at, struct dsm_block next, uint64_t block, uint8_t *out) {
  return encode(at, next, true, block, out);
}

uint64_t dsm_entry_max(void) { return MOST_ENTRY_BYTES + DSM_GATHER_EXTRA; }

int64_t dsm_diff(uint64_t frames, uint64_t twins, uint64_t pages, uint32_t page_shift, const uint64_t *runs,
                 uint64_t count, int keep, uint64_t *cursor, uint8_t *out, uint64_t room, uint64_t *changed) {
  uint32_t shift = page_shift - DSM_BLOCK_SHIFT; /* from pages to blocks */
  uint64_t used = 0;
  for (; cursor[0] < count; cursor[0]++, cursor[1] = 0) {
    uint64_t page = runs[2 * cursor[0]], length = runs[2 * cursor[0] + 1];
    if (page >= pages || length > pages - page) return -EINVAL;
    uint64_t blocks = length << shift, first = page << shift;
    for (; cursor[1] < blocks; cursor[1]++) {
      if (room - used < MOST_ENTRY_BYTES + DSM_GATHER_EXTRA) return (int64_t)used;
      uint64_t block = first + cursor[1];
      bool ends_run = cursor[1] + 1 == blocks && cursor[0] + 1 < count;
      uint64_t next = ends_run ? runs[2 * cursor[0] + 2] << shift : block + 1;
      uint64_t bytes =
          encode(dsm_block_at(frames, twins, block), dsm_block_at(frames, twins, next), keep, block, out + used);
      if (bytes) dsm_note_page(block >> shift, changed, &cursor[2]);
      used += bytes;
    }
  }
  return (int64_t)used;
}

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

static bool mask_is_valid(const uint8_t *body, uint32_t length) {
  if (length <= MASK_BYTES) return false;
  return MASK_BYTES + dsm_mask_bits(body) == length;
}

static bool body_is_valid(uint32_t encoding, const uint8_t *body, uint32_t length) {
  switch (encoding) {
    case RUNS: return runs_are_valid(body, length);
    case MASK: return mask_is_valid(body, length);
    case FULL: return length == DSM_BLOCK;
    case DENSE: return length == MASK_BYTES + DSM_BLOCK;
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

/* Check a whole payload, which comes from another node, before any of it is used.  Returns 0, or -EBADMSG if it is
 * malformed or has a block at or above `blocks`. */
static int check(const uint8_t *at, uint64_t length, uint64_t blocks) {
  const uint8_t *end = at + length;
  if (!length || length % 8) return -EBADMSG;
  uint64_t lowest = 0;
  while (at < end) {
    struct part part = part_at(at); /* 8 bytes or more are left */
    if (part.entry.block < lowest || part.entry.block >= blocks) return -EBADMSG;
    if (!dsm_check_entry(at, (uint64_t)(end - at))) return -EBADMSG;
    lowest = (uint64_t)part.entry.block + 1;
    at = part.next;
  }
  return 0;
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
  switch (part->entry.encoding) {
    case RUNS: store_runs(to, body); break;
    case MASK: dsm_scatter(body, to, body + MASK_BYTES, body + part->entry.length, is_writable); break;
    case DENSE: dsm_select(body, to, body + MASK_BYTES, is_writable); break;
    default: memcpy(to, body, DSM_BLOCK);
  }
}

#define FAULT_AROUND_BYTES 65536 /* by default, the kernel maps this much of a file at a read fault */

/* Allocate frames [page, end) and map them in this process.  That takes 2 us a page, while a store into a hole takes 6
 * us.  A failure does no harm. */
static void prepare(uint64_t frames, int frames_fd, uint32_t page_shift, uint64_t page, uint64_t end) {
  uint64_t at = page << page_shift, bytes = (end - page) << page_shift;
  if (bytes <= DSM_FEW_BYTES) return;
  off_t hole = lseek(frames_fd, (off_t)at, SEEK_HOLE);
  if (hole < 0) return;
  if ((uint64_t)hole >= at + bytes) {
    /* Most such frames are mapped already, and madvise would still visit each of them. */
    for (uint64_t offset = 0; offset < bytes; offset += FAULT_AROUND_BYTES)
      (void)*(volatile char *)(frames + at + offset);
  } else if (fallocate(frames_fd, FALLOC_FL_KEEP_SIZE, (off_t)at, (off_t)bytes) == 0) {
    dsm_populate((void *)(frames + at), bytes, true);
  }
}

/* Prepare the frames to which this process has not stored before. */
static void prepare_new(uint64_t frames, int frames_fd, uint32_t page_shift, uint8_t *prepared, const uint8_t *payload,
                        uint64_t length, struct dsm_selection selection) {
  uint32_t shift = page_shift - DSM_BLOCK_SHIFT;
  uint64_t low = 0, end = 0;
  for (const uint8_t *at = payload; at < payload + length;) {
    struct part part = part_at(at);
    uint64_t page = part.entry.block >> shift;
    at = part.next;
    if (prepared[page] || !dsm_is_selected(&selection, page)) continue;
    prepared[page] = 1;
    if (page != end) {
      prepare(frames, frames_fd, page_shift, low, end);
      low = page;
    }
    end = page + 1;
  }
  prepare(frames, frames_fd, page_shift, low, end);
}

int dsm_patch(uint64_t frames, int frames_fd, uint64_t pages, uint32_t page_shift, uint8_t *prepared,
              const uint8_t *payload, uint64_t length, const uint64_t *runs, uint64_t count) {
  uint32_t shift = page_shift - DSM_BLOCK_SHIFT;
  int result = check(payload, length, pages << shift);
  if (result < 0) return result;
  struct dsm_selection selection = {runs, runs + 2 * count};
  prepare_new(frames, frames_fd, page_shift, prepared, payload, length, selection);
  for (const uint8_t *at = payload; at < payload + length;) {
    struct part part = part_at(at);
    if (dsm_is_selected(&selection, part.entry.block >> shift)) {
      store((uint8_t *)(frames + ((uint64_t)part.entry.block << DSM_BLOCK_SHIFT)), &part, true);
    }
    at = part.next;
  }
  return 0;
}

void dsm_patch_twins(uint64_t twins, const uint8_t *states, uint32_t page_shift, const uint8_t *payload,
                     uint64_t length, const uint64_t *runs, uint64_t count) {
  struct dsm_selection selection = {runs, runs + 2 * count};
  for (const uint8_t *at = payload; at < payload + length;) {
    struct part part = part_at(at);
    uint64_t page = part.entry.block >> (page_shift - DSM_BLOCK_SHIFT);
    uint8_t *twin = (uint8_t *)(twins + ((uint64_t)part.entry.block << DSM_BLOCK_SHIFT));
    at = part.next;
    if (states[page] != DSM_TWIN_LIVE || !dsm_is_selected(&selection, page)) continue;
    store(twin, &part, false);
  }
}

/* ---- selecting and listing pages ---- */

int64_t dsm_patch_select(uint64_t pages, uint32_t page_shift, const uint8_t *payload, uint64_t length,
                         const uint64_t *runs, uint64_t count, uint8_t *out) {
  uint32_t shift = page_shift - DSM_BLOCK_SHIFT;
  int result = check(payload, length, pages << shift);
  if (result < 0) return result;
  struct dsm_selection selection = {runs, runs + 2 * count};
  uint64_t used = 0;
  for (const uint8_t *at = payload; at < payload + length;) {
    struct part part = part_at(at);
    if (dsm_is_selected(&selection, part.entry.block >> shift)) {
      memcpy(out + used, at, (size_t)(part.next - at));
      used += (uint64_t)(part.next - at);
    }
    at = part.next;
  }
  return (int64_t)used;
}

int64_t dsm_patch_runs(uint64_t pages, uint32_t page_shift, const uint8_t *payload, uint64_t length, uint64_t *runs) {
  uint32_t shift = page_shift - DSM_BLOCK_SHIFT;
  int result = check(payload, length, pages << shift);
  if (result < 0) return result;
  uint64_t count = 0;
  for (const uint8_t *at = payload; at < payload + length;) {
    struct part part = part_at(at);
    dsm_note_page(part.entry.block >> shift, runs, &count);
    at = part.next;
  }
  return (int64_t)count;
}

/* ---- single entries ---- */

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
  memset(mask, part->entry.encoding == FULL ? 0xff : 0, MASK_BYTES);
  uint16_t count = 0;
  if (part->entry.encoding == RUNS) memcpy(&count, part->body, sizeof count);
  for (uint32_t i = 0; i < count; i++) {
    struct run run;
    memcpy(&run, part->body + sizeof count + i * sizeof run, sizeof run);
    set_bits(mask, run);
  }
}

const uint8_t *dsm_read_entry(const uint8_t *entry, uint32_t *block, uint64_t *mask, uint8_t *values) {
  struct part part = part_at(entry);
  *block = part.entry.block;
  changed_bytes(&part, mask);
  if (values) store(values, &part, false);
  return part.next;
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
