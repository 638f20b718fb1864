/* Finds the bytes that this node's workers have changed, as one mask for each block. */
#include "common/races.h"
#include "common/rows.h"
#include "manager/diffs/diff.h"
#include "manager/diffs/simd.h"

uint64_t dsm_changes_in_rows(const struct dsm_piece *pieces, uint64_t count, uint32_t places, struct dsm_change *out) {
  uint64_t found = 0;
  for (const struct dsm_piece *piece = pieces; piece < pieces + count; piece++) {
    for (uint64_t at = piece->offset, end = at + piece->count; at < end; at = (at | 63) + 1) {
      uint32_t block = (uint32_t)(at >> DSM_BLOCK_SHIFT);
      if (!found || out[found - 1].block != block) out[found++] = (struct dsm_change){.block = block, .places = places};
      uint64_t ones = end - at < 64 ? (UINT64_C(1) << (end - at)) - 1 : UINT64_MAX;
      out[found - 1].mask[at / 64 % DSM_WORDS] |= ones << at % 64;
    }
  }
  return found;
}

void dsm_place_changes(struct dsm_change *changes, uint64_t count, const uint16_t *places, uint32_t page_shift) {
  for (struct dsm_change *it = changes; it < changes + count; it++)
    it->places = places[it->block >> (page_shift - DSM_BLOCK_SHIFT)];
}

/* Store the bytes of `value` that have a bit in `bits`.  Returns the bits of those that differed from the twin.
 * Comparing and storing are one atomic step, or a worker's write between them would vanish without a trace. */
static uint8_t replace_bytes(uint64_t *frame, uint64_t twin, uint64_t value, uint8_t bits) {
  uint64_t chosen = dsm_spread(bits);
  uint64_t old = __atomic_load_n(frame, __ATOMIC_RELAXED);
  value &= chosen;
  while (!__atomic_compare_exchange_n(frame, &old, (old & ~chosen) | value, true, __ATOMIC_RELAXED, __ATOMIC_RELAXED)) {
  }
  return (uint8_t)dsm_nonzero((old ^ twin) & chosen);
}

/* An atomic step waits for all earlier loads and stores, so the loop avoids both misses and other stores. */
bool dsm_replace_block(uint64_t *frame, uint64_t *twin, const uint64_t *values, uint64_t *mask) {
  uint64_t stored[DSM_WORDS];
  memcpy(stored, mask, sizeof stored);
  for (uint32_t line = 0; line < DSM_WORDS; line++) {
    if (!mask[line]) continue;
    __builtin_prefetch(frame + 8 * line, 1);
    __builtin_prefetch(twin + 8 * line, 1);
  }
  uint64_t any = 0;
  for (uint32_t line = 0; line < DSM_WORDS; line++) {
    uint64_t overwritten = 0;
    for (uint64_t bits = mask[line], i = 8 * line; bits; bits >>= 8, i++) {
      if (bits & 0xff) overwritten |= (uint64_t)replace_bytes(frame + i, twin[i], values[i], bits & 0xff) << i % 8 * 8;
    }
    any |= mask[line] = overwritten;
  }
  dsm_select((const uint8_t *)stored, (uint8_t *)twin, (const uint8_t *)values, false);
  return any;
}
