/* The regions of this process: the handler finds them by address, everything else by number.
 *
 * The index by address is a sorted table of records, protected by a sequence lock.  When the table grows, the old one
 * is not freed, because a handler may be reading it.  The index by number is a chained hash table, used under dsm_lock.
 */
#include "worker/worker.h"

#include <stdlib.h>

struct table {
  uint32_t capacity;
  _Atomic uint32_t count;
  _Atomic(struct dsm_region *) records[];
};

#define BUCKETS 4096

static _Atomic(struct table *) current;
static _Atomic uint32_t sequence; /* odd while the table is changing */
static struct dsm_region *buckets[BUCKETS];

struct dsm_region *dsm_region_record(uint32_t number, uint64_t address, uint64_t end, uint32_t page_shift) {
  struct dsm_region *region = dsm_worker.spare;
  if (region) {
    dsm_worker.spare = region->next;
  } else if (!(region = aligned_alloc(64, (sizeof *region + 63) / 64 * 64))) {
    return NULL;
  }
  memset(region, 0, sizeof *region);
  region->number = number;
  region->address = address;
  region->end = end;
  region->page_shift = page_shift;
  region->pages = (end - address) >> page_shift;
  return region;
}

void dsm_region_recycle(struct dsm_region *region) {
  region->next = dsm_worker.spare;
  dsm_worker.spare = region;
}

/* A thread that changes the state stores it and then waits until `busy` is zero (set_state in region.c).  So either
 * this thread sees the new state, or that thread waits for it. */
SIGNAL_SAFE bool dsm_region_enter(struct dsm_region *region, uint32_t state) {
  atomic_fetch_add(&region->busy, 1);
  if (load_ordered(&region->state) == state) return true;
  atomic_fetch_sub(&region->busy, 1);
  return false;
}

SIGNAL_SAFE void dsm_region_leave(struct dsm_region *region) { atomic_fetch_sub(&region->busy, 1); }

SIGNAL_SAFE bool dsm_block_and_enter(struct dsm_region *region, sigset_t *mask) {
  dsm_block_signals(mask);
  if (dsm_region_enter(region, DSM_OPEN)) return true;
  dsm_restore_signals(mask);
  return false;
}

SIGNAL_SAFE void dsm_leave_and_unblock(struct dsm_region *region, const sigset_t *mask) {
  dsm_region_leave(region);
  dsm_restore_signals(mask);
}

/* ---- by address ---- */

/* Return the index of the first record that ends after `address`. */
SIGNAL_SAFE static uint32_t first_ending_after(struct table *table, uint32_t count, uint64_t address) {
  uint32_t low = 0, high = count;
  while (low < high) {
    uint32_t middle = low + (high - low) / 2;
    struct dsm_region *region = load_relaxed(&table->records[middle]);
    if (region && region->end <= address) {
      low = middle + 1;
    } else {
      high = middle;
    }
  }
  return low;
}

/* This spins while another thread changes the table.  That thread has every signal blocked, so a handler never waits
 * for the thread that it interrupted. */
SIGNAL_SAFE static struct dsm_region *search(uint64_t address, uint64_t latest_start) {
  for (;;) {
    uint32_t before = load_acquire(&sequence);
    struct table *table = load_acquire(&current);
    if (!table) return NULL;
    if (!(before & 1)) {
      uint32_t count = load_relaxed(&table->count);
      uint32_t index = first_ending_after(table, count, address);
      struct dsm_region *found = index < count ? load_relaxed(&table->records[index]) : NULL;
      if (found && found->address > latest_start) found = NULL;
      atomic_thread_fence(memory_order_acquire);
      if (load_relaxed(&sequence) == before) return found;
    }
    dsm_pause();
  }
}

SIGNAL_SAFE struct dsm_region *dsm_registry_next(uint64_t address) { return search(address, UINT64_MAX); }
SIGNAL_SAFE struct dsm_region *dsm_registry_find(uint64_t address) { return search(address, address); }

struct dsm_region *dsm_registry_before(uint64_t address) {
  struct table *table = load_relaxed(&current);
  uint32_t index = table ? first_ending_after(table, load_relaxed(&table->count), address) : 0;
  return index ? load_relaxed(&table->records[index - 1]) : NULL;
}

int dsm_region_find(uint64_t address, uint32_t *number, uint64_t *offset) {
  struct dsm_region *region = dsm_registry_find(address);
  if (!region) return 0;
  *number = region->number;
  *offset = address - region->address;
  return 1;
}

uint64_t dsm_region_closed_end(uint64_t address) {
  struct dsm_region *region = dsm_registry_find(address);
  return region && load_ordered(&region->state) == DSM_CLOSED ? region->end : 0;
}

/* ---- by number ---- */

struct dsm_region *dsm_registry_number(uint32_t number) {
  struct dsm_region *region = buckets[number % BUCKETS];
  while (region && region->number != number) region = region->next;
  return region;
}

/* Insert the record before older ones with the same number, so that the newest region is found. */
static void index_newest(struct dsm_region *region) {
  struct dsm_region **head = &buckets[region->number % BUCKETS];
  region->next = *head;
  *head = region;
  store_release(&dsm_worker.recent_regions[region->number % DSM_RECENT_REGIONS], region);
}

/* Insert what remains of a closed region after all records of its number, which a newer region may have. */
static void index_rest(struct dsm_region *rest) {
  struct dsm_region **link = &buckets[rest->number % BUCKETS];
  while (*link) link = &(*link)->next;
  rest->next = NULL;
  *link = rest;
}

static void unindex_number(struct dsm_region *region) {
  struct dsm_region **link = &buckets[region->number % BUCKETS];
  while (*link && *link != region) link = &(*link)->next;
  if (*link) *link = region->next;
  atomic_compare_exchange_strong(&dsm_worker.recent_regions[region->number % DSM_RECENT_REGIONS], &region, NULL);
}

/* ---- changes, under dsm_lock ---- */

int dsm_registry_reserve(uint32_t more) {
  struct table *old = load_relaxed(&current);
  uint32_t count = old ? load_relaxed(&old->count) : 0;
  if (old && old->capacity - count >= more) return 0;
  uint32_t capacity = old ? old->capacity * 2 + more : 64 + more;
  struct table *table = calloc(1, sizeof *table + capacity * sizeof table->records[0]);
  if (!table) return -ENOMEM;
  table->capacity = capacity;
  store_relaxed(&table->count, count);
  for (uint32_t i = 0; i < count; i++) store_relaxed(&table->records[i], load_relaxed(&old->records[i]));
  store_release(&current, table);
  return 0;
}

static void table_remove(struct table *table, const struct dsm_region *region) {
  uint32_t count = load_relaxed(&table->count), i = 0;
  while (i < count && load_relaxed(&table->records[i]) != region) i++;
  if (i == count) return;
  for (; i + 1 < count; i++) store_relaxed(&table->records[i], load_relaxed(&table->records[i + 1]));
  store_relaxed(&table->count, count - 1);
}

static void table_insert(struct table *table, struct dsm_region *region) {
  uint32_t i = load_relaxed(&table->count);
  store_relaxed(&table->count, i + 1);
  for (; i > 0 && load_relaxed(&table->records[i - 1])->address > region->address; i--) {
    store_relaxed(&table->records[i], load_relaxed(&table->records[i - 1]));
  }
  store_relaxed(&table->records[i], region);
}

void dsm_registry_change(struct dsm_region *const *removed, uint32_t removed_count, struct dsm_region *const *added,
                         uint32_t added_count) {
  struct table *table = load_relaxed(&current);
  uint32_t before = load_relaxed(&sequence);
  store_relaxed(&sequence, before + 1);
  atomic_thread_fence(memory_order_release);
  for (uint32_t i = 0; i < removed_count; i++) {
    table_remove(table, removed[i]);
    unindex_number(removed[i]);
  }
  for (uint32_t i = 0; i < added_count; i++) {
    table_insert(table, added[i]);
    if (i == 0) {
      index_newest(added[i]);
    } else {
      index_rest(added[i]);
    }
  }
  store_release(&sequence, before + 2);
}

/* Releases the mutex: a thread that holds it must not wait for the page locks that the caller takes. */
struct dsm_region *dsm_enter_number(uint32_t number) {
  pthread_mutex_lock(&dsm_worker.mutex);
  struct dsm_region *region = dsm_registry_number(number);
  bool entered = region && dsm_region_enter(region, DSM_OPEN);
  pthread_mutex_unlock(&dsm_worker.mutex);
  return entered ? region : NULL;
}
