/* The service thread, which revokes access.
 *
 * It is a native thread that blocks all signals, never takes the interpreter's lock and never touches a region.  So it
 * can revoke access while every Python thread waits in a fault or computes.  It does four things:
 *
 *   - When the manager revokes access with a command in the control block, it runs the command.
 *   - It revokes pages when they expire, even if the manager is stopped.
 *   - When the manager has died, it closes every region.  Other nodes may own the pages by then, and threads that do
 *     not fault would continue to write to them.
 *   - Once a second, it installs our signal handlers again if they were replaced, restores poisoned pages for
 *     which there were no memory maps before, refills the reserve of maps, and recycles the records of regions.
 */
#include "common/priority.h"
#include "worker/worker.h"

#include <poll.h>
#include <sys/prctl.h>

#define STACK_BYTES (256 * 1024) /* it must also hold the thread-local data of all libraries */
#define SECOND UINT64_C(1000000000)

/* ---- reducing pages to their wanted level ---- */

/* Called when no memory map is left to change a part of a region.  A revocation that failed must not be acknowledged,
 * so make the whole region inaccessible: that adds no border within it. */
static void drop_all(struct dsm_region *region) {
  for (uint64_t p = 0; p < region->pages; p++) dsm_page_lock(region, p);
  if (dsm_change_access(region, 0, region->pages, DSM_NONE, -1) == 0) return;
  dsm_die("dsm: cannot revoke access to a region: the kernel refused to make its memory inaccessible\n");
}

/* Find the next page that is locked or has more access than wanted.  The others need no lock here: a thread that locks
 * one later reads its wanted level after that. */
static uint64_t next_to_lower(struct dsm_region *region, uint64_t page, uint64_t end, uint64_t now) {
  while ((page = dsm_skip_unused(region, page, end)) < end) {
    if (page % 8 == 0 && end - page >= 8) {
      uint64_t word = __atomic_load_n((const uint64_t *)(const void *)(region->applied + page), __ATOMIC_SEQ_CST);
      uint64_t wanted = __atomic_load_n((const uint64_t *)(const void *)(region->wanted + page), __ATOMIC_SEQ_CST);
      /* Levels are nested sets of bits. */
      if (region->expiries || load_ordered(&region->gate->order)) wanted = 0; /* it may be expired or closed */
      if (load_ordered(&region->gate->has_retired)) wanted = 0;
      if (!(word & DSM_EIGHT(DSM_LOCKED | DSM_LEVEL) & ~(wanted & DSM_EIGHT(DSM_LEVEL)))) {
        page += 8;
        continue;
      }
    }
    uint8_t applied = load_ordered(&region->applied[page]);
    if ((applied & DSM_LOCKED) || (applied & DSM_LEVEL) > dsm_wanted_level(region, page, now)) return page;
    page++;
  }
  return end;
}

/* The region must be entered.  Pages that expire up to `now` lose all access. */
static void reduce_access(struct dsm_region *region, uint64_t page, uint64_t count, uint64_t now) {
  if (page >= region->pages) return;
  uint64_t end = count > region->pages - page ? region->pages : page + count;
  uint32_t attempt = 0;
  fence_ordered(); /* load `applied` only after learning of the revocation: see shared.h */
  while ((page = next_to_lower(region, page, end, now)) < end) {
    uint8_t applied = dsm_page_lock(region, page);
    uint8_t level = dsm_wanted_level(region, page, now);
    if ((applied & DSM_LEVEL) <= level) {
      dsm_page_unlock(region, page++, applied);
      continue;
    }
    uint64_t after = dsm_lock_run(region, page, end, level, true, now);
    if (dsm_change_access(region, page, after, level, -1) == 0) {
      page = after;
    } else if (++attempt < DSM_MAP_ATTEMPTS) {
      dsm_maps_free(attempt);
    } else {
      drop_all(region);
      return;
    }
  }
}

/* ---- running commands ---- */

/* Under dsm_lock, a region is either open or completely closed.  A closed one has no maps, so there is nothing to
 * revoke. */
static void run_command(const struct dsm_command *command) {
  struct dsm_region *region = dsm_enter_number(command->region);
  if (!region) return;
  reduce_access(region, command->page, command->count, dsm_now());
  dsm_region_leave(region);
}

/* The ring of commands was full: reduce the pages of all regions to their wanted level. */
static void sweep(void) {
  for (struct dsm_region *region = dsm_registry_next(0); region; region = dsm_registry_next(region->end)) {
    sigset_t old;
    dsm_lock(&old);
    bool entered = dsm_region_enter(region, DSM_OPEN);
    dsm_unlock(&old);
    if (!entered) continue;
    reduce_access(region, 0, region->pages, dsm_now());
    dsm_region_leave(region);
  }
}

static bool has_commands(void) {
  return load_ordered(&dsm_worker.control_block->commands_posted) !=
         load_ordered(&dsm_worker.control_block->commands_done);
}

/* Run all commands and acknowledge them.  The caller then rings. */
static void run_commands(void) {
  struct dsm_worker_control_block *control_block = dsm_worker.control_block;
  uint64_t posted = load_ordered(&control_block->commands_posted);
  if (atomic_exchange(&control_block->sweep, 0)) { /* after loading `posted`, so that the sweep covers all of them */
    sweep();
  } else {
    for (uint64_t i = load_relaxed(&control_block->commands_done); i != posted; i++) {
      struct dsm_command command = control_block->commands[i % DSM_COMMANDS];
      run_command(&command);
    }
  }
  store_ordered(&control_block->commands_done, posted);
}

/* ---- expiries ---- */

/* Return when a page expires; 0 if it does not, because it is not mapped for reading. */
static uint64_t expiry_of(struct dsm_region *region, uint64_t page) {
  uint8_t applied = load_ordered(&region->applied[page]);
  if (applied & DSM_LOCKED) {
    applied = dsm_page_lock(region, page);
    dsm_page_unlock(region, page, applied);
  }
  if ((applied & DSM_LEVEL) != DSM_READ || (load_ordered(&region->wanted[page]) & DSM_LEVEL) != DSM_READ) return 0;
  return load_ordered(&region->expiries[page]);
}

/* Revoke the pages that expire up to `time`, and return when the next one does. */
static uint64_t expire(struct dsm_region *region, uint64_t time) {
  uint64_t page = 0, first = DSM_NEVER;
  while ((page = dsm_next_mapped(region, page, region->pages)) < region->pages) {
    uint64_t expiry = expiry_of(region, page);
    if (expiry == 0 || expiry > time) {
      if (expiry && expiry < first) first = expiry;
      page++;
      continue;
    }
    uint64_t end = page + 1, earliest = expiry;
    for (; end < region->pages && (expiry = expiry_of(region, end)) && expiry <= time; end++)
      earliest = dsm_min(earliest, expiry);
    /* A page whose expiry was extended stays mapped, and the loop finds it again. */
    reduce_access(region, page, end - page, time);
    uint64_t now = dsm_now(), deadline = earliest + region->expiry_guard_ns;
    if (now > deadline) add_relaxed(&dsm_worker.control_block->expired_late_ns, now - deadline);
  }
  return first;
}

/* ---- the thread ---- */

/* Regions that are mapped after this are closed immediately (map_locked in region.c). */
static void close_if_lost(bool *closed) {
  if (*closed || !load_ordered(&dsm_worker.lost)) return;
  *closed = true;
  sigset_t old;
  dsm_lock(&old);
  dsm_close_all(DSM_STATUS_NODE_LOST);
  dsm_unlock(&old);
}

static void sleep_until(struct dsm_worker_control_block *control_block, uint64_t until, bool closed) {
  store_ordered(&control_block->service_sleeping, 1);
  fence_ordered();
  bool work = has_commands();
  struct pollfd fds[2] = {{.fd = dsm_worker.options.nudge_fd, .events = POLLIN},
                          {.fd = closed ? -1 : dsm_worker.options.manager_pidfd, .events = POLLIN}};
  if (!work && !load_ordered(&dsm_worker.service_stops) && dsm_expiry_may_sleep(until)) {
    uint64_t now = dsm_now(), rest = until > now ? until - now : 0;
    struct timespec timeout = dsm_timespec(rest);
    ppoll(fds, 2, &timeout, NULL);
  }
  dsm_expiry_awake();
  store_ordered(&control_block->service_sleeping, 0);
  uint64_t count;
  if ((fds[0].revents & POLLIN) && read(fds[0].fd, &count, sizeof count) < 0) { /* another read emptied it */
  }
  if (fds[1].revents) dsm_check_manager();
}

static void *serve(void *unused) {
  prctl(PR_SET_NAME, "dsm-service");
  prctl(PR_SET_TIMERSLACK, 1); /* the default lets sleeps last longer, which would delay expiries */
  struct dsm_worker_control_block *control_block = dsm_worker.control_block;
  uint64_t last_work = 0, last_upkeep = dsm_now(), spin_ns = (uint64_t)dsm_worker.options.spin_ns;
  bool has_short_slice = dsm_shorten_slice(), closed = false;
  while (!load_ordered(&dsm_worker.service_stops)) {
    close_if_lost(&closed);
    uint64_t next_expiry = dsm_expiry_check(expire);
    if (has_commands()) {
      run_commands();
      dsm_ring();
      last_work = dsm_now();
      continue;
    }
    uint64_t now = dsm_now();
    if (now - last_upkeep >= SECOND) {
      dsm_chain_check();
      dsm_poison_retry();
      dsm_maps_reserve();
      dsm_recycle_forgotten();
      now = last_upkeep = dsm_now();
    }
    /* With a short slice, polling would delay the worker. */
    bool may_poll = !has_short_slice && !load_relaxed(&dsm_worker.service_realtime);
    if (may_poll && dsm_poll_again(&now, last_work + spin_ns)) continue;
    sleep_until(control_block, next_expiry < now + SECOND ? next_expiry : now + SECOND, closed);
  }
  return unused;
}

/* The new thread inherits the signal mask of dsm_lock, which blocks every signal. */
int dsm_service_start(void) {
  pthread_attr_t attributes;
  pthread_attr_init(&attributes);
  pthread_attr_setstacksize(&attributes, STACK_BYTES);
  store_ordered(&dsm_worker.service_stops, 0);
  store_ordered(&dsm_worker.service_realtime, 0);
  store_ordered(&dsm_worker.next_expiry, DSM_NEVER);
  store_ordered(&dsm_worker.service_sleeps_until, 0);
  int result = pthread_create(&dsm_worker.service, &attributes, serve, NULL);
  pthread_attr_destroy(&attributes);
  dsm_worker.service_runs = result == 0;
  return -result;
}

void dsm_service_stop(void) {
  if (!dsm_worker.service_runs) return;
  store_ordered(&dsm_worker.service_stops, 1);
  dsm_notify(dsm_worker.options.nudge_fd);
  pthread_join(dsm_worker.service, NULL);
  dsm_worker.service_runs = false;
}
