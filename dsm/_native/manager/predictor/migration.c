/* Standing requests: a migratory page moves on when its holder is done with it (docs/internals/plans.md).
 *
 * Workers that take tasks from an atomic counter often write their results to the same page.  No grant begins their
 * steps, so no plan applies.  Instead, a node that loses such a page immediately requests it again, and the holder
 * defers this *standing request* until its next synchronization call (serving.c).  The page then travels with that
 * call, and usually arrives before the next write.
 */
#include "manager/fast_path/roles.h"
#include "manager/predictor/plans.h"

#define STEADY_WRITES 4          /* consecutive quick tasks that must write to the same or the next page */
#define MOST_IDLE_CALLS 2        /* standing requests stop after more calls than this without such a write */
#define MOST_STALL_NS 250000     /* on average for each task; then it is cheaper to fault than to wait for the holder */
#define LONGEST_STALL_NS 1000000 /* counted between two events, because the holder may have been preempted */
#define PAUSE_CALLS 512
#define POPULATED_BYTES (256u << 10)

static bool is_active(const struct dsm_migration *migration) {
  return migration->writes >= STEADY_WRITES && migration->idle_calls <= MOST_IDLE_CALLS && !migration->paused_calls;
}

void dsm_migration_wrote(struct dsm_plans *plans, uint64_t region, uint64_t page) {
  struct dsm_migration *migration = &plans->migration;
  /* A row may cross a border between pages, and memcpy may write its first bytes last. */
  if (region == migration->region && page + 1 == migration->page && !migration->idle_calls) return;
  if (region != migration->region || page - migration->page > 1) migration->writes = migration->advances = 0;
  migration->advances |= migration->writes && page != migration->page;
  migration->writes += migration->writes < STEADY_WRITES;
  if (region != migration->region) migration->populated = 0;
  migration->region = region;
  migration->page = page;
  migration->idle_calls = 0;
}

void dsm_migration_called(struct dsm_plans *plans, bool is_atomic, uint64_t now) {
  struct dsm_migration *migration = &plans->migration;
  migration->idle_calls += migration->idle_calls <= MOST_IDLE_CALLS;
  if (is_atomic) perform(plans->path, DSM_DO_TAKE_USES, 0, NULL, NULL);
  if (!is_atomic || now - migration->called_at > plans->timeout_ns / 2) migration->writes = 0;
  migration->called_at = now;
  migration->stall_ns -= migration->stall_ns / 16; /* so this is 16 times the average */
  migration->paused_calls -= migration->paused_calls > 0;
  if (migration->stall_ns > 16 * MOST_STALL_NS) migration->paused_calls = PAUSE_CALLS;
  migration->may_request = is_active(migration); /* only once, or idle nodes would pass the page around forever */
  plans->path->stand_until = is_atomic ? now + plans->timeout_ns : 0;
}

/* Allocating and mapping a single frame takes as long as a message, but much less in a batch. */
static void populate_ahead(struct dsm_plans *plans, region_t *region) {
  struct dsm_migration *migration = &plans->migration;
  uint64_t page = migration->page + 1, count = MIN(POPULATED_BYTES / region->page_size, region->pages - page);
  if (!count || (page < migration->populated && migration->populated <= page + count)) return;
  migration->populated = page + count;
  perform(plans->path, DSM_DO_POPULATE, 0, region, &(message_t){.page = page, .count = (uint32_t)count});
}

/* If the writes move forwards, the next page travels along, so that its first writer finds it present. */
static void request_pages(struct dsm_plans *plans, region_t *region) {
  struct dsm_fast *path = plans->path;
  uint64_t page = plans->migration.page, end = MIN(page + 1 + plans->migration.advances, region->pages);
  for (; page < end && !path->is_stuck && has_room(path); page++) {
    const message_t wanted = {.page = page, .count = 1, .flags = PLANNED | WRITE, .value = STANDING};
    if (region->states[page] != INVALID || !dsm_ask_ahead(path, region, &wanted, page + 1)) continue;
    region->notes[page] |= DSM_NOTE_MIGRATORY;
    perform(path, DSM_DO_PROBE, 0, region, &wanted); /* to hear of the next write */
    dsm_drain(path);
  }
}

void dsm_migration_advance(struct dsm_plans *plans, uint64_t now) {
  struct dsm_migration *migration = &plans->migration;
  const struct dsm_fast *path = plans->path;
  if (migration->stalled_since) {
    migration->stall_ns += MIN(now - migration->stalled_since, LONGEST_STALL_NS);
  }
  migration->stalled_since = is_active(migration) && path->wait_count ? now : 0;
  if (now - migration->called_at > plans->timeout_ns) migration->may_request = false;
  if (!migration->may_request || path->revocation_count) return;
  region_t *region = find_region(path, migration->region);
  if (!region || region->closed || !allows_bulk(region) || migration->page >= region->pages) return;
  if (region->states[migration->page] != INVALID) return;
  migration->may_request = false;
  if (migration->advances) populate_ahead(plans, region);
  request_pages(plans, region);
}
