/* Remote access: a thread lets other nodes load or store short rows, instead of fetching their pages
 * (docs/internals/remote-access.md).
 *
 * The rows pass through the worker's control block.  As in a fault, no exception can interrupt the wait, so a store
 * cannot take effect after its thread has moved on (ordering rule 85).
 */
#include "worker/signal_safe/profile/timer.h"
#include "worker/worker.h"

#include <time.h>

#define FEWEST_PAGES 128 /* fetching fewer is faster than running Python in two managers */
#define SPARSENESS 3     /* the rows may fill at most this part of their pages ... */
#define SHORTEST_ROW 128 /* ... if each counts as at least this many bytes */
#define MOST_ACCESSES 8  /* between two releases; workers that never synchronize are faster if they take turns */
/* A full node must evict a page for each one that it fetches. */
#define FEWEST_PAGES_IF_FULL 16
#define PAUSED_ACCESSES 64   /* after the program has needed the pages anyway */
#define RECHECK_NS 100000000 /* how often a waiting thread checks whether the worker has stopped */

struct access {
  struct dsm_region *region;
  const uint64_t *starts;
  uint64_t count, bytes;
  uint8_t *rows, *served;
  bool is_store;
  uint32_t generation;
};

bool dsm_is_attached(uint32_t generation) {
  fence_acquire(); /* callers validate the rows that they have copied from the control block */
  return dsm_worker_runs() && !load_ordered(&dsm_worker.lost) && load_ordered(&dsm_worker.generation) == generation;
}

bool dsm_remote_lock(uint32_t generation) {
  while (dsm_is_attached(generation)) {
    if (!atomic_exchange(&dsm_worker.control_block->remote_locked, 1)) return true;
    dsm_futex_wait(&dsm_worker.control_block->remote_locked, 1, RECHECK_NS);
  }
  return false;
}

void dsm_remote_unlock(uint32_t generation) {
  if (load_ordered(&dsm_worker.generation) == generation) store_release(&dsm_worker.control_block->remote_locked, 0);
  dsm_futex_wake(&dsm_worker.control_block->remote_locked);
}

/* Under the race check, the manager also stores to its own read-only pages. */
static bool is_absent_page(struct dsm_region *region, uint64_t page, bool is_store) {
  return dsm_is_missing(region, page, is_store && region->logs_writes);
}

/* True if a row is in the region, and its pages are absent. */
static bool is_absent(const struct access *access, uint64_t start) {
  struct dsm_region *region = access->region;
  uint64_t offset = start - region->address, size = region->end - region->address;
  return offset < size && access->bytes <= size - offset &&
         is_absent_page(region, offset >> region->page_shift, access->is_store) &&
         is_absent_page(region, (offset + access->bytes - 1) >> region->page_shift, access->is_store);
}

/* True if the node has since fetched most pages of the latest remote rows, as `numpy.take` of these rows would.
 * Under the race check, only writable pages count. */
static bool was_in_vain(struct dsm_region *region) {
  uint32_t fetched = 0;
  for (uint32_t i = 0; i < DSM_REMOTE_SAMPLES; i++) {
    uint64_t sample = atomic_exchange(&region->remote.samples[i], 0);
    fetched += sample && sample <= region->pages && !is_absent_page(region, sample - 1, true);
  }
  return fetched > DSM_REMOTE_SAMPLES / 2;
}

/* Count a sparse update, and return whether it should be remote. */
static bool count_access(struct dsm_region *region) {
  struct dsm_remote_history *history = &region->remote;
  uint32_t releases = load_relaxed(&dsm_worker.releases);
  if (atomic_exchange(&history->releases, releases) != releases) store_relaxed(&history->accesses, 0);
  uint32_t pause = was_in_vain(region) ? PAUSED_ACCESSES : load_relaxed(&history->pause);
  store_relaxed(&history->pause, pause - (pause > 0));
  return atomic_fetch_add(&history->accesses, 1) < MOST_ACCESSES && !pause;
}

/* True if the absent rows are on enough pages, and fill few of their bytes.  On a full node, they may fill scattered
 * pages. */
static bool are_sparse(const struct access *access, bool is_full) {
  struct dsm_region *region = access->region;
  uint64_t rows = 0, pages = 0, runs = 0, last = UINT64_MAX;
  for (const uint64_t *start = access->starts; start < access->starts + access->count; start++) {
    if (!is_absent(access, *start)) continue;
    uint64_t page = (*start - region->address) >> region->page_shift;
    rows++;
    pages += page != last;
    runs += page - last > 1;
    last = page;
  }
  uint64_t row_cost = access->bytes > SHORTEST_ROW ? access->bytes : SHORTEST_ROW;
  uint64_t sparseness = is_full && 2 * runs > pages ? 1 : SPARSENESS;
  return pages >= (is_full ? FEWEST_PAGES_IF_FULL : FEWEST_PAGES) &&
         rows * row_cost * sparseness <= pages << region->page_shift;
}

/* True if the node is evicting pages of the region, or probably has no room for the sections of the absent rows. */
static bool lacks_room(const struct access *access) {
  struct dsm_region *region = access->region;
  uint8_t order = load_relaxed(&region->gate->order);
  if (!order) return false;
  if (dsm_is_off(region->gate, DSM_PATH_READ_AHEAD)) return true;
  uint64_t closed = 0, low = UINT64_MAX, high = 0;
  for (const uint64_t *start = access->starts; start < access->starts + access->count; start++) {
    uint64_t page = (*start - region->address) >> region->page_shift;
    if (page >= region->pages || dsm_gate_is_open(region->gate, page)) continue;
    closed++;
    if (page < low) low = page;
    if (page > high) high = page;
  }
  uint64_t room = load_relaxed(&dsm_worker.node->room) >> region->page_shift;
  return closed > room >> (order - 1) % 64 && high - low > room;
}

int dsm_prefers_remote(const uint64_t *starts, uint64_t count, uint64_t bytes, int is_update) {
  struct dsm_region *region = count >= FEWEST_PAGES_IF_FULL && bytes ? dsm_registry_find(starts[0]) : NULL;
  sigset_t mask;
  if (!region || !dsm_block_and_enter(region, &mask)) return false;
  const struct access access = {.region = region, .starts = starts, .count = count, .bytes = bytes};
  bool is_faster = !dsm_is_off(region->gate, DSM_PATH_REMOTE_ACCESS) &&
                   (lacks_room(&access) ? are_sparse(&access, true)
                                        : is_update && are_sparse(&access, false) && count_access(region));
  dsm_leave_and_unblock(region, &mask);
  return is_faster;
}

/* Copy the absent rows, starting at `*next`, into the control block, as many as fit, and return their number. */
static uint32_t list_absent(const struct access *access, uint64_t *next) {
  struct dsm_remote_area *area = &dsm_worker.control_block->remote;
  uint32_t count = 0;
  for (; *next < access->count && count < sizeof area->served; ++*next) {
    if ((count + 1) * access->bytes > sizeof area->rows) break;
    if (!is_absent(access, access->starts[*next])) continue;
    if (access->is_store) {
      memcpy(area->rows + count * access->bytes, access->rows + *next * access->bytes, access->bytes);
    }
    uint64_t offset = access->starts[*next] - access->region->address;
    if (area->offsets[count] != offset) area->loaded.count = 0;
    area->offsets[count] = offset;
    area->positions[count++] = *next;
  }
  return count;
}

/* `w[rows] -= f(w[rows])` loads its rows twice.  In a `release` region, the first answer is still valid if the node has
 * neither acquired nor written anything since it asked (ordering rule 84). */
static bool is_repeated(const struct access *access, uint32_t count) {
  struct dsm_remote_area *area = &dsm_worker.control_block->remote;
  const struct dsm_remote_load load = {access->region->number, count, access->bytes,
                                       load_ordered(&dsm_worker.node->write_events)};
  bool is_same = !access->is_store && area->may_be_stale && !memcmp(&load, &area->loaded, sizeof load);
  area->loaded = is_same || access->is_store ? (struct dsm_remote_load){0} : load;
  return is_same;
}

static void take_served(const struct access *access, uint32_t count) {
  const struct dsm_remote_area *area = &dsm_worker.control_block->remote;
  for (uint32_t i = 0; i < count; i++) {
    uint64_t at = area->positions[i];
    if (!area->served[i] || at >= access->count) continue;
    if (!access->is_store) memcpy(access->rows + at * access->bytes, area->rows + i * access->bytes, access->bytes);
    access->served[at] = true;
    uint64_t page = area->offsets[i] >> access->region->page_shift;
    store_relaxed(&access->region->remote.samples[i * DSM_REMOTE_SAMPLES / count], page + 1);
  }
}

/* Post the next rows, and set their number.  Returns the slot, or -1 if it has posted nothing.  The thread stays in the
 * region meanwhile, so that the worker cannot get another control block. */
static int post_rows(const struct access *access, uint64_t *next, uint32_t *count) {
  struct dsm_region *region = access->region;
  sigset_t mask;
  uint32_t status = 0;
  if (!dsm_block_and_enter(region, &mask)) return -1;
  bool is_refused = load_ordered(&region->refusal) || !dsm_is_attached(access->generation);
  is_refused |= dsm_is_retired(region, (access->starts[0] - region->address) >> region->page_shift);
  *count = is_refused ? 0 : list_absent(access, next);
  if (*count && is_repeated(access, *count)) {
    take_served(access, *count);
    *count = 0;
  }
  memset(dsm_worker.control_block->remote.served, false, *count);
  int slot = *count ? dsm_slot_take(&status) : -1;
  const uint64_t abc[3] = {dsm_worker.control_block->remote.offsets[0] >> region->page_shift, *count, access->bytes};
  uint32_t op = access->is_store ? DSM_OP_REMOTE_STORE : DSM_OP_REMOTE_LOAD;
  if (slot >= 0 && access->is_store && region->logs_writes) dsm_log_write(region->number, 0, 0);
  if (slot >= 0) dsm_slot_post((uint32_t)slot, op, region->number, abc, 0);
  dsm_leave_and_unblock(region, &mask);
  return slot;
}

/* The manager can no longer tell when a store in flight is over. */
static void await_expiry(uint64_t expiry_ns) {
  struct timespec rest = dsm_timespec(expiry_ns);
  while (nanosleep(&rest, &rest) && errno == EINTR) continue;
}

static uint32_t access_rows(const struct access *access, uint64_t expiry_ns, uint64_t *node) {
  uint32_t status = 0, count;
  for (uint64_t next = 0; next < access->count && !status;) {
    int slot = post_rows(access, &next, &count);
    if (slot < 0) break;
    dsm_slot_wait((uint32_t)slot, access->generation, -1, false, &status, node);
    if (!status) take_served(access, count);
    bool is_detached = !dsm_is_attached(access->generation); /* a stop replaces the control block with zeros */
    if (load_ordered(&dsm_worker.generation) == access->generation) dsm_slot_free((uint32_t)slot);
    if (is_detached && access->is_store) await_expiry(expiry_ns);
    if (is_detached && !status) status = load_relaxed(&dsm_worker.status_closed);
    if (!status) store_relaxed(&access->region->idle_subscripts, 0);
  }
  return status;
}

uint32_t dsm_access_remote(const uint64_t *starts, uint64_t count, uint64_t bytes, void *rows, uint8_t *served,
                           int is_store, uint64_t expiry_ns, uint64_t *node) {
  uint32_t generation = load_ordered(&dsm_worker.generation);
  const struct access access = {dsm_registry_find(starts[0]), starts, count, bytes, rows, served, is_store, generation};
  if (!access.region || !dsm_remote_lock(generation)) return DSM_STATUS_CANCELLED;
  bool is_timed = dsm_time_access(DSM_WAIT_ACCESS, access.region, 0, is_store);
  uint32_t status = access_rows(&access, expiry_ns, node);
  dsm_remote_unlock(generation);
  if (is_timed) dsm_timer_stop_rows(starts, count);
  return status;
}
