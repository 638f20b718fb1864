/* Copying memory by its address, even while other processes are writing it.
 *
 * If a frame is written while it is copied, the copy mixes old and new bytes.  But each aligned word of eight bytes
 * must be entirely old or new, because a program may use it as one value.  memcpy does not guarantee that.
 */
#include "common/signal_safe/os.h"
#include "shim.h"

#include <sys/mman.h>

#define COPY_ITEM(type, shared, own, is_store)       \
  do {                                               \
    type item;                                       \
    if (is_store) {                                  \
      memcpy(&item, own, sizeof item);               \
      store_relaxed((_Atomic type *)(shared), item); \
    } else {                                         \
      item = load_relaxed((_Atomic type *)(shared)); \
      memcpy(own, &item, sizeof item);               \
    }                                                \
  } while (0)

/* Copy the aligned words at the start of a range, or else its widest aligned item.  Returns their size. */
static uint64_t copy_front(uint64_t shared, char *own, uint64_t bytes, bool is_store) {
  uint64_t width = 8;
  while (width > bytes || shared & (width - 1)) width /= 2;
  switch (width) {
    case 1: COPY_ITEM(uint8_t, shared, own, is_store); return 1;
    case 2: COPY_ITEM(uint16_t, shared, own, is_store); return 2;
    case 4: COPY_ITEM(uint32_t, shared, own, is_store); return 4;
  }
  bytes -= bytes % 8;
  if (is_store) { /* the compiler would not move this test out of a single loop */
    for (uint64_t at = 0; at < bytes; at += 8) COPY_ITEM(uint64_t, shared + at, own + at, true);
  } else {
    for (uint64_t at = 0; at < bytes; at += 8) COPY_ITEM(uint64_t, shared + at, own + at, false);
  }
  return bytes;
}

void dsm_items_copy(void *shared, char *own, uint64_t bytes, int is_store) {
  for (uint64_t at = 0; at < bytes;) at += copy_front((uint64_t)shared + at, own + at, bytes - at, is_store);
}

void dsm_rows_resident(const uint64_t *starts, uint64_t count, uint8_t *out) {
  uint64_t os_page = (uint64_t)sysconf(_SC_PAGESIZE);
  for (uint64_t i = 0; i < count; i++) {
    unsigned char flags;
    out[i] = mincore((void *)(starts[i] - starts[i] % os_page), os_page, &flags) == 0 && flags & 1;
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
