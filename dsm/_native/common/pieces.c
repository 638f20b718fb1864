/* Loops over pieces: checking, copying and adding them. */
#include "common/rows.h"
#include "common/signal_safe/os.h"
#include "shim.h"

#define LINE_BYTES 64
#define PREFETCH_DISTANCE 8 /* in pieces */
#define WALK_PIECES 16      /* prefetches of different pages in a row let their page table walks overlap */
#define PREFETCH_BYTES 512  /* the processor continues a longer piece by itself */

uint64_t dsm_pieces_renumber(struct dsm_piece *pieces, uint64_t count) {
  uint64_t items = 0;
  for (uint64_t i = 0; i < count; items += pieces[i++].count) pieces[i].at = (uint32_t)items;
  return items;
}

int dsm_pieces_fit(const struct dsm_piece *pieces, uint64_t count, uint64_t region_bytes, uint64_t item_bytes,
                   uint64_t values) {
  uint64_t end = 0;
  for (const struct dsm_piece *piece = pieces; piece < pieces + count; piece++) {
    if (!piece->count || piece->offset >= region_bytes || piece->at < end) return false;
    if (piece->offset % DSM_PIECE_BYTES + piece->count * item_bytes > DSM_PIECE_BYTES) return false;
    end = (uint64_t)piece->at + piece->count;
  }
  return count && count <= DSM_BATCH_PIECES && end <= values;
}

void dsm_pieces_pack(const struct dsm_piece *pieces, uint64_t count, uint64_t value_bytes, const char *data,
                     char *packed) {
  for (uint64_t i = 0; i < count; i++) {
    packed = mempcpy(packed, data + pieces[i].at * value_bytes, pieces[i].count * value_bytes);
  }
}

void dsm_pieces_unpack(const struct dsm_piece *pieces, uint64_t count, char *data, const char *packed) {
  for (uint64_t i = 0; i < count; packed += pieces[i++].count) memcpy(data + pieces[i].at, packed, pieces[i].count);
}

/* Return the address of piece `i`, and prefetch later ones. */
static inline uint64_t locate(const struct dsm_piece *pieces, uint64_t count, uint64_t i, uint64_t frames,
                              uint64_t item_bytes) {
  for (uint64_t k = i + WALK_PIECES; i % WALK_PIECES == 0 && k < i + 2 * WALK_PIECES && k < count; k++) {
    __builtin_prefetch((const void *)(frames + pieces[k].offset), 0, 2);
  }
  const struct dsm_piece *later = &pieces[i + PREFETCH_DISTANCE < count ? i + PREFETCH_DISTANCE : i];
  for (uint64_t at = 0; at < later->count * item_bytes && at < PREFETCH_BYTES; at += LINE_BYTES) {
    __builtin_prefetch((const void *)(frames + later->offset + at), 0, 2);
  }
  return frames + pieces[i].offset;
}

void dsm_pieces_note_widths(const struct dsm_piece *pieces, uint64_t count, uint64_t item_bytes, uint8_t *widths,
                            uint32_t page_shift) {
  for (const struct dsm_piece *piece = pieces; piece < pieces + count; piece++) {
    uint64_t offsets = piece->offset | piece->count * item_bytes | 8;
    uint8_t width = (uint8_t)(offsets & -offsets), *noted = &widths[piece->offset >> page_shift];
    if (!(__atomic_load_n(noted, __ATOMIC_RELAXED) & (2 * width - 1)))
      __atomic_fetch_or(noted, width, __ATOMIC_SEQ_CST);
  }
}

/* An aligned load or store of a vector tears none of its words. */
typedef uint64_t vector __attribute__((vector_size(16)));
typedef vector unaligned_vector __attribute__((aligned(1)));

void dsm_pieces_copy(const struct dsm_piece *pieces, uint64_t count, uint64_t frames, char *data, int is_store) {
  fence_release(); /* local workers must see the remote accesses of a thread in its program order */
  for (uint64_t i = 0; i < count; i++) {
    uint64_t start = locate(pieces, count, i, frames, 1), bytes = pieces[i].count;
    volatile vector *shared = (vector *)start;
    unaligned_vector *own = (unaligned_vector *)(data + pieces[i].at);
    if ((start | bytes) % sizeof(vector)) {
      dsm_items_copy((void *)start, data + pieces[i].at, bytes, is_store);
    } else if (is_store) {
#pragma GCC unroll 4
      for (uint64_t k = 0; k < bytes / sizeof(vector); k++) shared[k] = own[k];
    } else {
#pragma GCC unroll 4
      for (uint64_t k = 0; k < bytes / sizeof(vector); k++) own[k] = shared[k];
    }
  }
}

/* ---- adding ---- */

static inline float from_bfloat16(uint16_t half) {
  uint32_t bits = (uint32_t)half << 16;
  float value;
  memcpy(&value, &bits, sizeof value);
  return value;
}

/* Rounds to the nearest value, and ties to even. */
static inline uint16_t to_bfloat16(float value) {
  uint32_t bits;
  memcpy(&bits, &value, sizeof bits);
  if (value != value) return (uint16_t)((bits >> 16 & 0x8000) | 0x7FC0);
  return (uint16_t)((bits + 0x7FFF + (bits >> 16 & 1)) >> 16);
}

/* Define a loop that replaces each item `a` with `sum`, where `b` is its value.  Neither need be aligned.  Blocks of a
 * constant length let the compiler use vectors at -O2. */
#define BLOCK 8
#define DEFINE_ADD(name, item_type, value_type, sum)                                                    \
  static inline void name##_run(char *restrict items, const char *restrict values, uint64_t count) {    \
    _Pragma("GCC unroll 4") for (uint64_t i = 0; i < count; i++) {                                      \
      item_type a;                                                                                      \
      value_type b;                                                                                     \
      memcpy(&a, items + i * sizeof a, sizeof a);                                                       \
      memcpy(&b, values + i * sizeof b, sizeof b);                                                      \
      a = (item_type)(sum);                                                                             \
      memcpy(items + i * sizeof a, &a, sizeof a);                                                       \
    }                                                                                                   \
  }                                                                                                     \
  static void name(const struct dsm_piece *pieces, uint64_t count, uint64_t frames, const char *data) { \
    for (uint64_t i = 0; i < count; i++) {                                                              \
      char *items = (char *)locate(pieces, count, i, frames, sizeof(item_type));                        \
      const char *values = data + pieces[i].at * sizeof(value_type);                                    \
      for (uint32_t blocks = pieces[i].count / BLOCK; blocks; blocks--) {                               \
        name##_run(items, values, BLOCK);                                                               \
        items += BLOCK * sizeof(item_type);                                                             \
        values += BLOCK * sizeof(value_type);                                                           \
      }                                                                                                 \
      name##_run(items, values, pieces[i].count % BLOCK);                                               \
    }                                                                                                   \
  }

DEFINE_ADD(add_bool, uint8_t, uint8_t, a || b)
DEFINE_ADD(add_u1, uint8_t, uint8_t, a + b)
DEFINE_ADD(add_u2, uint16_t, uint16_t, a + b)
DEFINE_ADD(add_u4, uint32_t, uint32_t, a + b)
DEFINE_ADD(add_u8, uint64_t, uint64_t, a + b)
DEFINE_ADD(add_f4, float, float, a + b)
DEFINE_ADD(add_f4_f8, float, double, (double)a + b)
DEFINE_ADD(add_f8, double, double, a + b)
DEFINE_ADD(add_c16, double _Complex, double _Complex, a + b)
DEFINE_ADD(add_bfloat16, uint16_t, uint16_t, to_bfloat16(from_bfloat16(a) + from_bfloat16(b)))
DEFINE_ADD(add_bfloat16_f4, uint16_t, float, to_bfloat16(from_bfloat16(a) + b))
DEFINE_ADD(add_bfloat16_f8, uint16_t, double, to_bfloat16((float)((double)from_bfloat16(a) + b)))

static const struct {
  const char *types;
  void (*add)(const struct dsm_piece *pieces, uint64_t count, uint64_t frames, const char *data);
} loops[] = {
    {"<f8 <f8", add_f8},
    {"<f4 <f4", add_f4},
    {"<f4 <f8", add_f4_f8},
    {"|b1 |b1", add_bool},
    {"|u1 |u1", add_u1},
    {"<u2 <u2", add_u2},
    {"<u4 <u4", add_u4},
    {"<u8 <u8", add_u8},
    {"<c16 <c16", add_c16},
    {"bfloat16 bfloat16", add_bfloat16},
    {"bfloat16 <f4", add_bfloat16_f4},
    {"bfloat16 <f8", add_bfloat16_f8},
};

int dsm_pieces_add(const struct dsm_piece *pieces, uint64_t count, uint64_t frames, const char *data,
                   const char *types) {
  for (size_t i = 0; i < LENGTH(loops); i++) {
    if (strcmp(types, loops[i].types) != 0) continue;
    loops[i].add(pieces, count, frames, data);
    return true;
  }
  return false;
}
