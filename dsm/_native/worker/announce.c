/* Announcements: a thread asks for many scattered pages together, before numpy touches them one by one
 * (docs/internals/announcements.md).
 *
 * The thread lists the missing pages in its control block, waits for them and maps them.  The manager's side is
 * announcements.c, or updates/driver.c under the update protocol.
 */
#include "worker/signal_safe/profile/timer.h"
#include "worker/worker.h"

#define MOST_STALLS 4 /* answers in a row without progress */

/* A position in ranges of addresses. */
struct cursor {
  const uint64_t *starts, *last_start;
  uint64_t bytes; /* of each range */
  uint64_t page;  /* all pages before it have been examined */
};

/* Fill the control block with the next runs of missing pages.  Returns their number, and adds their pages to
 * `pages`. */
static uint32_t list_missing(struct dsm_region *region, struct cursor *at, bool write, uint64_t *pages) {
  struct dsm_page_run *runs = dsm_worker.control_block->announced;
  uint32_t count = 0;
  for (; at->starts < at->last_start; at->starts++) {
    uint64_t offset = *at->starts - region->address, size = region->end - region->address;
    if (offset >= size || at->bytes > size - offset) continue;
    if (at->page < offset >> region->page_shift) at->page = offset >> region->page_shift;
    for (; at->page <= (offset + at->bytes - 1) >> region->page_shift; at->page++) {
      if (!dsm_is_missing(region, at->page, write)) continue;
      if (!count || runs[count - 1].end != at->page) {
        if (count == DSM_ANNOUNCED_RUNS) return count;
        runs[count++].page = at->page;
      }
      runs[count - 1].end = at->page + 1;
      ++*pages;
    }
  }
  return count;
}

/* Returns how many of the control block's runs the manager has requested. */
static uint32_t await_runs(struct dsm_region *region, uint32_t count, bool write, uint32_t generation) {
  uint32_t done = 0, status = 0;
  uint64_t start = dsm_now(), requested;
  for (uint32_t stalls = 0; done < count && stalls < MOST_STALLS;) {
    int slot = dsm_slot_take(&status);
    if (slot < 0) break;
    const uint64_t abc[3] = {done, count, write};
    dsm_slot_post((uint32_t)slot, DSM_OP_ANNOUNCE, region->number, abc, 0);
    dsm_slot_wait((uint32_t)slot, generation, -1, false, &status, &requested);
    if (load_ordered(&dsm_worker.generation) != generation) return 0;
    dsm_slot_free((uint32_t)slot);
    if (status) break;
    done += (uint32_t)requested;
    stalls = requested ? 0 : stalls + 1;
  }
  if (done) store_relaxed(&region->idle_subscripts, 0);
  add_relaxed(&dsm_worker.control_block->fault_ns, dsm_now() - start);
  return done;
}

static bool is_mapped(struct dsm_region *region, const struct dsm_page_run *run) {
  for (uint64_t page = run->page; page < run->end; page++) {
    if (load_relaxed(&region->wanted[page]) & ~load_relaxed(&region->applied[page]) & DSM_LEVEL) return false;
  }
  return true;
}

/* Spare the pages a fault each.  If this fails, the faults map them. */
static void map_runs(struct dsm_region *region, uint32_t count, bool write) {
  const struct dsm_page_run *runs = dsm_worker.control_block->announced;
  for (const struct dsm_page_run *run = runs; run < runs + count && run->end <= region->pages; run++) {
    if (!is_mapped(region, run) && dsm_apply_wanted(region, run->page, run->end, -1) < 0) return;
    for (uint64_t page = run->page; page < run->end; page++) {
      atomic_fetch_and(&region->wanted[page], (uint8_t)~DSM_PROBE); /* no fault will do that */
    }
    if (count <= DSM_PLANNABLE_RUNS) dsm_report_use(region, run->page, run->end, write);
  }
}

void dsm_announce(const uint64_t *starts, uint64_t count, uint64_t bytes, int write) {
  struct dsm_region *region = count && bytes ? dsm_registry_find(starts[0]) : NULL;
  uint32_t generation = load_ordered(&dsm_worker.generation);
  if (!region || !dsm_worker_runs() || atomic_exchange(&dsm_worker.control_block->announced_locked, 1)) return;
  write = write && !load_relaxed(&region->refusal);
  bool is_timed = dsm_time_access(DSM_WAIT_ACCESS, region, 0, write);
  struct cursor at = {starts, starts + count, bytes, 0};
  uint64_t pages = 0;
  sigset_t mask;
  for (uint32_t runs = 0; dsm_block_and_enter(region, &mask);) {
    map_runs(region, runs, write);
    runs = dsm_is_off(region->gate, DSM_PATH_ANNOUNCEMENTS) ? 0 : list_missing(region, &at, write, &pages);
    dsm_leave_and_unblock(region, &mask);
    if (pages < DSM_FEWEST_ANNOUNCED || !runs || !(runs = await_runs(region, runs, write, generation))) break;
  }
  if (load_ordered(&dsm_worker.generation) == generation) store_release(&dsm_worker.control_block->announced_locked, 0);
  if (is_timed) dsm_timer_stop_rows(starts, count);
}
