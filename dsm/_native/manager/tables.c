/* The manager's side of a region's tables: granting and revoking access.
 *
 * Workers change the tables at the same time as the manager.  Every access to a table is atomic, in the order that
 * shared.h explains.
 */
#include "common/signal_safe/huge.h"
#include "manager/allowance.h"
#include "manager/member.h"

#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>

struct sharer {
  uint32_t worker;
  _Atomic uint8_t *applied;
};

struct dsm_tables {
  struct dsm_control_block *control_block;
  uint32_t region;
  uint32_t count;
  uint64_t pages;
  uint64_t wanted_bytes;
  uint64_t moved_bytes;
  _Atomic uint8_t *wanted;
  _Atomic uint64_t *expiries; /* NULL: none */
  _Atomic uint8_t *zones;
  struct dsm_gate *gate;
  struct dsm_allowance *allowance; /* NULL: only Python opens sections */
  uint32_t page_size;
  int spill_fd;
  struct sharer *sharers;
};

/* ---- tables ---- */

uint64_t dsm_wanted_bytes(uint64_t pages, int expires) { return DSM_WANTED_BYTES(pages, expires); }

uint64_t dsm_slab_flags_at(uint64_t pages, int expires) { return DSM_SLAB_FLAGS_AT(pages, expires); }

struct dsm_tables *dsm_tables_new(struct dsm_control_block *control_block, uint32_t region, uint64_t pages,
                                  int wanted_fd, int expires) {
  struct dsm_tables *tables = calloc(1, sizeof *tables);
  if (!tables) return NULL;
  tables->control_block = control_block;
  tables->region = region;
  tables->pages = pages;
  tables->wanted_bytes = DSM_WANTED_BYTES(pages, expires);
  tables->wanted = dsm_map_file(wanted_fd, tables->wanted_bytes, true);
  if (!tables->wanted) {
    free(tables);
    return NULL;
  }
  if (expires) tables->expiries = (void *)(tables->wanted + DSM_EXPIRIES_AT(pages));
  tables->zones = tables->wanted + DSM_ZONES_AT(pages, expires);
  tables->gate = (void *)(tables->wanted + DSM_GATE_AT(pages, expires));
  return tables;
}

void dsm_tables_free(struct dsm_tables *tables) {
  if (!tables) return;
  while (tables->count) dsm_tables_remove(tables, tables->sharers[0].worker);
  munmap((void *)tables->wanted, tables->wanted_bytes);
  free(tables->sharers);
  free(tables);
}

int dsm_tables_add(struct dsm_tables *tables, uint32_t worker, int applied_fd) {
  if (worker >= DSM_WORKERS) return -EINVAL;
  for (uint32_t i = 0; i < tables->count; i++) {
    if (tables->sharers[i].worker == worker) return -EEXIST;
  }
  struct sharer *sharers = realloc(tables->sharers, (tables->count + 1) * sizeof *sharers);
  if (!sharers) return -ENOMEM;
  tables->sharers = sharers;
  _Atomic uint8_t *applied = dsm_map_file(applied_fd, tables->pages, false);
  if (!applied) return -errno;
  sharers[tables->count++] = (struct sharer){worker, applied};
  return 0;
}

int dsm_tables_remove(struct dsm_tables *tables, uint32_t worker) {
  for (uint32_t i = 0; i < tables->count; i++) {
    if (tables->sharers[i].worker != worker) continue;
    munmap((void *)tables->sharers[i].applied, tables->pages);
    tables->sharers[i] = tables->sharers[--tables->count];
    return 0;
  }
  return -ENOENT;
}

/* ---- granting access ---- */

void dsm_raise(struct dsm_tables *tables, uint64_t page, uint64_t count, uint32_t level) {
  if (page >= tables->pages || count > tables->pages - page) return;
  for (uint64_t zone = page / DSM_ZONE_PAGES; zone < DSM_ZONES(page + count); zone++) {
    if (!load_relaxed(&tables->zones[zone])) store_ordered(&tables->zones[zone], true);
  }
  for (uint64_t p = page; p < page + count; p++) {
    uint8_t byte = (load_relaxed(&tables->wanted[p]) & (DSM_LEVEL | DSM_PROBE)) | (uint8_t)level;
    store_release(&tables->wanted[p], byte);
  }
  fence_ordered();
}

void dsm_probe(struct dsm_tables *tables, uint64_t page, uint64_t count, uint32_t order) {
  if (page >= tables->pages || count > tables->pages - page) return;
  for (_Atomic uint8_t *wanted = tables->wanted + page; count--; wanted++) {
    store_relaxed(wanted, (uint8_t)((load_relaxed(wanted) & ~DSM_PROBE) | (order + 1) << DSM_PROBE_SHIFT));
  }
}

bool dsm_has_probe(struct dsm_tables *tables, uint64_t page) { return load_relaxed(&tables->wanted[page]) & DSM_PROBE; }

bool dsm_end_probe(struct dsm_tables *tables, uint64_t page) {
  if (!dsm_has_probe(tables, page)) return false;
  return atomic_fetch_and(&tables->wanted[page], (uint8_t)~DSM_PROBE) & DSM_PROBE;
}

void dsm_set_expiry(struct dsm_tables *tables, uint64_t page, uint64_t count, uint64_t time) {
  if (!tables->expiries || page >= tables->pages || count > tables->pages - page) return;
  for (uint64_t p = page; p < page + count; p++) store_ordered(&tables->expiries[p], time);
}

/* ---- traffic ---- */

void dsm_count_moved(struct dsm_tables *tables, uint64_t bytes, bool is_requested) {
  if (!tables) return;
  tables->moved_bytes += bytes;
  if (is_requested) add_relaxed(&tables->gate->unclaimed, bytes);
}

uint64_t dsm_take_moved(struct dsm_tables *tables, bool drops_unclaimed) {
  uint64_t bytes = tables->moved_bytes;
  tables->moved_bytes = 0;
  if (drops_unclaimed && load_relaxed(&tables->gate->unclaimed)) store_relaxed(&tables->gate->unclaimed, 0);
  return bytes;
}

/* ---- the gate ---- */

void dsm_set_gate(struct dsm_tables *tables, uint8_t order) { store_ordered(&tables->gate->order, order); }

void dsm_set_section(struct dsm_tables *tables, uint64_t section, bool open) {
  if (section < tables->pages) store_ordered(&tables->gate->open[section], open);
}

void dsm_set_retired(struct dsm_tables *tables, uint64_t page, uint64_t count, bool is_retired) {
  _Atomic uint8_t *flags = dsm_retired_flags(tables->gate, tables->pages);
  if (is_retired) store_ordered(&tables->gate->has_retired, true);
  for (; count && page < tables->pages; count--, page++) {
    store_ordered(&flags[page], is_retired);
    if (is_retired && tables->gate->has_widths) store_ordered(&dsm_page_widths(tables->gate, tables->pages)[page], 0);
  }
}

uint8_t *dsm_ask_widths(struct dsm_tables *tables, bool of_zones) {
  store_ordered(&tables->gate->has_widths, true);
  return (uint8_t *)(of_zones ? dsm_zone_widths : dsm_page_widths)(tables->gate, tables->pages);
}

void dsm_set_on_disk(struct dsm_tables *tables, uint64_t slab, bool is_on_disk) {
  if (slab < tables->pages) store_ordered(&dsm_disk_flags(tables->gate, tables->pages)[slab], is_on_disk);
}

bool dsm_is_open(struct dsm_tables *tables, uint64_t page) { return dsm_gate_is_open(tables->gate, page); }

void dsm_flag_open(struct dsm_tables *tables, const int64_t *pages, uint64_t count, bool *flags) {
  for (uint64_t i = 0; i < count; i++) flags[i] = (uint64_t)pages[i] < tables->pages && dsm_is_open(tables, pages[i]);
}

void dsm_set_paths_off(struct dsm_tables *tables, uint16_t paths) {
  store_ordered(&tables->gate->paths_off, (uint8_t)paths);
}

void dsm_allow_huge(struct dsm_tables *tables) { store_relaxed(&tables->gate->allows_huge, true); }

bool dsm_fill_slabs(struct dsm_tables *tables, uint64_t frames, uint32_t page_size, uint64_t low, uint64_t high) {
  _Atomic uint8_t *flags = dsm_slab_flags(tables->gate, tables->pages);
  if (!flags) return false;
  bool has_all = true;
  for (uint64_t slab = low / DSM_SLAB_BYTES; slab * DSM_SLAB_BYTES < high; slab++) {
    bool is_charged = dsm_is_open(tables, slab * DSM_SLAB_BYTES / page_size);
    has_all &= is_charged && dsm_fill_slab(flags, frames, tables->pages * page_size, slab);
  }
  return has_all;
}

/* ---- opening sections ---- */

#define AHEAD_BYTES (UINT64_C(8) << 20) /* a fault then takes about 1 % of the time for reading them */

void dsm_set_allowance(struct dsm_tables *tables, struct dsm_allowance *allowance, uint32_t page_size, int spill_fd) {
  tables->allowance = allowance;
  tables->page_size = page_size;
  tables->spill_fd = spill_fd;
}

static uint64_t section_pages(const struct dsm_tables *tables) {
  return UINT64_C(1) << (load_relaxed(&tables->gate->order) - 1) % 64;
}

static bool open_section(struct dsm_tables *tables, uint64_t page) {
  if (dsm_is_open(tables, page)) return true;
  if (!tables->allowance || dsm_is_off(tables->gate, DSM_PATH_READ_AHEAD | DSM_PATH_CLOSED_SECTIONS)) return false;
  uint64_t count = section_pages(tables), section = page / count, first = section * count;
  uint64_t bytes = (count < tables->pages - first ? count : tables->pages - first) * tables->page_size;
  if (dsm_allowance_left(tables->allowance) < (int64_t)bytes) return false;
  off_t offset = (off_t)(first * tables->page_size);
  if (tables->spill_fd >= 0 && fallocate(tables->spill_fd, FALLOC_FL_KEEP_SIZE, offset, (off_t)bytes)) return false;
  if (!dsm_allowance_take(tables->allowance, tables->region, section, bytes)) return false;
  if (tables->spill_fd >= 0) dsm_set_on_disk(tables, section, false);
  dsm_set_section(tables, section, true);
  return true;
}

bool dsm_admit(struct dsm_tables *tables, uint64_t page, uint64_t count) {
  if (!load_relaxed(&tables->gate->order)) return true;
  for (uint64_t end = page + count, step = section_pages(tables); page < end; page += step - page % step) {
    if (page >= tables->pages || !open_section(tables, page)) return false;
  }
  return true;
}

bool dsm_admit_fault(struct dsm_tables *tables, uint64_t page) {
  if (dsm_is_open(tables, page)) return true;
  if (!open_section(tables, page)) return false;
  uint64_t step = section_pages(tables), end = page + AHEAD_BYTES / tables->page_size;
  if (!page || page % step || !dsm_is_open(tables, page - 1)) return true;
  for (page += step; page < end && page < tables->pages && load_relaxed(&tables->wanted[page]); page += step) {
    if (dsm_allowance_left(tables->allowance) <= tables->allowance->low || !open_section(tables, page)) break;
  }
  return true;
}

bool dsm_admit_twins(struct dsm_tables *tables, uint64_t bytes) {
  if (dsm_allowance_left(tables->allowance) < (int64_t)bytes) return false;
  tables->allowance->bytes -= (int64_t)bytes;
  return true;
}

/* ---- revoking access ---- */

/* Returns the value of commands_done that acknowledges the command. */
static uint64_t post_command(struct dsm_member *member, uint32_t region, uint64_t page, uint64_t count) {
  struct dsm_worker_control_block *control_block = member->control_block;
  uint64_t posted = load_relaxed(&control_block->commands_posted);
  if (posted - load_acquire(&control_block->commands_done) < DSM_COMMANDS && count <= UINT32_MAX) {
    control_block->commands[posted % DSM_COMMANDS] = (struct dsm_command){region, (uint32_t)count, page};
  } else {
    /* The ring is full.  In this order, a worker that sees the new count also sees `sweep`.  If it sees `sweep`
     * earlier, it finds the new wanted levels, which were stored before.  The stale command in the ring does no harm.
     */
    store_ordered(&control_block->sweep, 1);
  }
  store_ordered(&control_block->commands_posted, posted + 1);
  fence_ordered();
  dsm_nudge(control_block, member->nudge_fd);
  return posted + 1;
}

static void want_at_most(struct dsm_tables *tables, uint64_t page, uint64_t count, uint32_t level) {
  for (uint64_t p = page, end = page + count; (p = dsm_skip_zones(tables->zones, p, end)) < end; p++) {
    uint8_t wanted = load_relaxed(&tables->wanted[p]);
    /* Levels are nested sets of bits. */
    store_release(&tables->wanted[p], wanted & (uint8_t)(level | DSM_PROBE));
  }
}

int dsm_lower(struct dsm_tables *tables, uint64_t page, uint64_t count, uint32_t level, uint64_t *awaited) {
  const uint64_t run[2] = {page, count};
  return dsm_lower_runs(tables, run, 1, level, awaited);
}

#define MOST_COMMANDS 4 /* for more runs than this, post one command that spans them all */

/* Post commands to one worker.  Returns the sequence to wait for, or 0 if the worker has no access to revoke. */
static uint64_t revoke_from(struct dsm_member *member, const struct dsm_tables *tables, const _Atomic uint8_t *applied,
                            const uint64_t *runs, uint64_t count, uint32_t level) {
  uint64_t found[MOST_COMMANDS], number = 0, low = 0, high = 0;
  for (uint64_t i = 0; i < count; i++) {
    uint64_t end = runs[2 * i] + runs[2 * i + 1];
    uint64_t first = dsm_next_exceeding(tables->zones, applied, runs[2 * i], end, level);
    if (first == end) continue;
    if (!number) low = first;
    high = end;
    if (number < MOST_COMMANDS) found[number] = i;
    number++;
  }
  if (!number) return 0;
  /* The worker compares each page with its wanted level, so pages between the runs keep their access. */
  if (number > MOST_COMMANDS) return post_command(member, tables->region, low, high - low);
  uint64_t sequence = 0;
  for (uint64_t i = 0; i < number; i++) {
    sequence = post_command(member, tables->region, runs[2 * found[i]], runs[2 * found[i] + 1]);
  }
  return sequence;
}

int dsm_lower_runs(struct dsm_tables *tables, const uint64_t *runs, uint64_t count, uint32_t level, uint64_t *awaited) {
  for (uint64_t i = 0; i < count; i++) {
    if (runs[2 * i] >= tables->pages || runs[2 * i + 1] > tables->pages - runs[2 * i]) return -EINVAL;
  }
  for (uint64_t i = 0; i < count; i++) want_at_most(tables, runs[2 * i], runs[2 * i + 1], level);
  return dsm_revoke(tables, runs, count, level, awaited);
}

int dsm_revoke(struct dsm_tables *tables, const uint64_t *runs, uint64_t count, uint32_t level, uint64_t *awaited) {
  fence_ordered();
  int workers = 0;
  for (uint32_t i = 0; i < tables->count; i++) {
    struct dsm_member *member = dsm_control_block_member(tables->control_block, tables->sharers[i].worker);
    if (!member->control_block) continue;
    uint64_t sequence = revoke_from(member, tables, tables->sharers[i].applied, runs, count, level);
    if (!sequence) continue;
    awaited[2 * workers] = tables->sharers[i].worker;
    awaited[2 * workers + 1] = sequence;
    workers++;
  }
  return workers;
}

bool dsm_is_revoked(struct dsm_tables *tables, uint64_t page, uint64_t count, uint32_t level) {
  for (const struct sharer *it = tables->sharers; it < tables->sharers + tables->count; it++) {
    if (dsm_next_exceeding(tables->zones, it->applied, page, page + count, level) < page + count) return false;
  }
  return true;
}
