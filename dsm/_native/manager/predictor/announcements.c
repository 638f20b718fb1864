/* Fetches the pages that a thread has announced (docs/internals/announcements.md).
 *
 * The thread sleeps until its pages have arrived, until they stop arriving, or until the wait returns to Python
 * (ordering rule 68).  The answer tells it how many of its runs were requested.
 */
#include "manager/predictor/parts.h"

#define FREE_ANNOUNCEMENTS 4 /* between two synchronizations, enough for one update; further ones may be thrashing */

typedef struct dsm_announcement announcement_t;

static void answer(predictor_t *predictor, announcement_t *announcement) {
  const message_t runs = {.count = announcement->next_run};
  perform(predictor->protocol, DSM_DO_ANSWER, announcement->waiter, NULL, &runs);
  REMOVE(predictor->announcements, predictor->announcement_count, announcement);
}

static region_t *region_of(const predictor_t *predictor, const announcement_t *announcement) {
  region_t *region = servable_region(predictor->protocol, announcement->region);
  return region && !(region->paths_off & DSM_PATH_ANNOUNCEMENTS) ? region : NULL;
}

bool dsm_predictor_announce(predictor_t *predictor, announcement_t announcement, uint64_t now) {
  if (!region_of(predictor, &announcement)) return false;
  if (predictor->announcement_count == LENGTH(predictor->announcements)) return false;
  announcement.is_logged = predictor->announced[announcement.worker] == FREE_ANNOUNCEMENTS;
  predictor->announced[announcement.worker] += !announcement.is_logged;
  if (announcement.run_count > DSM_PLANNABLE_RUNS) predictor->plans.announced_region = announcement.region;
  announcement.deadline = now + predictor->patience_ns;
  predictor->announcements[predictor->announcement_count++] = announcement;
  return true;
}

static void request_runs(predictor_t *predictor, announcement_t *announcement) {
  region_t *region = region_of(predictor, announcement);
  if (!region) announcement->next_run = announcement->run_count;
  while (announcement->next_run < announcement->run_count && may_ask(predictor->protocol, region)) {
    if (announcement->is_logged && predictor->miss_count == LENGTH(predictor->misses)) return;
    /* The worker could be changing the run, so read it once. */
    const volatile uint64_t *edges = announcement->runs + 2 * announcement->next_run;
    const struct dsm_page_run run = {edges[0], edges[1]};
    const message_t asked =
        ask_for(predictor, region, dsm_max(run.page, announcement->next_page), dsm_min(run.end, region->pages),
                announcement->write ? WRITE : 0, FOR_ANNOUNCEMENT + announcement->waiter);
    if (!asked.count) {
      announcement->next_run++;
      continue;
    }
    announcement->next_page = asked.page + asked.count;
    announcement->requests++;
    predictor->pages_announced += asked.count;
    if (announcement->is_logged)
      log_miss(predictor,
               (struct dsm_logged_miss){region->number, asked.page, announcement->write, announcement->worker});
  }
}

uint64_t dsm_announcements_advance(predictor_t *predictor, uint64_t now) {
  uint64_t deadline = 0;
  for (announcement_t *it = predictor->announcements; it < predictor->announcements + predictor->announcement_count;) {
    request_runs(predictor, it);
    uint64_t waiting = in_flight(predictor->protocol, FOR_ANNOUNCEMENT + it->waiter).requests;
    if (it->requests - waiting != it->answers) it->deadline = now + predictor->patience_ns;
    it->answers = it->requests - waiting;
    if ((!waiting && it->next_run == it->run_count) || now >= it->deadline) {
      answer(predictor, it);
    } else {
      deadline = dsm_earlier(deadline, it++->deadline);
    }
  }
  return deadline;
}

void dsm_predictor_stop(predictor_t *predictor) {
  while (predictor->announcement_count) answer(predictor, predictor->announcements);
}
