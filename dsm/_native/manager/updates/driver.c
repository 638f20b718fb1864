/* Runs the update protocol in a manager: connects it to the links, the frames and the workers.
 *
 * The protocol keeps no waiting threads.  A fault or call that cannot end yet is *parked* (paths.h), and offered again
 * after each pass of the wait.  Python gets it if the wait returns first, so timeouts and deaths need no code here.
 */
#include "common/signal_safe/huge.h"
#include "manager/links.h"
#include "manager/member.h"
#include "manager/predictor/read_ahead.h"
#include "manager/updates/unlocks.h"

#define CONGESTED_BYTES (UINT64_C(1) << 20) /* in a link's queue */
#define SHARING_NS 1000000 /* how long a message waits to share a packet; a packet costs as much as a fault */
#define RECHECK_NS 1000000 /* a worker that has only locked a page reports no end of that */
#define DROPPED_BYTES (UINT64_C(64) << 20) /* RECLAIM_BYTES in frames.py */
#define MANY_CHANGES 4096                  /* 2 MiB; Python then takes them without waiting for a release */

struct dsm_update_driver {
  struct dsm_path path;
  updates_t *updates;
  uint32_t epoch; /* as of the latest pass; before that, Python may be between two deaths of one epoch */
  struct unlocks unlocks;
  LIST(uint32_t) withheld; /* worker * DSM_SLOTS + slot */
};

static struct dsm_update_driver *driver_of(updates_t *updates) { return updates->host.context; }

/* ---- the host ---- */

/* No thread waits for these messages.  A release may, so each call on this node sends them immediately. */
static bool may_wait(const header_t *header) {
  if (header->kind == LEAVE || header->kind == MEMBERS) return header->flags & IS_UNHURRIED;
  return header->kind == JOINED || (header->kind == UPGRADE && !(header->flags & MOVES));
}

static void send_message(updates_t *updates, uint32_t node, const void *header, const uint8_t *payload) {
  struct dsm_path *path = &driver_of(updates)->path;
  if (may_wait(header)) {
    dsm_path_send_by(path, node, header, payload, dsm_now() + SHARING_NS);
  } else {
    dsm_path_send(path, node, header, payload);
  }
}

/* Only a blocked link wakes the wait when it has room again.  Others are flushed after this pass. */
static bool is_congested(updates_t *updates, uint32_t node) {
  const struct dsm_path *path = &driver_of(updates)->path;
  const struct dsm_link *link = dsm_path_reaches(path, node) ? path->paths->links->by_node[node] : NULL;
  return link && link->blocked && link->unread > CONGESTED_BYTES;
}

static bool is_uninformed(updates_t *updates) {
  const struct dsm_update_driver *driver = driver_of(updates);
  const struct dsm_links *links = driver->path.paths->links;
  return links->heard_epoch > driver->epoch || links->epoch > driver->epoch;
}

static void grant(region_t *region, uint64_t page, uint64_t count, uint32_t level) {
  dsm_raise(region->tables, page, count, level);
}

static void revoke_access(region_t *region, uint64_t page, uint64_t count, uint32_t level) {
  uint64_t awaited[2 * DSM_WORKERS];
  dsm_lower(region->tables, page, count, level, awaited);
}

static bool is_revoked(region_t *region, uint64_t page, uint64_t count, uint32_t level) {
  return dsm_is_revoked(region->tables, page, count, level);
}

static void load(region_t *region, uint64_t offset, uint8_t *to, uint64_t bytes) {
  if (pread(region->frames_fd, to, bytes, (off_t)offset) != (ssize_t)bytes) memcpy(to, region->frames + offset, bytes);
}

static void store(region_t *region, uint64_t offset, const uint8_t *from, uint64_t bytes) {
  if (!from) {
    off_t data = lseek(region->frames_fd, (off_t)offset, SEEK_DATA);
    if (data < 0 ? errno != ENXIO : (uint64_t)data < offset + bytes) memset(region->frames + offset, 0, bytes);
    return;
  }
  if (bytes == PAYLOAD_BYTES && offset % DSM_SLAB_BYTES < bytes)
    dsm_fill_slabs(region->tables, (uint64_t)region->frames, (uint32_t)page_bytes(region), offset, offset + 1);
  if (pwrite(region->frames_fd, from, bytes, (off_t)offset) != (ssize_t)bytes)
    memcpy(region->frames + offset, from, bytes);
}

static bool admit(region_t *region, uint64_t page, uint64_t count, bool with_twins) {
  if (!dsm_admit(region->tables, page, count)) return false;
  return !with_twins || dsm_admit_twins(region->tables, count << region->page_shift);
}

/* ---- events ---- */

/* The region of a fault or an announcement, if C may serve it. */
static region_t *region_of(const updates_t *updates, const struct dsm_event *event) {
  bool is_fault = event->op == DSM_OP_FAULT_READ || event->op == DSM_OP_FAULT_WRITE;
  region_t *region = is_fault || event->op == DSM_OP_ANNOUNCE ? dsm_update_region(updates, event->object) : NULL;
  if (!region) return NULL;
  bool is_valid = is_fault
                      ? event->a < region->pages && dsm_lost_with(region, event->a, event->op == DSM_OP_FAULT_WRITE) < 0
                      : dsm_has_valid_runs(event);
  if (!is_valid || !region->is_gated) return is_valid ? region : NULL;
  /* Even a fault in an open section can need twins. */
  return dsm_admit_twins(region->tables, 0) && (!is_fault || dsm_admit_fault(region->tables, event->a)) ? region : NULL;
}

/* The worker's latest view that has the address of a fault, which is at `offset` in its region.  A stencil reads
 * shifted parts of one view, so for a read, an earlier view counts if it is only a little larger. */
static struct dsm_view_bytes view_of(struct dsm_update_driver *driver, const struct dsm_event *fault, uint64_t offset) {
  const struct dsm_worker_control_block *worker =
      dsm_control_block_worker(driver->path.control_block, (uint32_t)fault->worker);
  if (load_relaxed(&worker->selects_elements)) return (struct dsm_view_bytes){0};
  uint64_t address = fault->c, start = address, end = address;
  for (uint32_t age = 1, made = load_relaxed(&worker->views_made); age <= DSM_VIEWS; age++) {
    const struct dsm_view *view = &worker->views[(made - age) % DSM_VIEWS];
    uint64_t low = load_relaxed(&view->start), high = load_relaxed(&view->end), bytes = end - start;
    if (address < low || address >= high) continue;
    uint64_t stride = load_relaxed(&view->stride), width = load_relaxed(&view->width);
    if (!width || high - low < DSM_BLOCK || (bytes && (stride || high - low > bytes + bytes / 8))) break;
    if (stride) return (struct dsm_view_bytes){offset - (address - low), offset + (high - address), stride, width};
    start = dsm_min(start, low);
    end = dsm_max(end, high);
    if (fault->op == DSM_OP_FAULT_WRITE) break;
  }
  return (struct dsm_view_bytes){offset - dsm_min(offset, address - start), offset + (end - address), 0, 0};
}

static bool awaits_page(struct dsm_update_driver *driver, region_t *region, const struct dsm_event *fault,
                        bool is_new) {
  bool write = fault->op == DSM_OP_FAULT_WRITE;
  if (is_new) {
    uint64_t offset = (fault->a << region->page_shift) + fault->c % page_bytes(region);
    struct dsm_view_bytes view = view_of(driver, fault, offset);
    dsm_obtain_around(driver->updates, region, offset, write, &view);
  }
  return dsm_obtain(driver->updates, region, fault->a, fault->a + 1, write) == fault->a;
}

/* `ip` counts the runs that have arrived. */
static bool awaits_runs(struct dsm_update_driver *driver, region_t *region, struct dsm_event *event, bool is_new) {
  const struct dsm_member *member = dsm_control_block_member(driver->path.control_block, (uint32_t)event->worker);
  bool waits = false;
  if (is_new) event->ip = event->a;
  for (uint64_t index = event->ip; index < event->b && (is_new || !waits); index++) {
    const volatile struct dsm_page_run *shared = &member->control_block->announced[index];
    uint64_t page = shared->page, end = shared->end; /* the worker could be changing them */
    if (page >= end || end > region->pages) continue;
    if (is_new && !dsm_has_memory(driver->updates, (struct run){region, page, end}, event->c)) {
      event->b = index; /* the answer tells the worker where the announcement has ended */
      break;
    }
    if (is_new) driver->updates->status.counts.pages_announced += end - page;
    page = dsm_obtain(driver->updates, region, page, end, event->c);
    waits |= page < end && dsm_lost_with(region, page, event->c) < 0;
    if (!waits) event->ip = index + 1;
  }
  return waits;
}

static bool on_absorb(struct dsm_path *path, const struct dsm_event *event) {
  if (!dsm_cancel_unlock(&((struct dsm_update_driver *)path)->unlocks, event)) return false;
  dsm_path_report_call(path, event);
  dsm_complete(path->control_block, (uint32_t)event->worker, (uint32_t)event->slot, 0, 0);
  return true;
}

/* `ip` is the ticket of the call's release, unless the call is delayed. */
static bool awaits_release(struct dsm_update_driver *driver, struct dsm_event *call, bool is_new) {
  updates_t *updates = driver->updates;
  if (is_new ? dsm_delay_unlock(&driver->unlocks, call, dsm_now()) : call->ip & DSM_IS_DELAYED) return true;
  if (is_new) dsm_path_hurry(&driver->path);
  if (is_new && call->op == DSM_OP_LOCK_ACQUIRE) dsm_release_early(updates);
  if (!dsm_call_releases((uint32_t)call->op & ~DSM_OP_NO_REPLY, call->c)) return false;
  if (is_new) call->ip = dsm_release(updates);
  return !dsm_is_released(updates, call->ip);
}

static bool on_park(struct dsm_path *path, struct dsm_event *event, bool is_new) {
  struct dsm_update_driver *driver = (struct dsm_update_driver *)path;
  region_t *region = region_of(driver->updates, event);
  if (!region) return dsm_is_call(event) && awaits_release(driver, event, is_new);
  bool waits = event->op == DSM_OP_ANNOUNCE ? awaits_runs(driver, region, event, is_new)
                                            : awaits_page(driver, region, event, is_new);
  if (dsm_has_mail(driver->updates)) dsm_path_ask_pass(path);
  return waits;
}

static bool on_event(struct dsm_path *path, const struct dsm_event *event) {
  updates_t *updates = ((struct dsm_update_driver *)path)->updates;
  if (!region_of(updates, event)) return false;
  bool is_fault = event->op != DSM_OP_ANNOUNCE;
  updates->status.counts.faults += is_fault;
  dsm_complete(path->control_block, (uint32_t)event->worker, (uint32_t)event->slot, 0,
               is_fault ? 0 : event->b - event->a);
  return true;
}

static bool on_message(struct dsm_path *path, uint32_t sender, const header_t *header, const uint8_t *payload) {
  updates_t *updates = ((struct dsm_update_driver *)path)->updates;
  return header->family == DSM_FAMILY_UPDATES && dsm_updates_receive(updates, sender, header, payload) == 0;
}

/* ---- progress ---- */

static bool on_answer(struct dsm_path *path, uint32_t worker, uint32_t slot) {
  struct dsm_update_driver *driver = (struct dsm_update_driver *)path;
  driver->updates->status.acquires++;
  if (dsm_may_acquire(driver->updates)) return false;
  *APPEND(driver->withheld) = worker * DSM_SLOTS + slot;
  return true;
}

static bool has_dropped_much(const updates_t *updates) {
  EACH(it, updates->regions) {
    if ((*it)->dropped << (*it)->page_shift >= DROPPED_BYTES) return true;
  }
  return false;
}

static uint64_t on_pass(struct dsm_path *path) {
  struct dsm_update_driver *driver = (struct dsm_update_driver *)path;
  updates_t *updates = driver->updates;
  driver->epoch = path->paths->links->epoch;
  enum dsm_progress progress = dsm_updates_advance(updates);
  if (updates->status.released != updates->release.requested) dsm_path_hurry(path);
  uint64_t now = dsm_now(), deadline = dsm_advance_unlocks(&driver->unlocks, now);
  if (driver->withheld.count && dsm_may_acquire(updates)) {
    EACH(it, driver->withheld) dsm_answer_again(path->control_block, *it / DSM_SLOTS, *it % DSM_SLOTS);
    driver->withheld.count = 0;
  }
  if ((updates->status.has_news && updates->status.is_watched) || updates->status.has_raced) dsm_path_alert(path);
  if (updates->status.has_dropped && !has_dropped_much(updates)) updates->status.has_dropped = false;
  if (updates->status.has_dropped || updates->found.changes.count >= MANY_CHANGES) dsm_path_alert(path);
  return progress == DSM_IDLE ? deadline : dsm_earlier(deadline, now + (progress == DSM_HAS_MORE ? 0 : RECHECK_NS));
}

struct dsm_update_driver *dsm_update_driver_new(uint32_t node, struct dsm_links *links, bool is_fast,
                                                bool (*prepare)(region_t *, uint64_t, uint64_t, bool)) {
  struct dsm_update_driver *driver = calloc(1, sizeof *driver);
  const struct dsm_update_host host = {send_message, is_congested, is_uninformed, grant,   revoke_access, is_revoked,
                                       load,         store,        admit,         prepare, driver};
  if (driver) driver->updates = dsm_updates_new(node, &host, &links->round);
  if (!driver || !driver->updates) {
    free(driver);
    return NULL;
  }
  driver->path = (struct dsm_path){.answer = on_answer, .pass = on_pass};
  driver->unlocks = (struct unlocks){.updates = driver->updates, .path = &driver->path};
  if (is_fast) {
    driver->path.absorb = on_absorb;
    driver->path.park = on_park;
    driver->path.event = on_event;
    driver->path.message = on_message;
  }
  return driver;
}

void dsm_update_driver_free(struct dsm_update_driver *driver) {
  dsm_updates_free(driver->updates);
  free(driver->withheld.at);
  free(driver);
}

updates_t *dsm_update_driver_state(struct dsm_update_driver *driver) { return driver->updates; }
