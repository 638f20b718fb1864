/* The inner loops of diffs (diff.c), on 64 bytes at a time, with vector instructions if the processor has them.
 *
 * A mask of 64 bits selects some of 64 bytes.  Only selected bytes are stored, because workers may be writing the
 * others.  With DSM_PLAIN, no vector instructions are used; the tests compare both versions.
 */
#ifndef DSM_SIMD_H
#define DSM_SIMD_H

#include "common/signal_safe/os.h"
#include "manager/diffs/diff.h"

#define DSM_WORDS (DSM_BLOCK / 64) /* 64-bit words in a block's mask */

#if defined(__x86_64__) && !defined(DSM_PLAIN)
#define DSM_X86 1
#include <immintrin.h>
#endif

static inline uint64_t dsm_bits_by_byte(uint64_t word) {
  word -= word >> 1 & UINT64_C(0x5555555555555555);
  word = (word & UINT64_C(0x3333333333333333)) + (word >> 2 & UINT64_C(0x3333333333333333));
  return (word + (word >> 4)) & UINT64_C(0x0f0f0f0f0f0f0f0f);
}

static inline uint32_t dsm_bits(uint64_t word) {
  return (uint32_t)(dsm_bits_by_byte(word) * UINT64_C(0x0101010101010101) >> 56);
}

/* Count the bits of a block's mask, which may have any alignment.  Compilers vectorize this loop. */
static inline uint32_t dsm_mask_bits(const uint8_t *mask) {
  uint64_t sums = 0; /* four sums of 16 bits */
  for (size_t i = 0; i < DSM_WORDS; i++) {
    uint64_t word;
    memcpy(&word, mask + 8 * i, sizeof word);
    word = dsm_bits_by_byte(word);
    sums += (word + (word >> 8)) & UINT64_C(0x00ff00ff00ff00ff);
  }
  return (uint32_t)(sums * UINT64_C(0x0001000100010001) >> 48);
}

/* Return the length of the run of ones that begins at the lowest bit. */
static inline uint32_t dsm_run(uint64_t word) { return ~word ? (uint32_t)__builtin_ctzll(~word) : 64; }

/* Clear the lowest `count` bits, 1 to 64. */
static inline uint64_t dsm_above(uint64_t word, uint32_t count) { return count == 64 ? 0 : word & UINT64_MAX << count; }

/* Return a mask of the bytes of `word` that are not zero. */
static inline uint64_t dsm_nonzero(uint64_t word) {
  const uint64_t low = UINT64_C(0x7f7f7f7f7f7f7f7f);
  return ((((word & low) + low) | word) >> 7 & UINT64_C(0x0101010101010101)) * UINT64_C(0x0102040810204080) >> 56;
}

/* Turn each of 8 bits into a byte that is 0 or 0xff. */
static inline uint64_t dsm_spread(uint8_t mask) {
  uint64_t bits = mask * UINT64_C(0x0101010101010101) & UINT64_C(0x8040201008040201); /* bit b in byte b */
  return ((bits + UINT64_C(0x7f7f7f7f7f7f7f7f)) >> 7 & UINT64_C(0x0101010101010101)) * 0xff;
}

/* The processor's own prefetching stops at the end of a page.  A prefetch never faults. */
static inline void dsm_prefetch_next_block(const uint8_t *at) {
  __builtin_prefetch((const void *)((uintptr_t)at + DSM_BLOCK));
}

/* Compare 64 bytes of a frame with its twin and return the mask of those that differ.  If any does, the loaded bytes
 * are stored in `snapshot`, and in the twin.  Each byte of the frame is loaded once, hence `volatile`. */
#ifdef DSM_X86
static inline uint64_t dsm_take(const uint8_t *frame, uint8_t *twin, uint8_t *snapshot) {
  __m128i now[4];
  uint64_t same = 0;
#pragma GCC unroll 4
  for (int i = 0; i < 4; i++) {
    now[i] = ((const volatile __m128i *)(const void *)frame)[i];
    __m128i equal = _mm_cmpeq_epi8(now[i], ((const __m128i *)(const void *)twin)[i]);
    same |= (uint64_t)(uint32_t)_mm_movemask_epi8(equal) << 16 * i;
  }
  if (~same == 0) return 0;
#pragma GCC unroll 4
  for (int i = 0; i < 4; i++) ((__m128i *)(void *)snapshot)[i] = ((__m128i *)(void *)twin)[i] = now[i];
  return ~same;
}

/* Like dsm_take, but only compare. */
static inline uint64_t dsm_differing(const uint8_t *frame, const uint8_t *twin) {
  uint64_t same = 0;
#pragma GCC unroll 4
  for (int i = 0; i < 4; i++) {
    __m128i equal = _mm_cmpeq_epi8(((const __m128i *)(const void *)frame)[i], ((const __m128i *)(const void *)twin)[i]);
    same |= (uint64_t)(uint32_t)_mm_movemask_epi8(equal) << 16 * i;
  }
  return ~same;
}
#else

static inline uint64_t dsm_take(const uint8_t *frame, uint8_t *twin, uint8_t *snapshot) {
  uint64_t now[8], old[8], different = 0;
  memcpy(old, twin, sizeof old);
  for (int i = 0; i < 8; i++) {
    now[i] = ((const volatile uint64_t *)(const void *)frame)[i];
    different |= now[i] ^ old[i];
  }
  if (!different) return 0;
  uint64_t changed = 0;
  for (int i = 0; i < 8; i++) changed |= dsm_nonzero(now[i] ^ old[i]) << 8 * i;
  memcpy(snapshot, now, sizeof now);
  memcpy(twin, now, sizeof now);
  return changed;
}

static inline uint64_t dsm_differing(const uint8_t *frame, const uint8_t *twin) {
  uint64_t now[8], old[8], changed = 0;
  memcpy(now, frame, sizeof now);
  memcpy(old, twin, sizeof old);
  for (int i = 0; i < 8; i++) changed |= dsm_nonzero(now[i] ^ old[i]) << 8 * i;
  return changed;
}
#endif

/* How to copy the selected bytes of an 8-byte word: with 8 / width moves of `width` bytes, which may overlap or repeat.
 * They are as wide as possible, so they never split an element.  The width rarely varies within an array, so unlike a
 * loop over runs, these moves cause few mispredicted branches. */
struct dsm_moves {
  _Alignas(32) uint8_t width; /* 8, 4, 2 or 1; 0 if no byte is selected */
  uint8_t bytes;              /* number of selected bytes */
  uint8_t spread[8];          /* offset of each move in the word ... */
  uint8_t packed[8];          /* ... and among the selected bytes */
};
static struct dsm_moves dsm_moves_by_mask[256];

/* Choose moves of one width.  Return false if they cannot cover exactly the selected bytes. */
static bool dsm_choose_moves(uint32_t mask, uint32_t width, struct dsm_moves *moves) {
  uint32_t left = mask, ones = (1u << width) - 1, at = 0;
  for (uint32_t i = 0; i < 8 / width; i++) {
    if (left) at = (uint32_t)__builtin_ctz(left);
    while ((mask >> at & ones) != ones) {
      if (at-- == 0) return false;
    }
    moves->spread[i] = (uint8_t)at;
    moves->packed[i] = (uint8_t)dsm_bits(mask & ((1u << at) - 1));
    left &= ~(ones << at);
  }
  moves->width = (uint8_t)width;
  moves->bytes = (uint8_t)dsm_bits(mask);
  return !left;
}

__attribute__((constructor)) static void dsm_choose_all_moves(void) {
  for (uint32_t mask = 1; mask < 256; mask++) {
    for (uint32_t width = 8; !dsm_choose_moves(mask, width, &dsm_moves_by_mask[mask]);) width /= 2;
  }
}

__attribute__((always_inline)) static inline void dsm_move(uint32_t width, uint8_t *to, const uint8_t *to_offsets,
                                                           const uint8_t *from, const uint8_t *from_offsets) {
  if (width == 8) {
    memcpy(to, from, 8);
  } else if (width == 4) {
#pragma GCC unroll 2
    for (int i = 0; i < 2; i++) memcpy(to + to_offsets[i], from + from_offsets[i], 4);
  } else if (width == 2) {
#pragma GCC unroll 4
    for (int i = 0; i < 4; i++) memcpy(to + to_offsets[i], from + from_offsets[i], 2);
  } else if (width == 1) {
#pragma GCC unroll 8
    for (int i = 0; i < 8; i++) to[to_offsets[i]] = from[from_offsets[i]];
  }
}

/* Return whether no two selected bytes are neighbours.  It is then faster to move single bytes. */
static inline bool dsm_is_sparse(uint64_t word) { return !(word & word << 1); }

#define DSM_GATHER_EXTRA 64 /* dsm_gather may overwrite this many bytes after those that it appends */

/* Append the changed bytes of a block to `out` and return the new end. */
static inline uint8_t *dsm_gather_plain(const uint64_t *changed, const uint8_t *snapshot, uint8_t *out) {
  for (uint32_t i = 0; i < DSM_WORDS; i++, snapshot += 64) {
    uint64_t word = changed[i];
    if (dsm_is_sparse(word)) {
      for (; word; word &= word - 1) *out++ = snapshot[__builtin_ctzll(word)];
      continue;
    }
    for (uint32_t at = 0; at < 64; at += 8, word >>= 8) {
      const struct dsm_moves *moves = &dsm_moves_by_mask[word & 255];
      dsm_move(moves->width, out, moves->packed, snapshot + at, moves->spread);
      out += moves->bytes;
    }
  }
  return out;
}

/* Store the selected bytes of 64, given at `from`, and return the end of those. */
static inline const uint8_t *dsm_scatter_line(uint64_t word, uint8_t *line, const uint8_t *from) {
  if (dsm_is_sparse(word)) {
    for (; word; word &= word - 1) line[__builtin_ctzll(word)] = *from++;
    return from;
  }
#pragma GCC unroll 8
  for (uint32_t at = 0; at < 64; at += 8, word >>= 8) {
    const struct dsm_moves *moves = &dsm_moves_by_mask[word & 255];
    dsm_move(moves->width, line + at, moves->spread, from, moves->packed);
    from += moves->bytes;
  }
  return from;
}

/* Store the changed bytes of a block, given at `from`.  `mask` may have any alignment. */
static inline void dsm_scatter_plain(const uint8_t *mask, uint8_t *frame, const uint8_t *from) {
  for (uint32_t i = 0; i < DSM_WORDS; i++, frame += 64) {
    uint64_t word;
    memcpy(&word, mask + 8 * i, sizeof word);
    if (!word) continue;
    dsm_prefetch_next_block(frame);
    from = dsm_scatter_line(word, frame, from);
  }
}

/* Like dsm_scatter_plain, but `from` is a whole block. */
static inline void dsm_select_plain(const uint8_t *mask, uint8_t *frame, const uint8_t *from) {
  for (uint32_t i = 0; i < DSM_WORDS; i++, frame += 64, from += 64, mask += 8) {
    dsm_prefetch_next_block(frame);
#pragma GCC unroll 8
    for (size_t word = 0; word < 8; word++) {
      const struct dsm_moves *moves = &dsm_moves_by_mask[mask[word]];
      dsm_move(moves->width, frame + 8 * word, moves->spread, from + 8 * word, moves->spread);
    }
  }
}

#ifdef DSM_X86
#define DSM_AVX2 __attribute__((target("avx2,popcnt")))

/* For each mask of 8 bits, the offsets of the selected bytes. */
static uint8_t dsm_shuffles[256][8];

__attribute__((constructor)) static void dsm_choose_shuffles(void) {
  for (uint32_t mask = 1; mask < 256; mask++) {
    for (uint32_t left = mask, i = 0; left; left &= left - 1) dsm_shuffles[mask][i++] = (uint8_t)__builtin_ctz(left);
  }
}

DSM_AVX2 static uint8_t *dsm_gather_avx2(const uint64_t *changed, const uint8_t *snapshot, uint8_t *out) {
  for (uint32_t i = 0; i < DSM_WORDS; i++, snapshot += 64) {
    if (!changed[i]) continue;
    if (changed[i] == UINT64_MAX) {
      out = (uint8_t *)memcpy(out, snapshot, 64) + 64;
      continue;
    }
#pragma GCC unroll 8
    for (size_t word = 0; word < 8; word++) {
      uint64_t bits = ((const uint8_t *)&changed[i])[word];
      __m128i bytes = _mm_loadl_epi64((const void *)(snapshot + 8 * word));
      _mm_storel_epi64((void *)out, _mm_shuffle_epi8(bytes, _mm_loadl_epi64((const void *)dsm_shuffles[bits])));
      out += __builtin_popcountll(bits);
    }
  }
  return out;
}

/* Turn each of 32 bits into a byte that is 0 or -1. */
DSM_AVX2 static inline __m256i dsm_bytes_of(uint32_t bits) {
  const int64_t ones = 0x0101010101010101;
  __m256i own = _mm256_shuffle_epi8(_mm256_set1_epi32((int)bits), _mm256_setr_epi64x(0, ones, 2 * ones, 3 * ones));
  __m256i bit = _mm256_set1_epi64x((int64_t)UINT64_C(0x8040201008040201));
  return _mm256_cmpeq_epi8(_mm256_and_si256(own, bit), bit);
}

/* Move packed bytes to the `selected` places.  A shuffle works within lanes of 16 bytes, so a byte's source is the
 * number of selected bytes before it in its lane. */
DSM_AVX2 static inline __m256i dsm_expand(__m256i packed, __m256i selected) {
  __m256i sums = _mm256_add_epi8(selected, _mm256_bslli_epi128(selected, 1));
  sums = _mm256_add_epi8(sums, _mm256_bslli_epi128(sums, 2));
  sums = _mm256_add_epi8(sums, _mm256_bslli_epi128(sums, 4));
  sums = _mm256_add_epi8(sums, _mm256_bslli_epi128(sums, 8));
  return _mm256_shuffle_epi8(packed, _mm256_sub_epi8(selected, sums));
}

DSM_AVX2 static inline void dsm_blend_vector(uint8_t *to, __m256i bytes, __m256i selected) {
  _mm256_storeu_si256((void *)to, _mm256_blendv_epi8(_mm256_loadu_si256((const void *)to), bytes, selected));
}

/* A load may pass the selected bytes, so the last lines use plain moves. */
DSM_AVX2 static void dsm_scatter_unshared_avx2(const uint8_t *mask, uint8_t *to, const uint8_t *from,
                                               const uint8_t *end) {
  for (uint32_t i = 0; i < DSM_WORDS; i++, to += 64) {
    uint64_t word;
    memcpy(&word, mask + 8 * i, sizeof word);
    if (!word) continue;
    dsm_prefetch_next_block(to);
    if (end - from < 64) {
      from = dsm_scatter_line(word, to, from);
      continue;
    }
#pragma GCC unroll 2
    for (uint32_t at = 0; at < 64; at += 32) {
      uint32_t bits = (uint32_t)(word >> at);
      __m256i low = _mm256_castsi128_si256(_mm_loadu_si128((const void *)from)), selected = dsm_bytes_of(bits);
      __m128i high = _mm_loadu_si128((const void *)(from + __builtin_popcount(bits & UINT16_MAX)));
      dsm_blend_vector(to + at, dsm_expand(_mm256_inserti128_si256(low, high, 1), selected), selected);
      from += __builtin_popcount(bits);
    }
  }
}

DSM_AVX2 static void dsm_select_unshared_avx2(const uint8_t *mask, uint8_t *to, const uint8_t *from) {
  for (uint32_t at = 0; at < DSM_BLOCK; at += 32) {
    uint32_t bits;
    memcpy(&bits, mask + at / 8, sizeof bits);
    dsm_prefetch_next_block(to + at);
    dsm_blend_vector(to + at, _mm256_loadu_si256((const void *)(from + at)), dsm_bytes_of(bits));
  }
}

/* Masks for vectors of 32 bytes.  Wider vectors would slow down the first processors that have them. */
#define DSM_BYTE_MASKS __attribute__((target("avx512bw,avx512vl,popcnt,bmi2")))

static inline bool dsm_has_byte_masks(void) {
  return __builtin_cpu_supports("avx512bw") && __builtin_cpu_supports("avx512vl") && __builtin_cpu_supports("bmi2");
}

/* Load as many bytes as `selected` has bits, and advance `from`. */
DSM_BYTE_MASKS static inline __m128i dsm_load_lane(uint32_t selected, const uint8_t **from) {
  uint32_t count = (uint32_t)__builtin_popcount(selected);
  *from += count;
  return _mm_maskz_loadu_epi8((uint16_t)_bzhi_u32(UINT32_MAX, count), *from - count);
}

DSM_BYTE_MASKS static void dsm_scatter_masked(const uint8_t *mask, uint8_t *frame, const uint8_t *from) {
  for (uint32_t i = 0; i < 2 * DSM_WORDS; i++, frame += 32) {
    uint32_t word;
    memcpy(&word, mask + 4 * i, sizeof word);
    if (!word) continue;
    dsm_prefetch_next_block(frame);
    __m256i bytes = _mm256_castsi128_si256(dsm_load_lane(word & UINT16_MAX, &from));
    bytes = _mm256_inserti128_si256(bytes, dsm_load_lane(word >> 16, &from), 1);
    _mm256_mask_storeu_epi8(frame, word, dsm_expand(bytes, _mm256_movm_epi8(word)));
  }
}

DSM_BYTE_MASKS static void dsm_select_masked(const uint8_t *mask, uint8_t *frame, const uint8_t *from) {
  for (uint32_t at = 0; at < DSM_BLOCK; at += 32) {
    uint32_t bits;
    memcpy(&bits, mask + at / 8, sizeof bits);
    dsm_prefetch_next_block(frame + at);
    _mm256_mask_storeu_epi8(frame + at, bits, _mm256_loadu_si256((const void *)(from + at)));
  }
}

#define DSM_AVX512 __attribute__((target("avx512f,avx512bw,avx512vbmi2,popcnt")))

/* Return whether the processor has instructions that move the bytes selected by a mask. */
static inline bool dsm_has_avx512(void) {
  return __builtin_cpu_supports("avx512bw") && __builtin_cpu_supports("avx512vbmi2");
}

DSM_AVX512 static uint8_t *dsm_gather_avx512(const uint64_t *changed, const uint8_t *snapshot, uint8_t *out) {
  for (uint32_t i = 0; i < DSM_WORDS; i++, snapshot += 64) {
    if (!changed[i]) continue;
    _mm512_storeu_si512((void *)out, _mm512_maskz_compress_epi8(changed[i], _mm512_loadu_si512(snapshot)));
    out += __builtin_popcountll(changed[i]);
  }
  return out;
}

DSM_AVX512 static void dsm_scatter_avx512(const uint8_t *mask, uint8_t *frame, const uint8_t *from) {
  for (uint32_t i = 0; i < DSM_WORDS; i++, frame += 64) {
    uint64_t word;
    memcpy(&word, mask + 8 * i, sizeof word);
    if (!word) continue;
    dsm_prefetch_next_block(frame);
    uint32_t count = (uint32_t)__builtin_popcountll(word);
    /* Bytes outside the mask are neither read nor written, even if they are inaccessible. */
    __m512i bytes = _mm512_maskz_loadu_epi8(count == 64 ? UINT64_MAX : (UINT64_C(1) << count) - 1, from);
    _mm512_mask_storeu_epi8(frame, word, _mm512_maskz_expand_epi8(word, bytes));
    from += count;
  }
}
#endif

static inline uint8_t *dsm_gather(const uint64_t *changed, const uint8_t *snapshot, uint8_t *out) {
#ifdef DSM_X86
  if (dsm_has_avx512()) return dsm_gather_avx512(changed, snapshot, out);
  if (__builtin_cpu_supports("avx2")) return dsm_gather_avx2(changed, snapshot, out);
#endif
  return dsm_gather_plain(changed, snapshot, out);
}

/* Store the packed bytes [from, end) at their places.  If no worker can write to the block, whole vectors may be
 * stored, which is faster without AVX-512. */
static inline void dsm_scatter(const uint8_t *mask, uint8_t *to, const uint8_t *from, const uint8_t *end,
                               bool is_writable) {
#ifdef DSM_X86
  if (dsm_has_avx512()) {
    dsm_scatter_avx512(mask, to, from);
  } else if (dsm_has_byte_masks()) {
    dsm_scatter_masked(mask, to, from);
  } else if (!is_writable && __builtin_cpu_supports("avx2")) {
    dsm_scatter_unshared_avx2(mask, to, from, end);
  } else {
    dsm_scatter_plain(mask, to, from);
  }
#else
  (void)end, (void)is_writable;
  dsm_scatter_plain(mask, to, from);
#endif
}

/* Like dsm_scatter, but `from` is a whole block. */
static inline void dsm_select(const uint8_t *mask, uint8_t *to, const uint8_t *from, bool is_writable) {
#ifdef DSM_X86
  if (dsm_has_byte_masks()) {
    dsm_select_masked(mask, to, from);
  } else if (!is_writable && __builtin_cpu_supports("avx2")) {
    dsm_select_unshared_avx2(mask, to, from);
  } else {
    dsm_select_plain(mask, to, from);
  }
#else
  (void)is_writable;
  dsm_select_plain(mask, to, from);
#endif
}

#endif
