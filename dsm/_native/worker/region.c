/* Mapping and closing regions, and mapping a range of their pages as wanted.
 *
 * A region has four maps: its pages at their fixed address, the wanted and applied tables, and a shadow of its frames.
 * The shadow is always inaccessible.  Poisoned pages are restored from it, so the descriptor of the frames can be
 * closed.  A large region has a fifth map, the spare page after its end.
 *
 * The addresses of a closed region stay reserved until Python has no view of it, and *forgets* it.  Only a later region
 * of ours may use them meanwhile.  There are gaps between regions.  When the regions on both sides of a gap are closed,
 * the gap is reserved too (a bridge), and the kernel merges all three maps.  So a program can keep any number of stale
 * views without running out of maps.
 */
#include "worker/signal_safe/races/sampler.h"
#include "worker/worker.h"

#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>

#define BRIDGE_BYTES (UINT64_C(4) << 20) /* the widest gap between two regions that were created in succession */

#define TAILED_BYTES (UINT64_C(1) << 20) /* smaller regions can be too many to spend another map on each */

/* See dsm_region_enter. */
static void set_state(struct dsm_region *region, uint32_t state) {
  store_ordered(&region->state, state);
  while (load_ordered(&region->busy)) dsm_pause();
}

/* ---- bridges, under dsm_lock ---- */

/* Reserve the gap between two closed regions, unless other memory is mapped there. */
static void build_bridge(const struct dsm_region *before, struct dsm_region *after) {
  if (!before || !after || after->bridge || before->end >= after->address) return;
  uint64_t gap = after->address - before->end;
  if (gap > BRIDGE_BYTES || load_ordered(&before->state) != DSM_CLOSED) return;
  if (load_ordered(&after->state) != DSM_CLOSED) return;
  if (dsm_reserve(before->end, gap, false) == 0) after->bridge = gap;
}

/* Remove every bridge between the two addresses. */
static void break_bridges(uint64_t low, uint64_t high) {
  struct dsm_region *region = dsm_registry_next(low);
  for (; region && region->address - region->bridge < high; region = dsm_registry_next(region->end)) {
    if (!region->bridge || region->address < low)
      continue; /* a region that begins at `low` is being replaced, so its bridge goes too */
    munmap((void *)(region->address - region->bridge), region->bridge);
    region->bridge = 0;
  }
}

/* ---- mapping ---- */

/* A masked vector store is very slow if its unused lanes cross into a page that is not writable.  numpy's sort makes
 * millions of those at the end of an array, and then takes half as long again.  So a spare page follows the region. */
static void map_tail(struct dsm_region *region) {
  if (region->end - region->address < TAILED_BYTES) return;
  int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE;
  if (dsm_map_at(region->end, dsm_worker.os_page, PROT_READ | PROT_WRITE, flags, -1) < 0) return;
  dsm_exclude((void *)region->end, dsm_worker.os_page);
  atomic_fetch_add(&dsm_worker.maps, 1);
  region->has_tail = true;
}

static void unmap_tail(struct dsm_region *region) {
  if (!region->has_tail) return;
  munmap((void *)region->end, dsm_worker.os_page);
  atomic_fetch_sub(&dsm_worker.maps, 1);
  region->has_tail = false;
}

static void unmap_helpers(struct dsm_region *region) {
  unmap_tail(region);
  dsm_spill_close(region);
  if (region->wanted) munmap((void *)region->wanted, DSM_WANTED_BYTES(region->pages, region->expiry_guard_ns));
  if (region->applied) munmap((void *)region->applied, region->pages);
  if (region->shadow) munmap((void *)region->shadow, region->end - region->address);
  if (region->guards) munmap((void *)region->guards, region->pages);
  region->wanted = region->applied = region->guards = NULL;
  region->expiries = NULL;
  region->shadow = 0;
}

/* Map the tables and the shadow. */
static int map_helpers(struct dsm_region *region, int frames_fd, int wanted_fd, int applied_fd, int spill_fd) {
  uint64_t bytes = region->end - region->address;
  struct stat frames;
  if (fstat(frames_fd, &frames) != 0) return -errno;
  if ((uint64_t)frames.st_size < bytes) return -EINVAL;
  region->wanted = dsm_map_file(wanted_fd, DSM_WANTED_BYTES(region->pages, region->expiry_guard_ns), true);
  if (!region->wanted) return -errno;
  if (region->expiry_guard_ns) region->expiries = (void *)(region->wanted + DSM_EXPIRIES_AT(region->pages));
  region->gate = (void *)(region->wanted + DSM_GATE_AT(region->pages, region->expiry_guard_ns));
  region->has_widths = load_ordered(&region->gate->has_widths);
  region->applied = dsm_map_file(applied_fd, region->pages, true);
  if (!region->applied) return -errno;
  void *shadow = mmap(NULL, bytes, PROT_NONE, MAP_SHARED | MAP_NORESERVE, frames_fd, 0);
  if (shadow == MAP_FAILED) return -errno;
  dsm_exclude(shadow, bytes);
  region->shadow = (uint64_t)shadow;
  return spill_fd < 0 ? 0 : dsm_spill_open(region, spill_fd);
}

static int map_frames(const struct dsm_region *region, int frames_fd) {
  uint64_t bytes = region->end - region->address;
  int result = dsm_map_at(region->address, bytes, PROT_NONE, MAP_SHARED | MAP_NORESERVE, frames_fd);
  if (result == 0) dsm_exclude((void *)region->address, bytes);
  return result;
}

/* Closed regions whose addresses a new region takes over. */
struct replacement {
  struct dsm_region **removed;
  uint32_t removed_count;
  struct dsm_region *added[3]; /* the new region, and what remains of the first and last closed one */
  uint32_t added_count;
};

static int find_replaced(struct dsm_region *region, struct replacement *change) {
  struct dsm_region *old = dsm_registry_next(region->address);
  for (; old && old->address < region->end; old = dsm_registry_next(old->end)) {
    if (load_ordered(&old->state) != DSM_CLOSED) return -EEXIST;
    struct dsm_region **removed = realloc(change->removed, (change->removed_count + 1) * sizeof(struct dsm_region *));
    if (!removed) return -ENOMEM;
    change->removed = removed;
    removed[change->removed_count++] = old;
    region->poisonings = dsm_max(region->poisonings, load_relaxed(&old->poisonings) + 1); /* dsm_region_poison_count */
  }
  return 0;
}

/* Keep the part [from, to) of a closed region, which is next to the new region. */
static int keep_rest(struct replacement *change, const struct dsm_region *old, uint64_t from, uint64_t to) {
  if (from >= to) return 0;
  struct dsm_region *rest = dsm_region_record(old->number, from, to, old->page_shift);
  if (!rest) return -ENOMEM;
  store_relaxed(&rest->state, DSM_CLOSED);
  store_relaxed(&rest->status, load_relaxed(&old->status));
  store_relaxed(&rest->poisonings, load_relaxed(&old->poisonings));
  if (from == old->address) rest->bridge = old->bridge;
  change->added[change->added_count++] = rest;
  return 0;
}

/* Map the frames at their address, in place of closed regions.  If other memory is in the way, reserve the addresses of
 * the closed regions again. */
static int take_addresses(struct dsm_region *region, int frames_fd, struct replacement *change) {
  int result = 0;
  break_bridges(region->address, region->end);
  struct dsm_region *before = dsm_registry_before(region->address);
  if (before && before->end == region->address) unmap_tail(before);
  for (uint32_t i = 0; i < change->removed_count && result == 0; i++) {
    const struct dsm_region *old = change->removed[i];
    result = keep_rest(change, old, old->address, region->address);
    if (result == 0) result = keep_rest(change, old, region->end, old->end);
  }
  if (result < 0) return result;
  for (uint32_t i = 0; i < change->removed_count; i++) {
    struct dsm_region *old = change->removed[i];
    set_state(old, DSM_REPLACED);
    uint64_t low = dsm_max(old->address, region->address), high = dsm_min(old->end, region->end);
    munmap((void *)low, high - low);
  }
  result = map_frames(region, frames_fd);
  if (result == 0) {
    for (uint32_t i = 1; i < change->added_count; i++) { /* remove poison, because nothing else will */
      dsm_reserve(change->added[i]->address, change->added[i]->end - change->added[i]->address, true);
    }
    return 0;
  }
  for (uint32_t i = 0; i < change->removed_count; i++) {
    struct dsm_region *old = change->removed[i];
    uint64_t low = dsm_max(old->address, region->address), high = dsm_min(old->end, region->end);
    dsm_reserve(low, high - low, false);
    set_state(old, DSM_CLOSED);
  }
  return result;
}

static void close_locked(struct dsm_region *region, uint32_t status);

static int map_locked(struct dsm_region *region, int frames_fd, int wanted_fd, int applied_fd, int spill_fd) {
  if (!dsm_worker_runs()) return -ESRCH; /* checked again under the lock: the worker may have stopped meanwhile */
  const struct dsm_region *same = dsm_registry_number(region->number);
  if (same && load_ordered(&same->state) == DSM_OPEN) return -EALREADY;
  struct replacement change = {.removed = NULL, .removed_count = 0, .added_count = 1};
  change.added[0] = region;
  int result = find_replaced(region, &change);
  if (result == 0) result = dsm_registry_reserve(3);
  if (result == 0) result = map_helpers(region, frames_fd, wanted_fd, applied_fd, spill_fd);
  if (result == 0) result = take_addresses(region, frames_fd, &change);
  if (result < 0) {
    unmap_helpers(region);
    for (uint32_t i = 1; i < change.added_count; i++) dsm_region_recycle(change.added[i]);
    free(change.removed);
    return result;
  }
  map_tail(region);
  dsm_guards_open(region);
  dsm_registry_change(change.removed, change.removed_count, change.added, change.added_count);
  free(change.removed);
  atomic_fetch_add(&dsm_worker.maps, DSM_MAPS_OF_A_REGION);
  if (load_ordered(&dsm_worker.lost)) close_locked(region, DSM_STATUS_NODE_LOST);
  return 0;
}

int dsm_region_map(uint32_t number, uint64_t address, uint64_t pages, uint32_t page_shift, int frames_fd, int wanted_fd,
                   int applied_fd, int spill_fd, uint64_t expiry_guard_ns) {
  if (!dsm_worker_runs()) return -ESRCH;
  if (page_shift < 12 || page_shift > 21 || UINT64_C(1) << page_shift < dsm_worker.os_page) return -EINVAL;
  uint64_t page_bytes = UINT64_C(1) << page_shift;
  if (pages == 0 || address == 0 || address % page_bytes || pages > (UINT64_C(1) << 47) >> page_shift) return -EINVAL;
  sigset_t old;
  dsm_lock(&old);
  struct dsm_region *region = dsm_region_record(number, address, address + (pages << page_shift), page_shift);
  int result = -ENOMEM;
  if (region) {
    region->expiry_guard_ns = expiry_guard_ns;
    result = map_locked(region, frames_fd, wanted_fd, applied_fd, spill_fd);
    if (result < 0) dsm_region_recycle(region);
  }
  if (result == 0 && expiry_guard_ns) dsm_expiry_raise_priority();
  dsm_unlock(&old);
  if (result == 0) dsm_filter_cover(address, address + (pages << page_shift));
  return result;
}

/* ---- closing, under dsm_lock ---- */

/* Make the addresses inaccessible.  If no memory map is left for a reservation, the frames stay mapped there. */
static void make_inaccessible(const struct dsm_region *region) {
  uint64_t bytes = region->end - region->address;
  if (dsm_reserve(region->address, bytes, true) == 0) return;
  if (mprotect((void *)region->address, bytes, PROT_NONE) == 0) return;
  dsm_die("dsm: cannot close a region: the kernel refused to make its memory inaccessible\n");
}

/* Does nothing to a region that is already closed. */
static void close_locked(struct dsm_region *region, uint32_t status) {
  if (load_ordered(&region->state) != DSM_OPEN) return;
  store_ordered(&region->status, status);
  set_state(region, DSM_CLOSING);
  store_ordered(&region->refusal, 0);
  make_inaccessible(region); /* first, because its pages may be expiring */
  int64_t maps = dsm_borders(region, 0, region->pages) + DSM_MAPS_OF_A_REGION;
  atomic_fetch_sub(&dsm_worker.maps, maps);
  store_ordered(&region->unrestored, 0);
  unmap_helpers(region);
  store_ordered(&region->state, DSM_CLOSED);
  build_bridge(dsm_registry_before(region->address), region);
  build_bridge(region, dsm_registry_next(region->end));
}

void dsm_close_all(uint32_t status) {
  for (struct dsm_region *region = dsm_registry_next(0); region; region = dsm_registry_next(region->end)) {
    close_locked(region, status);
  }
}

int dsm_region_close(uint32_t number) {
  sigset_t old;
  dsm_lock(&old);
  struct dsm_region *region = dsm_registry_number(number);
  if (region) {
    close_locked(region, DSM_STATUS_CLOSED);
    store_ordered(&region->status, DSM_STATUS_CLOSED); /* in a forked child it was closed with another status */
  }
  dsm_unlock(&old);
  return region ? 0 : -ENOENT;
}

/* ---- forgetting closed regions ---- */

static void forget_locked(struct dsm_region *region) {
  set_state(region, DSM_REPLACED);
  if (munmap((void *)region->address, region->end - region->address) != 0) { /* no map is left for the split */
    set_state(region, DSM_CLOSED);
    return;
  }
  break_bridges(region->address, region->end + 1);
  dsm_registry_change(&region, 1, NULL, 0);
  region->next = dsm_worker.forgotten;
  dsm_worker.forgotten = region;
}

/* Regions of another cluster may have replaced parts of it. */
void dsm_region_forget(uint32_t number, uint64_t address, uint64_t bytes) {
  sigset_t old;
  dsm_lock(&old);
  struct dsm_region *region = dsm_registry_next(address);
  for (; region && region->end <= address + bytes; region = dsm_registry_next(region->end)) {
    if (region->number == number && load_ordered(&region->state) == DSM_CLOSED) forget_locked(region);
  }
  dsm_unlock(&old);
}

/* A thread that accesses a region has a view of it, so the region is not forgotten meanwhile.  The only other users of
 * records are the calling thread, merges, errors and the list of drops.  Once each has been idle, none has a
 * forgotten record. */
void dsm_recycle_forgotten(void) {
  sigset_t old;
  dsm_lock(&old);
  fence_ordered();
  bool is_safe = dsm_worker.forgotten && !load_ordered(&dsm_worker.merging) && !dsm_has_errors() && dsm_forget_drops();
  while (is_safe && dsm_worker.forgotten) {
    struct dsm_region *region = dsm_worker.forgotten;
    dsm_worker.forgotten = region->next;
    dsm_region_recycle(region);
  }
  dsm_unlock(&old);
}

/* ---- mapping pages as wanted ---- */

#define POPULATE_MIN_PAGES 16 /* shorter runs of OS pages are not worth the system calls */

/* Fill the kernel's page table for writable frames, so that their first stores do not trap one by one.  Untouched
 * frames stay unallocated.  Reading is enough for a memory file, and maps many pages in each step.  A failure (a
 * revocation, or Linux before 5.14) does no harm. */
static void populate(struct dsm_region *region, uint64_t page, uint64_t end) {
  unsigned char resident[1024];
  uint64_t size = dsm_worker.os_page, at = region->address + (page << region->page_shift);
  uint64_t left = ((end - page) << region->page_shift) / size;
  if (left < POPULATE_MIN_PAGES) return;
  while (left) {
    uint64_t count = dsm_min(left, sizeof resident);
    if (mincore((void *)at, count * size, resident) != 0) return;
    for (uint64_t low = 0, high = 0; low < count; low = ++high) {
      while (high < count && (resident[high] & 1)) high++;
      if (high > low) dsm_populate((void *)(at + low * size), (high - low) * size, false);
    }
    at += count * size;
    left -= count;
  }
}

static bool is_writable(struct dsm_region *region, uint64_t page, uint64_t end) {
  while (page < end && (load_relaxed(&region->applied[page]) & DSM_LEVEL) == DSM_WRITE) page++;
  return page == end;
}

int dsm_apply_wanted(struct dsm_region *region, uint64_t page, uint64_t end, int pin) {
  if (pin < 0 && dsm_is_armed(region)) return 0; /* the race check wants their faults */
  uint32_t attempt = 0;
  while (page < end) {
    dsm_maps_check();
    dsm_page_lock(region, page);
    uint64_t now = dsm_expiry_now(region);
    uint8_t level = dsm_wanted_level(region, page, now);
    uint64_t after = dsm_lock_run(region, page, end, level, false, now);
    bool opens = level == DSM_WRITE && !is_writable(region, page, after);
    if (dsm_change_access(region, page, after, level, pin) < 0) {
      if (++attempt == DSM_MAP_ATTEMPTS) return -ENOMEM;
      dsm_maps_free(attempt);
      continue;
    }
    if (opens && !dsm_is_on_disk(region, page)) populate(region, page, after);
    page = after;
  }
  return 0;
}

/* Like dsm_block_and_enter; NULL if no such region is open. */
static struct dsm_region *block_and_enter_number(uint32_t number, sigset_t *mask) {
  dsm_block_signals(mask);
  struct dsm_region *region = dsm_enter_number(number);
  if (!region) dsm_restore_signals(mask);
  return region;
}

int dsm_region_apply(uint32_t number, uint64_t page, uint64_t count, int pin) {
  sigset_t mask;
  struct dsm_region *region = block_and_enter_number(number, &mask);
  if (!region) return -ENOENT;
  bool inside = page < region->pages && count <= region->pages - page;
  int result = inside ? dsm_apply_wanted(region, page, page + count, pin) : -EINVAL;
  dsm_leave_and_unblock(region, &mask);
  return result;
}

/* ---- read-only regions ---- */

/* Make all pages inaccessible.  The next fault maps them again without asking the manager. */
static int unmap_pages(struct dsm_region *region) {
  uint32_t attempt = 0;
  for (uint64_t page = 0; (page = dsm_next_mapped(region, page, region->pages)) < region->pages;) {
    dsm_page_lock(region, page);
    uint64_t now = dsm_expiry_now(region);
    uint64_t after = dsm_lock_run(region, page, region->pages, dsm_wanted_level(region, page, now), false, now);
    if (dsm_change_access(region, page, after, DSM_NONE, -1) == 0) {
      page = after;
    } else {
      if (++attempt == DSM_MAP_ATTEMPTS) return -ENOMEM;
      dsm_maps_free(attempt);
    }
  }
  return 0;
}

/* Levels keep following the node's wanted table, so the manager treats this worker like any other.  Only the kernel's
 * protection differs (pages.c). */
int dsm_region_refuse_stores(uint32_t number, uint32_t status, int accessed) {
  sigset_t mask;
  struct dsm_region *region = block_and_enter_number(number, &mask);
  if (!region) return -ENOENT;
  store_ordered(&region->refusal, status);
  int result = accessed ? unmap_pages(region) : 0;
  dsm_leave_and_unblock(region, &mask);
  return result;
}
