/* Compares a block with its twin, in lines of 64 bytes (diff.c). */
#ifndef DSM_LINES_H
#define DSM_LINES_H

#include "manager/diffs/simd.h"

/* The changes of a block. */
struct dsm_changes {
  _Alignas(64) uint8_t snapshot[DSM_BLOCK]; /* valid only in the changed lines */
  uint64_t masks[DSM_WORDS];
  uint32_t bytes; /* the number of changed bytes */
};

typedef uint64_t dsm_take_t(const uint8_t *frame, uint8_t *twin, uint8_t *snapshot);

__attribute__((always_inline)) static inline void dsm_take_lines_with(dsm_take_t *take, struct dsm_block at,
                                                                      struct dsm_block next, struct dsm_changes *out) {
  uint32_t bytes = 0;
  for (uint32_t i = 0; i < DSM_WORDS; i++) {
    __builtin_prefetch(next.frame + 64 * i, 0, 2);
    __builtin_prefetch(next.twin + 64 * i, 0, 2);
    uint64_t mask = out->masks[i] = take(at.frame + 64 * i, at.twin + 64 * i, out->snapshot + 64 * i);
    if (mask) bytes += (uint32_t)__builtin_popcountll(mask);
  }
  out->bytes = bytes;
}

#ifdef DSM_X86
DSM_AVX2 static inline uint64_t dsm_take_avx2(const uint8_t *frame, uint8_t *twin, uint8_t *snapshot) {
  const volatile __m256i *now = (const void *)frame;
  __m256i *old = (void *)twin, low = now[0], high = now[1];
  uint64_t same = (uint32_t)_mm256_movemask_epi8(_mm256_cmpeq_epi8(low, old[0]));
  same |= (uint64_t)(uint32_t)_mm256_movemask_epi8(_mm256_cmpeq_epi8(high, old[1])) << 32;
  if (~same == 0) return 0;
  _mm256_storeu_si256((void *)snapshot, low);
  _mm256_storeu_si256((void *)(snapshot + 32), high);
  old[0] = low;
  old[1] = high;
  return ~same;
}

DSM_AVX2 static void dsm_take_lines_avx2(struct dsm_block at, struct dsm_block next, struct dsm_changes *out) {
  dsm_take_lines_with(dsm_take_avx2, at, next, out);
}
#endif

/* Apply dsm_take to each line of a block.  Prefetch the next one. */
static inline void dsm_take_lines(struct dsm_block at, struct dsm_block next, struct dsm_changes *out) {
#ifdef DSM_X86
  if (__builtin_cpu_supports("avx2")) {
    dsm_take_lines_avx2(at, next, out);
    return;
  }
#endif
  dsm_take_lines_with(dsm_take, at, next, out);
}

#endif
