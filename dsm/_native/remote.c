/* Remote access: a thread lets other nodes load or store short rows, instead of fetching their pages
 * (docs/internals/remote-access.md).
 *
 * The rows pass through the worker's board.  As in a fault, no exception can interrupt the wait, so a store cannot take
 * effect after its thread has moved on (ordering rule 85).
 */
#include "worker.h"

#define FEWEST_PAGES 128 /* fetching fewer is faster than running Python in two managers */
#define SPARSENESS 3     /* the rows may fill at most this part of their pages ... */
#define SHORTEST_ROW 128 /* ... if each counts as at least this many bytes */
#define MOST_ACCESSES 8  /* between two releases; workers that never synchronize are faster if they take turns */
/* A node that is short of memory has no announcements or turns, and must evict a page for each one that it fetches. */
#define FEWEST_GATED_PAGES 16

struct access {
  struct dsm_region *region;
  const uint64_t *starts;
  uint64_t count, bytes;
  uint8_t *rows, *served;
  bool is_store;
};

/* True if a row is in the region, and this node has no copy of its pages. */
static bool is_absent(struct dsm_region *region, uint64_t start, uint64_t bytes) {
  uint64_t offset = start - region->address, size = region->end - region->address;
  return offset < size && bytes <= size - offset && dsm_is_missing(region, offset >> region->page_shift, false) &&
         dsm_is_missing(region, (offset + bytes - 1) >> region->page_shift, false);
}

/* Races between threads only change the count, which is a guess. */
static bool count_access(struct dsm_region *region) {
  uint32_t releases = load_relaxed(&dsm_worker.releases);
  if (atomic_exchange(&region->remote_releases, releases) != releases) store_relaxed(&region->remote_accesses, 0);
  return atomic_fetch_add(&region->remote_accesses, 1) < MOST_ACCESSES;
}

/* True if the absent rows are on at least `fewest` pages, and fill at most one part in `sparseness` of them. */
static bool are_sparse(const struct access *access, uint64_t fewest, uint64_t sparseness) {
  struct dsm_region *region = access->region;
  uint64_t rows = 0, pages = 0, last = UINT64_MAX;
  for (const uint64_t *start = access->starts; start < access->starts + access->count; start++) {
    if (!is_absent(region, *start, access->bytes)) continue;
    uint64_t page = (*start - region->address) >> region->page_shift;
    rows++;
    pages += page != last;
    last = page;
  }
  uint64_t row_cost = access->bytes > SHORTEST_ROW ? access->bytes : SHORTEST_ROW;
  return pages >= fewest && rows * row_cost * sparseness <= pages << region->page_shift;
}

int dsm_prefers_remote(const uint64_t *starts, uint64_t count, uint64_t bytes, int is_update) {
  struct dsm_region *region = count >= FEWEST_GATED_PAGES && bytes ? dsm_registry_find(starts[0]) : NULL;
  sigset_t mask;
  if (!region || region->on_disk || region->expiries || !dsm_block_and_enter(region, &mask)) return false;
  const struct access access = {.region = region, .starts = starts, .count = count, .bytes = bytes};
  bool is_faster = load_relaxed(&region->gate->order)
                       ? are_sparse(&access, FEWEST_GATED_PAGES, 1)
                       : is_update && are_sparse(&access, FEWEST_PAGES, SPARSENESS) && count_access(region);
  dsm_leave_and_unblock(region, &mask);
  return is_faster;
}

/* Copy the absent rows from `*next` on to the board, as many as fit, and return their number. */
static uint32_t list_absent(const struct access *access, uint64_t *next) {
  struct dsm_remote_area *area = &dsm_worker.board->remote;
  uint32_t count = 0;
  for (; *next < access->count && count < sizeof area->served; ++*next) {
    if ((count + 1) * access->bytes > sizeof area->rows) break;
    if (!is_absent(access->region, access->starts[*next], access->bytes)) continue;
    if (access->is_store) {
      memcpy(area->rows + count * access->bytes, access->rows + *next * access->bytes, access->bytes);
    }
    area->offsets[count] = access->starts[*next] - access->region->address;
    area->positions[count] = *next;
    area->served[count++] = false;
  }
  return count;
}

static void take_served(const struct access *access, uint32_t count) {
  const struct dsm_remote_area *area = &dsm_worker.board->remote;
  for (uint32_t i = 0; i < count; i++) {
    uint64_t at = area->positions[i];
    if (!area->served[i] || at >= access->count) continue;
    if (!access->is_store) memcpy(access->rows + at * access->bytes, area->rows + i * access->bytes, access->bytes);
    access->served[at] = true;
  }
}

/* Post the next rows, and set their number.  Returns the slot, or -1.  The thread stays in the region meanwhile, so
 * that the worker cannot get another board. */
static int post_rows(const struct access *access, uint32_t generation, uint64_t *next, uint32_t *count) {
  struct dsm_region *region = access->region;
  sigset_t mask;
  uint32_t status = 0;
  if (!dsm_block_and_enter(region, &mask)) return -1;
  bool is_refused = load_ordered(&region->refusal) || load_ordered(&dsm_worker.generation) != generation;
  *count = is_refused ? 0 : list_absent(access, next);
  int slot = *count ? dsm_slot_take(&status) : -1;
  const uint64_t abc[3] = {dsm_worker.board->remote.offsets[0] >> region->page_shift, *count, access->bytes};
  uint32_t op = access->is_store ? DSM_OP_REMOTE_STORE : DSM_OP_REMOTE_LOAD;
  if (slot >= 0) dsm_slot_post((uint32_t)slot, op, region->number, abc, 0);
  dsm_leave_and_unblock(region, &mask);
  return slot;
}

uint32_t dsm_access_remote(const uint64_t *starts, uint64_t count, uint64_t bytes, void *rows, uint8_t *served,
                           int is_store, uint64_t *node) {
  const struct access access = {dsm_registry_find(starts[0]), starts, count, bytes, rows, served, is_store};
  uint32_t generation = load_ordered(&dsm_worker.generation), status = 0, posted;
  if (!access.region || !dsm_worker_runs()) return DSM_STATUS_CANCELLED;
  for (uint64_t next = 0; next < count && !status;) {
    int slot = post_rows(&access, generation, &next, &posted);
    if (slot < 0) break;
    dsm_slot_wait((uint32_t)slot, generation, -1, false, &status, node);
    if (!status) take_served(&access, posted);
    /* A stop replaces the board with zeros. */
    if (!dsm_worker_runs() || load_ordered(&dsm_worker.generation) != generation) {
      return status ? status : load_relaxed(&dsm_worker.status_closed);
    }
    dsm_slot_free((uint32_t)slot);
    if (!status) store_relaxed(&access.region->idle_subscripts, 0);
  }
  return status;
}
