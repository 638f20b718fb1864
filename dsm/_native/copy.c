/* Copying memory by its address, even while other processes are writing it.
 *
 * If a frame is written while it is copied, the copy mixes old and new bytes.  But each aligned word of eight bytes
 * must be entirely old or new, because a program may use it as one value.  memcpy does not guarantee that.
 */
#include "os.h"
#include "shim.h"

void dsm_words_load(void *to, const void *shared, uint64_t bytes) {
  const _Atomic uint64_t *words = shared;
  for (uint64_t i = 0; i < bytes / 8; i++) {
    uint64_t word = load_relaxed(&words[i]);
    memcpy((char *)to + 8 * i, &word, 8);
  }
}

void dsm_words_store(void *shared, const void *from, uint64_t bytes) {
  _Atomic uint64_t *words = shared;
  for (uint64_t i = 0; i < bytes / 8; i++) {
    uint64_t word;
    memcpy(&word, (const char *)from + 8 * i, 8);
    store_relaxed(&words[i], word);
  }
}

void dsm_zero(uint64_t address, uint64_t nbytes) { memset((void *)address, 0, nbytes); }

void dsm_copy(uint64_t to, uint64_t from, uint64_t nbytes) { memmove((void *)to, (const void *)from, nbytes); }

uint64_t dsm_fetch_add(uint64_t address, uint64_t value) {
  return atomic_fetch_add((_Atomic uint64_t *)address, value);
}

uint64_t dsm_compare_exchange(uint64_t address, uint64_t expected, uint64_t value) {
  atomic_compare_exchange_strong((_Atomic uint64_t *)address, &expected, value);
  return expected;
}
