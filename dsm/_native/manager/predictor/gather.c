/* Fetches the pages that a thread has announced (docs/internals/announcements.md).
 *
 * The requests are those of read-ahead, so an announcement can only cost time.  The thread sleeps until its pages have
 * arrived, until they stop arriving, or until the engine takes the pages back (ordering rule 80).  The answer tells it
 * how many of its runs were requested.
 */
#include "manager/fast_path/roles.h"
#include "manager/predictor/plans.h"

#define FREE_ANNOUNCEMENTS 4 /* between two synchronizations, enough for one update; further ones may be thrashing */

typedef struct dsm_announcement announcement_t;

static void answer(struct dsm_plans *plans, announcement_t *announcement) {
  const message_t runs = {.count = announcement->next_run};
  perform(plans->path, DSM_DO_ANSWER, announcement->waiter, NULL, &runs);
  REMOVE(plans->announcements, plans->announcement_count, announcement);
}

/* The region of an announcement, if C may request pages that no thread has faulted on. */
static region_t *open_region(const struct dsm_fast *path, uint64_t number) {
  region_t *region = find_region(path, number);
  bool is_off = !region || region->paths_off & DSM_PATH_ANNOUNCEMENTS;
  return is_off || region->closed || region->is_paused ? NULL : region;
}

bool dsm_gather_add(struct dsm_plans *plans, announcement_t announcement, uint64_t worker, uint64_t now) {
  if (!open_region(plans->path, announcement.region)) return false;
  if (plans->announcement_count == LENGTH(plans->announcements)) return false;
  struct dsm_trail *trail = &plans->path->trails[worker];
  if (trail->announced_at != trail->calls) trail->announcements = 0;
  trail->announced_at = trail->calls;
  announcement.is_logged = trail->announcements++ >= FREE_ANNOUNCEMENTS;
  announcement.worker = worker;
  if (announcement.run_count > DSM_PLANNABLE_RUNS) plans->announced_region = announcement.region;
  announcement.deadline = now + plans->deferral_ns;
  plans->announcements[plans->announcement_count++] = announcement;
  return true;
}

static void request_runs(struct dsm_fast *path, announcement_t *announcement) {
  region_t *region = open_region(path, announcement->region);
  while (announcement->next_run < announcement->run_count) {
    if (path->is_stuck || !has_room(path) || (region && is_window_full(path, region))) return;
    if (path->record_count >= LENGTH(path->records) / 2) return; /* until Python has read the log */
    /* The worker could be changing the run, so read it once. */
    const volatile uint64_t *edges = announcement->runs + 2 * announcement->next_run;
    const struct dsm_page_run run = {edges[0], edges[1]};
    const message_t pages = {.page = MAX(run.page, announcement->next_page), .flags = announcement->write ? WRITE : 0};
    struct dsm_request *request = region ? dsm_ask_ahead(path, region, &pages, MIN(run.end, region->pages)) : NULL;
    if (!request) {
      announcement->next_run++;
      continue;
    }
    request->announcer = announcement->waiter + 1;
    uint64_t page = request->asked.page;
    announcement->next_page = page + request->asked.count;
    announcement->requests++;
    path->pages_announced += request->asked.count;
    /* The page table and the detection of thrashing must see the faults that this request avoids. */
    dsm_count(path, region, announcement->write ? DSM_COUNT_WRITES : DSM_COUNT_READS, page, request->asked.count);
    const struct dsm_fast_record record = {DSM_DID_ANNOUNCE,     region->number,      page,
                                           announcement->worker, announcement->write, 0};
    if (announcement->is_logged) dsm_log(path, record);
    dsm_drain(path);
  }
}

static uint64_t in_flight(const struct dsm_fast *path, const announcement_t *announcement) {
  uint64_t count = 0;
  for (const struct dsm_request *request = path->requests; request < path->requests + path->request_count; request++) {
    count += request->announcer == announcement->waiter + 1;
  }
  return count;
}

uint64_t dsm_gather_advance(struct dsm_plans *plans, uint64_t now) {
  uint64_t deadline = 0;
  for (announcement_t *it = plans->announcements; it < plans->announcements + plans->announcement_count;) {
    request_runs(plans->path, it);
    uint64_t waiting = in_flight(plans->path, it);
    if (it->requests - waiting != it->answers) it->deadline = now + plans->deferral_ns;
    it->answers = it->requests - waiting;
    if ((!waiting && it->next_run == it->run_count) || now >= it->deadline) {
      answer(plans, it);
    } else {
      deadline = dsm_earlier(deadline, it++->deadline);
    }
  }
  return deadline;
}

void dsm_gather_end(struct dsm_plans *plans) {
  while (plans->announcement_count) answer(plans, plans->announcements);
}
