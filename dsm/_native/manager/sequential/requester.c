/* The requester: from a fault to a request, and from the answer to the waiting thread.
 *
 * A thread waits until the state of its page permits the access.  Whenever pages have changed, dsm_serve_faults wakes
 * the threads that can continue, and requests the pages that are missing.
 *
 * With replicas, an EXCLUSIVE page is writable only while it is dirty, and Python's backup batches keep track of that.
 */
#include "manager/sequential/roles.h"

#define NEVER (UINT64_C(1) << 62) /* an expiry */

/* ---- waiting threads ---- */

void dsm_fault_page(protocol_t *protocol, region_t *region, const struct dsm_fault *fault) {
  dsm_count(protocol, region, fault->write ? DSM_COUNT_WRITES : DSM_COUNT_READS, fault->page, 1);
  dsm_start_hold(protocol, fault->waiter, protocol->now); /* the thread has mapped any page for which it was woken */
  uint8_t state = state_of(protocol, region, fault->page);
  if (dsm_permits(state, fault->write) && !(fault->write && has_replicas(region))) {
    perform(protocol, DSM_DO_WAKE, fault->waiter, region, NULL); /* another thread's request has fetched the page */
    return;
  }
  struct dsm_fault *wait = APPEND(protocol->faults);
  *wait = *fault;
  wait->age = protocol->ages;
  wait->awaits_turn = region->is_paused;
  if (region->is_paused) return; /* the instruction must not keep its other pages from the node that has the turn */
  dsm_keep_pages(protocol, fault);
  if (is_missing(state, fault->write) || state == EXCLUSIVE) protocol->hooks->missed(protocol, region, fault);
  dsm_serve_faults(protocol, region);
}

void dsm_forget_fault(protocol_t *protocol, uint64_t waiter) {
  REMOVE_IF(it, protocol->faults, it->waiter == waiter);
  REMOVE_IF(it, protocol->holds, it->waiter == waiter && it->state == DSM_HOLD_KEPT);
}

static bool is_awaited(const protocol_t *protocol, const region_t *region, uint64_t page, bool write) {
  EACH(it, protocol->faults) {
    if (it->region == region->number && it->page == page && it->write == write) return true;
  }
  return false;
}

/* Returns true if the thread is woken. */
static bool serve_fault(protocol_t *protocol, region_t *region, const struct dsm_fault *wait) {
  uint8_t state = state_of(protocol, region, wait->page);
  if (is_missing(state, wait->write) && !(wait->awaits_turn && region->is_paused)) {
    uint32_t flags = is_awaited(protocol, region, wait->page, true) ? WRITE : 0;
    dsm_ask_run(protocol, region, wait->page, wait->page + 1, flags, FOR_FAULT);
  }
  if (!dsm_permits(state, wait->write)) return false;
  const message_t page = {.page = wait->page, .count = 1};
  if (wait->write && has_replicas(region) && !perform(protocol, DSM_DO_ALLOW_WRITES, 0, region, &page)) return false;
  dsm_hold_page(protocol, wait);
  perform(protocol, DSM_DO_WAKE, wait->waiter, region, &page);
  return true;
}

void dsm_serve_faults(protocol_t *protocol, region_t *region) {
  struct dsm_faults *all = &protocol->faults;
  for (uint32_t i = 0; i < all->count;) {
    if (all->at[i].region == region->number && serve_fault(protocol, region, &all->at[i])) {
      REMOVE(all->at, all->count, &all->at[i]);
    } else {
      i++;
    }
  }
}

void dsm_pages_changed(protocol_t *protocol, region_t *region, const message_t *pages) {
  dsm_serve_faults(protocol, region);
  if (region->is_watched) ask_python(protocol, derived(pages, DSM_PAGES_CHANGED, 0));
}

/* ---- `bounded` copies ---- */

/* The contents are at least as recent as the request that they answer (ordering rule 11). */
static uint64_t sent_at(const struct dsm_request *request, const message_t *answer) {
  return answer->value ? answer->value : request->first_sent;
}

static void set_expiry(protocol_t *protocol, region_t *region, const struct dsm_request *request,
                       const message_t *pages) {
  uint64_t expiry = pages->flags & WRITE ? 0 : sent_at(request, pages) + region->lifetime_ns;
  for (uint64_t page = pages->page; page < end_of(pages); page++) region->expiries[page] = expiry;
  /* With replicas, the owner's clean page is read-only, and so looks like a copy to workers. */
  if (expiry || has_replicas(region)) perform(protocol, DSM_DO_SET_EXPIRY, expiry ? expiry : NEVER, region, pages);
}

static bool is_late(const protocol_t *protocol, const region_t *region, const struct dsm_request *request,
                    const message_t *answer) {
  bool is_copy = is_bounded(region) && answer->kind == DATA && !(answer->flags & WRITE);
  return is_copy && sent_at(request, answer) + region->lifetime_ns <= protocol->now;
}

/* Repeat the request for the pages that threads are waiting to read, and abandon the others. */
static void refuse_copies(protocol_t *protocol, region_t *region, struct dsm_request *request, const message_t *run) {
  bool is_latest = sent_at(request, run) == request->last_sent;
  if (region->is_watched) ask_python(protocol, derived(run, DSM_COPIES_LATE, 0));
  for (uint64_t page = run->page; page < end_of(run); page++) {
    message_t one = part_of(run, page, page + 1);
    if (!is_awaited(protocol, region, page, false) || is_awaited(protocol, region, page, true)) {
      dsm_abandon_request(protocol, region, &one);
    } else if (is_latest) {
      dsm_repeat_read(protocol, region, dsm_open_run(protocol, &one), &one);
    }
  }
}

/* ---- answers ---- */

static void install(protocol_t *protocol, region_t *region, const struct dsm_request *request, const message_t *pages) {
  bool write = pages->flags & WRITE;
  uint32_t event = write ? DSM_INSTALL_EXCLUSIVE : DSM_INSTALL_SHARED;
  if (!dsm_transition(protocol, region, event, pages->page, pages->count)) return;
  dsm_count(protocol, region, DSM_COUNT_VERSIONS, pages->page, pages->count);
  if (is_bounded(region)) set_expiry(protocol, region, request, pages);
  if (pages->flags & FRESH) perform(protocol, DSM_DO_FILL, 0, region, pages);
  uint32_t level = write && !has_replicas(region) ? DSM_WRITE : DSM_READ;
  perform(protocol, DSM_DO_RAISE, level | protocol->hooks->arrived(protocol, region, pages, request->purpose), region,
          pages);
  if (!has_replicas(region)) return;
  /* Ordering rule 29.  The value of a `bounded` copy is not a timestamp. */
  if (write || !is_bounded(region)) protocol->clock = dsm_max(protocol->clock, pages->value);
  if (write && !(pages->flags & FRESH)) perform(protocol, DSM_DO_NOTE_ARRIVAL, 0, region, pages);
  if (request->asked.flags & WRITE) perform(protocol, DSM_DO_ALLOW_WRITES, 0, region, pages);
}

static void take_run(protocol_t *protocol, region_t *region, struct dsm_request *request, const message_t *run) {
  if (is_late(protocol, region, request, run)) {
    refuse_copies(protocol, region, request, run);
    return;
  }
  if (run->kind == DECLINE) {
    dsm_transition(protocol, region, DSM_DECLINED, run->page, run->count);
  } else {
    install(protocol, region, request, run);
  }
  dsm_close_run(protocol, request, run);
}

void dsm_take_answer(protocol_t *protocol, region_t *region, const message_t *answer) {
  bool was_open = false;
  struct dsm_request *request;
  for (message_t run = *answer; (request = dsm_open_run(protocol, &run));
       run = part_of(answer, end_of(&run), end_of(answer))) {
    was_open = true;
    take_run(protocol, region, request, &run);
  }
  if (!was_open) return;
  dsm_pages_changed(protocol, region, answer);
  if (answer->flags & MUST_CONFIRM)
    tell(protocol, region, dsm_directory_of(region->placement, answer->page), derived(answer, CONFIRM, 0));
}
