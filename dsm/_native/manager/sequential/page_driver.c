/* Connects the protocol to the manager's wait: passes it faults, acknowledgements, acquires and messages, and performs
 * its effects.
 *
 * Python can perform every effect too (dsm/manager/pages/driver.py), and does so outside the wait.  If it gets one
 * during the wait, it gets all later ones as well, and the wait returns.  So effects keep their order (ordering rule
 * 40).
 */
#include "manager/sequential/page_driver.h"
#include "common/signal_safe/huge.h"
#include "manager/commands.h"
#include "manager/member.h"
#include "manager/paths.h"
#include "manager/predictor/predictor.h"
#include "manager/sequential/roles.h"

#define SLOT_BITS 16 /* of a waiter, as in waiters.py */
#define WORKER_OF(waiter) ((uint32_t)((waiter) >> SLOT_BITS))
#define SLOT_OF(waiter) ((uint32_t)((waiter) % (1u << SLOT_BITS)))
#define SENDFILE_BYTES 131072 /* shorter payloads leave with other messages in one system call */
#define SCAN_BYTES 262144     /* a run as long as this is probably part of a scan */

struct dsm_page_driver {
  struct dsm_path hooks;
  protocol_t *protocol;
  struct dsm_predictor *predictor;
  struct dsm_page_records *records;
  bool (*perform_in_python)(protocol_t *protocol, const struct dsm_effect *effect);
  uint32_t sync_count; /* the control block's, when the predictor last heard of a call */
  uint8_t copy[DSM_MAX_TRIMMED_BYTES];
};

/* The first access through the map costs a page fault, so the file is faster unless the page keeps moving. */
static bool prefers_map(const region_t *region, uint64_t page) {
  return region->counters[DSM_COUNT_VERSIONS][page] > 1;
}

/* A plan will fetch such a page again soon, so its frame stays allocated. */
static bool is_planned(const region_t *region, uint64_t page) {
  return region->read_ahead->notes[page] & DSM_NOTE_PLANNED;
}

/* Only Python can restore the frames of a closed section, and charge their memory. */
static bool is_closed(const region_t *region, uint64_t page) {
  return region->is_gated && !dsm_is_open(region->tables, page);
}

/* Try to give the new frames of a long run huge pages.  True if they are all in memory now. */
static bool try_huge(const region_t *region, uint64_t page, uint64_t count) {
  uint64_t low = page * region->page_size, bytes = count * region->page_size;
  return bytes >= SCAN_BYTES && dsm_fill_slabs(region->tables, region->frames, region->page_size, low, low + bytes);
}

/* ---- effects ---- */

/* Copy a short payload if the workers are writing to its frames, or if the map would cost a page fault. */
static const uint8_t *payload_of(struct dsm_page_driver *driver, const struct dsm_effect *effect, uint32_t length) {
  const region_t *region = effect->region;
  uint64_t page = effect->message.page;
  if (effect->kind == DSM_DO_SEND_COPY) {
    dsm_items_copy(frame_of(region, page), (char *)driver->copy, length, false);
    return driver->copy;
  }
  bool is_read = length && !prefers_map(region, page) &&
                 pread(region->frames_fd, driver->copy, length, (off_t)(page * region->page_size)) == (ssize_t)length;
  return is_read ? driver->copy : frame_of(region, page);
}

static void send_message(struct dsm_page_driver *driver, const struct dsm_effect *effect) {
  const region_t *region = effect->region;
  const message_t *message = &effect->message;
  uint32_t node = (uint32_t)effect->argument;
  struct dsm_header header = {.family = DSM_FAMILY_COHERENCE,
                              .kind = (uint8_t)message->kind,
                              .flags = (uint8_t)message->flags,
                              .node = (uint16_t)message->node,
                              .length = message->kind == DATA ? message->count * region->page_size : 0,
                              .region = message->region,
                              .count = message->count,
                              .request = message->request,
                              .page = message->page,
                              .value = message->value};
  struct dsm_extent frames = {frame_of(region, message->page), -1, message->page * region->page_size};
  bool is_long = header.length > sizeof driver->copy;
  const uint8_t *payload = is_long ? frames.memory : payload_of(driver, effect, header.length);
  if (header.length) header.length = dsm_prepare_payload(driver->protocol, message->count, payload, header.length);
  if (!is_long) {
    dsm_path_send(&driver->hooks, node, &header, payload);
    return;
  }
  if (header.length >= SENDFILE_BYTES) frames.fd = region->send_fd;
  dsm_path_send_frames(&driver->hooks, node, &header, frames);
}

static bool lower_level(struct dsm_page_driver *driver, const region_t *region, const message_t *pages,
                        uint32_t level) {
  uint64_t awaited[2 * DSM_WORKERS];
  int workers = dsm_lower(region->tables, pages->page, pages->count, level, awaited);
  for (int i = 0; i < workers; i++)
    dsm_await_command(driver->records->commands, driver->protocol->last_token, awaited[2 * i], awaited[2 * i + 1]);
  return workers == 0;
}

static void discard(struct dsm_page_driver *driver, const region_t *region, const message_t *pages) {
  struct dsm_page_records *all = driver->records;
  if (is_planned(region, pages->page)) return;
  uint32_t at = 0;
  while (at < all->discard_count && all->discards[at][0] != region->number) at++;
  if (at == LENGTH(all->discards)) return;
  uint64_t *entry = all->discards[at];
  const uint64_t empty[] = {region->number, pages->page, 0};
  if (at == all->discard_count) memcpy(all->discards[all->discard_count++], empty, sizeof empty);
  entry[2] += pages->count;
  /* An announcement ends when the wait returns, so try to let it finish. */
  bool is_busy = driver->predictor->announcement_count || driver->protocol->revocations.count;
  bool is_due =
      entry[2] * region->page_size >= all->reclaim_bytes << is_busy || all->discard_count == LENGTH(all->discards) / 2;
  if (is_due) dsm_path_alert(&driver->hooks);
}

static void end_probe(struct dsm_page_driver *driver, const region_t *region, const message_t *pages) {
  for (uint64_t page = pages->page; page < pages->page + pages->count; page++) {
    if (!dsm_end_probe(region->tables, page)) continue;
    dsm_predictor_found(driver->predictor,
                        (struct dsm_finding){DSM_FOUND_UNUSED, region->number, page, 1, pages->flags & WRITE});
  }
}

static void note_unused(const region_t *region, const message_t *pages) {
  for (uint64_t page = pages->page; page < pages->page + pages->count; page++) {
    dsm_set_bits(region->read_ahead->notes + page, 1, DSM_NOTE_UNUSED, dsm_has_probe(region->tables, page));
  }
}

static void found_use(void *predictor, uint32_t region, uint64_t page, uint32_t count, bool write) {
  dsm_predictor_found(predictor, (struct dsm_finding){DSM_FOUND_USED, region, page, count, write});
}

static void help_predictor(struct dsm_page_driver *driver, const struct dsm_effect *effect) {
  const region_t *region = effect->region;
  const message_t *pages = &effect->message;
  uint64_t argument = effect->argument;
  switch (effect->kind) {
    case DSM_DO_ASK_ADVICE: dsm_path_ask_advice(&driver->hooks); break;
    case DSM_DO_PROBE: dsm_probe(region->tables, pages->page, pages->count, (uint32_t)argument); break;
    case DSM_DO_TAKE_USES: dsm_take_uses(driver->hooks.control_block, found_use, driver->predictor); break;
    case DSM_DO_END_PROBE: end_probe(driver, region, pages); break;
    case DSM_DO_NOTE_UNUSED: note_unused(region, pages); break;
    case DSM_DO_ANSWER:
      dsm_complete(driver->hooks.control_block, WORKER_OF(argument), SLOT_OF(argument), 0, pages->count);
  }
}

/* A single small page is read from the memory file, which allocates nothing even in a closed section. */
static bool can_send(const struct dsm_page_driver *driver, const region_t *region, const message_t *data) {
  bool is_read = data->count == 1 && region->page_size <= sizeof driver->copy && !is_bounded(region);
  return !is_closed(region, data->page) || (is_read && !(region->paths_off & DSM_PATH_CLOSED_SECTIONS));
}

static bool can_perform(const struct dsm_page_driver *driver, const struct dsm_effect *effect) {
  const region_t *region = effect->region;
  const message_t *pages = &effect->message;
  if (effect->kind >= DSM_DO_CALL_ENGINE || region->has_failed) return false;
  switch (effect->kind) {
    case DSM_DO_SEND: return pages->kind != DATA || can_send(driver, region, pages);
    case DSM_DO_SEND_COPY:
      return !has_replicas(region) && pages->count * region->page_size <= sizeof driver->copy &&
             can_send(driver, region, pages);
    case DSM_DO_FILL: return !region->has_fill;
    case DSM_DO_RAISE: return !is_closed(region, pages->page);
    case DSM_DO_LOWER: return !has_replicas(region); /* Python must see it complete */
    default: return true;
  }
}

static bool perform_here(struct dsm_page_driver *driver, const struct dsm_effect *effect) {
  const region_t *region = effect->region;
  const message_t *pages = &effect->message;
  uint64_t argument = effect->argument;
  switch (effect->kind) {
    case DSM_DO_SEND:
    case DSM_DO_SEND_COPY: send_message(driver, effect); break;
    case DSM_DO_SET_EXPIRY: dsm_set_expiry(region->tables, pages->page, pages->count, argument); break;
    case DSM_DO_RAISE: dsm_raise(region->tables, pages->page, pages->count, (uint32_t)argument); break;
    case DSM_DO_LOWER: return lower_level(driver, region, pages, (uint32_t)argument);
    case DSM_DO_WAKE:
      driver->records->faults += pages->count;
      dsm_complete(driver->hooks.control_block, WORKER_OF(argument), SLOT_OF(argument), 0, 0);
      break;
    case DSM_DO_DISCARD: discard(driver, region, pages);
  }
  return true;
}

static bool perform_effect(protocol_t *protocol, const struct dsm_effect *effect) {
  struct dsm_page_driver *driver = protocol->driver;
  bool is_in_wait = dsm_path_is_in_wait(&driver->hooks);
  if (is_in_wait && effect->kind != DSM_DO_TAKE_USES) dsm_path_needs_take_back(&driver->hooks);
  if (effect->kind >= DSM_DO_ASK_ADVICE) {
    help_predictor(driver, effect);
    return true;
  }
  if (is_in_wait) {
    /* Only the allowance may be spent during the wait (ordering rule 56). */
    if (effect->kind == DSM_DO_ADMIT)
      return dsm_admit(effect->region->tables, effect->message.page, effect->message.count);
    if (!dsm_path_is_alerted(&driver->hooks) && can_perform(driver, effect)) return perform_here(driver, effect);
    dsm_path_alert(&driver->hooks);
  }
  return driver->perform_in_python(protocol, effect);
}

/* ---- workers ---- */

void dsm_start_holds(protocol_t *protocol, struct dsm_control_block *control_block) {
  EACH(hold, protocol->holds) {
    if (hold->state != DSM_HOLD_GRANTED) continue;
    uint64_t time = dsm_mapped_at(control_block, WORKER_OF(hold->waiter), SLOT_OF(hold->waiter));
    if (time) dsm_start_hold(protocol, hold->waiter, time);
  }
}

/* After an alert, a thread may seem to have mapped its page only because Python has yet to wake it. */
static protocol_t *begin_event(struct dsm_page_driver *driver) {
  protocol_t *protocol = driver->protocol;
  if (!dsm_path_is_alerted(&driver->hooks)) dsm_start_holds(protocol, driver->hooks.control_block);
  protocol->now = dsm_now();
  return protocol;
}

/* Python completes its own revocations, and those whose pages may have to wait for a backup. */
static bool can_complete(protocol_t *protocol, int64_t token) {
  const struct dsm_revocation *revocation = dsm_revocation_of(protocol, (uint64_t)token);
  return revocation && !has_replicas(find_region(protocol, revocation->asked.region));
}

static bool acknowledged(struct dsm_page_driver *driver, uint64_t worker, uint64_t sequence) {
  struct dsm_awaited_commands *commands = driver->records->commands;
  EACH(it, *commands) {
    if (dsm_is_acknowledged(it, worker, sequence) && !can_complete(driver->protocol, it->token)) return false;
  }
  for (int64_t token; (token = dsm_acknowledge(commands, worker, sequence));) {
    protocol_t *protocol = begin_event(driver);
    dsm_finish_revocation(protocol, dsm_revocation_of(protocol, (uint64_t)token));
    dsm_sequential_advance(protocol);
  }
  return true;
}

static bool fault(struct dsm_page_driver *driver, const struct dsm_event *event) {
  region_t *region = servable_region(driver->protocol, event->object);
  if (!region || event->a >= region->pages) return false;
  /* Even in an open section, a write must wait while a node that stores its backup is full. */
  bool needs_backup = event->op == DSM_OP_FAULT_WRITE && has_replicas(region) && region->is_gated;
  if ((needs_backup && !dsm_admit_twins(region->tables, 0)) || !dsm_admit_fault(region->tables, event->a)) return false;
  const struct dsm_fault fault = {.region = region->number,
                                  .page = event->a,
                                  .write = event->op == DSM_OP_FAULT_WRITE,
                                  .waiter = event->worker << SLOT_BITS | event->slot,
                                  .worker = event->worker,
                                  .address = event->c,
                                  .ip = event->ip};
  dsm_path_needs_take_back(&driver->hooks);
  dsm_fault_page(begin_event(driver), region, &fault);
  dsm_sequential_advance(driver->protocol);
  return true;
}

/* The runs stay in the worker's control block.  Only Python can unmap it, and ends all announcements first. */
static bool announce(struct dsm_page_driver *driver, const struct dsm_event *event) {
  if (!dsm_has_valid_runs(event) || event->a == event->b) return false;
  const struct dsm_page_run *runs =
      dsm_control_block_worker(driver->hooks.control_block, (uint32_t)event->worker)->announced;
  const struct dsm_announcement announcement = {.waiter = event->worker << SLOT_BITS | event->slot,
                                                .worker = event->worker,
                                                .region = event->object,
                                                .write = event->c,
                                                .runs = &runs[event->a].page,
                                                .run_count = (uint32_t)(event->b - event->a)};
  dsm_path_needs_take_back(&driver->hooks);
  if (dsm_predictor_announce(driver->predictor, announcement, begin_event(driver)->now)) return true;
  dsm_complete(driver->hooks.control_block, (uint32_t)event->worker, (uint32_t)event->slot, DSM_STATUS_CANCELLED, 0);
  return true;
}

static bool on_event(struct dsm_path *hooks, const struct dsm_event *event) {
  struct dsm_page_driver *driver = (struct dsm_page_driver *)hooks;
  if (dsm_is_call(event)) return false;
  if (event->op == DSM_OP_DONE) return acknowledged(driver, event->worker, event->a);
  if (event->op == DSM_OP_ANNOUNCE) return announce(driver, event);
  return (event->op == DSM_OP_FAULT_READ || event->op == DSM_OP_FAULT_WRITE) && fault(driver, event);
}

static void on_call(struct dsm_path *hooks, const struct dsm_event *call) {
  struct dsm_page_driver *driver = (struct dsm_page_driver *)hooks;
  dsm_predictor_called(driver->predictor, call->worker);
  dsm_worker_called(begin_event(driver), call->worker);
  dsm_sequential_advance(driver->protocol);
}

static void on_acquire(struct dsm_path *hooks, uint32_t object) {
  struct dsm_page_driver *driver = (struct dsm_page_driver *)hooks;
  driver->sync_count = *dsm_control_block_sync_count(hooks->control_block);
  dsm_predictor_acquired(driver->predictor, object);
}

static uint64_t on_pass(struct dsm_path *hooks) {
  struct dsm_page_driver *driver = (struct dsm_page_driver *)hooks;
  if (driver->protocol->deadline) dsm_sequential_advance(begin_event(driver));
  uint64_t deadline = dsm_predictor_advance(driver->predictor, dsm_now());
  return dsm_earlier(deadline, driver->protocol->deadline);
}

/* ---- messages ---- */

static message_t message_of(const struct dsm_header *header) {
  return (message_t){header->kind,    header->region, header->page,  header->count,
                     header->request, header->node,   header->flags, header->value};
}

/* The region of a valid message.  Python reports invalid ones, and drops those from before a recovery. */
static region_t *region_of(struct dsm_page_driver *driver, uint32_t sender, const struct dsm_header *header) {
  if (header->family != DSM_FAMILY_COHERENCE || header->kind < GET || header->kind > DECLINE) return NULL;
  const message_t message = message_of(header);
  region_t *region = find_region(driver->protocol, header->region);
  return region && !region->is_recovering && !dsm_check_message(driver->protocol, region, sender, &message) ? region
                                                                                                            : NULL;
}

static bool can_store(const region_t *region, const struct dsm_header *header) {
  return dsm_payload_fits(region, header->count, header->length) && !is_closed(region, header->page);
}

static struct dsm_extent on_header(struct dsm_path *hooks, uint32_t sender, const struct dsm_header *header) {
  struct dsm_page_driver *driver = (struct dsm_page_driver *)hooks;
  const region_t *region = header->kind == DATA ? region_of(driver, sender, header) : NULL;
  const message_t data = message_of(header);
  if (!region || !can_store(region, header) || !dsm_accepts_payload(driver->protocol, region, &data))
    return (struct dsm_extent){.memory = NULL};
  dsm_path_needs_take_back(hooks);
  driver->records->payloads++;
  struct dsm_extent sink = {frame_of(region, header->page), -1, header->page * region->page_size};
  bool is_untouched = !region->counters[DSM_COUNT_VERSIONS][header->page];
  if (!is_untouched && is_planned(region, header->page)) return sink;
  bool has_holes = is_untouched && !try_huge(region, header->page, header->count);
  if (has_holes) sink.fd = region->frames_fd; /* -1 on a disk */
  if (sink.fd < 0) dsm_populate(sink.memory, header->length, has_holes);
  return sink;
}

/* Only Python knows the file of a frame that may be on disk. */
static bool try_store(struct dsm_page_driver *driver, const region_t *region, const struct dsm_header *header,
                      const uint8_t *payload) {
  bool uses_map = prefers_map(region, header->page) || is_bounded(region);
  if (!can_store(region, header) || (!uses_map && region->frames_fd < 0)) return false;
  const message_t data = message_of(header);
  dsm_store_payload(driver->protocol, region, uses_map ? -1 : region->frames_fd, &data, payload, header->length, 0);
  return true;
}

static bool on_message(struct dsm_path *hooks, uint32_t sender, const struct dsm_header *header,
                       const uint8_t *payload) {
  struct dsm_page_driver *driver = (struct dsm_page_driver *)hooks;
  struct dsm_page_records *records = driver->records;
  const region_t *region = region_of(driver, sender, header);
  if (!region) return false;
  /* The plan of a new step goes first, or its requests would be queued behind the pages for other nodes. */
  if (driver->predictor->plans.acquired) dsm_predictor_advance(driver->predictor, dsm_now());
  if (header->kind == DATA) {
    if (payload && !try_store(driver, region, header, payload)) return false;
    records->payloads -= !payload;
    dsm_count_arrival(driver->protocol, region, header->count);
  }
  records->requests_served += header->kind <= INVALIDATE;
  dsm_path_needs_take_back(hooks);
  post(begin_event(driver), message_of(header));
  dsm_sequential_advance(driver->protocol);
  return true;
}

/* ---- for Python ---- */

struct dsm_page_driver *dsm_page_driver_new(struct dsm_predictor *predictor, struct dsm_page_records *records) {
  struct dsm_page_driver *driver = calloc(1, sizeof *driver);
  if (!driver) return NULL;
  driver->hooks = (struct dsm_path){.event = on_event,
                                    .message = on_message,
                                    .header = on_header,
                                    .call = on_call,
                                    .acquire = on_acquire,
                                    .pass = on_pass};
  driver->predictor = predictor;
  driver->records = records;
  driver->protocol = predictor->protocol;
  driver->perform_in_python = driver->protocol->perform;
  driver->protocol->perform = perform_effect;
  driver->protocol->driver = driver;
  return driver;
}

void dsm_page_driver_free(struct dsm_page_driver *driver) { free(driver); }

/* on_call misses the calls that follow an event for Python. */
void dsm_page_driver_stop(struct dsm_page_driver *driver) {
  uint32_t sync_count = *dsm_control_block_sync_count(driver->hooks.control_block);
  for (uint32_t worker = 0; sync_count != driver->sync_count && worker < DSM_WORKERS; worker++)
    dsm_predictor_called(driver->predictor, worker);
  driver->sync_count = sync_count;
}
