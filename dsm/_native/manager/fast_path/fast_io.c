/* Connects the fast path for pages to the manager's wait: passes faults, acknowledgements, grants and messages to
 * fast.c, plans.c, early.c, migration.c and gather.c, and performs their effects.  dsm/manager/pages/driver.py does the
 * same for the engine.
 */
#include "common/signal_safe/huge.h"
#include "manager/fast_path/roles.h"
#include "manager/member.h"
#include "manager/paths.h"
#include "manager/predictor/plans.h"
#include "shim.h"

#include <stdlib.h>

#define SLOT_BITS 16 /* of a waiter, as in pages.py */
#define WORKER_OF(waiter) ((uint32_t)((waiter) >> SLOT_BITS))
#define SLOT_OF(waiter) ((uint32_t)((waiter) % (1u << SLOT_BITS)))
#define QUIET_STEPS 32
#define ZERO_BLOCK_BYTES 128
#define SENDFILE_BYTES 131072 /* shorter payloads leave with other messages in one system call */
#define SCAN_BYTES 262144     /* a run as long as this is probably part of a scan */
#define IDLE_BYTES 131072     /* an idle pass allocates only this much, because messages wait in the meantime */

/* A command that a worker has yet to acknowledge. */
struct command {
  uint64_t token, worker, sequence;
};

struct dsm_fast_io {
  struct dsm_path hooks;
  struct dsm_fast *path;
  struct dsm_plans *plans;
  struct dsm_discards *discards;
  uint32_t payloads;      /* long ones that are arriving */
  uint32_t quiet_steps;   /* in a row without a plan, a fault or a message */
  uint32_t granted_in;    /* the control block's interval at the latest grant */
  uint32_t filled_region; /* the region that last received a long payload into new frames, or 0 */
  uint32_t command_count;
  struct command commands[LENGTH(((struct dsm_fast *)0)->revocations) * DSM_WORKERS];
  uint8_t copy[DSM_FEW_BYTES];
};

static uint8_t *frame_of(const region_t *region, uint64_t page) {
  return (uint8_t *)region->frames + page * region->page_size;
}

/* The first access through the map costs a page fault, so the file is faster unless the page keeps moving. */
static bool prefers_map(const region_t *region, uint64_t page) {
  if (!(region->notes[page] & (DSM_NOTE_PLANNED | DSM_NOTE_CONTESTED_WRITE))) return false;
  return region->counters[DSM_COUNT_VERSIONS][page] || region->notes[page] & DSM_NOTE_MIGRATORY;
}

/* Try to give the new frames of a long run huge pages.  True if they are all in memory now. */
static bool try_huge(const region_t *region, uint64_t page, uint64_t count) {
  uint64_t low = page * region->page_size, bytes = count * region->page_size;
  return bytes >= SCAN_BYTES && dsm_fill_slabs(region->tables, region->frames, region->page_size, low, low + bytes);
}

static bool has_work(const struct dsm_fast *path) {
  return path->request_count || path->transaction_count || path->revocation_count || path->inbox_count;
}

/* While workers only synchronize, the hooks skip everything that predicts accesses.  After a context switch, even code
 * that finds nothing to do would add 5 % to a barrier. */
static bool is_dormant(const struct dsm_fast_io *io) {
  return io->quiet_steps >= QUIET_STEPS && !io->hooks.is_busy && !has_work(io->path);
}

/* ---- effects ---- */

/* The length of a page without the blocks of zeros at its end.  Most of a small array's page is such padding. */
static uint32_t trimmed_length(const uint8_t *page, uint32_t length) {
  static const uint8_t zeros[ZERO_BLOCK_BYTES];
  while (length > sizeof zeros && !memcmp(page + length - sizeof zeros, zeros, sizeof zeros)) length -= sizeof zeros;
  return length;
}

static void send_message(struct dsm_fast_io *io, uint32_t node, const region_t *region, const message_t *message) {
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
  if (header.length) io->path->pages_out += message->count;
  io->path->bytes_out += header.length;
  if (header.length > sizeof io->copy && !region->homes) {
    if (header.length >= SENDFILE_BYTES) frames.fd = region->send_fd;
    dsm_path_send_frames(&io->hooks, node, &header, frames);
    return;
  }
  bool is_read = header.length && header.length <= sizeof io->copy && !prefers_map(region, message->page) &&
                 pread(region->frames_fd, io->copy, header.length, (off_t)frames.offset) == (ssize_t)header.length;
  const uint8_t *payload = is_read ? io->copy : frames.memory;
  if (message->count == 1 && header.length <= sizeof io->copy) header.length = trimmed_length(payload, header.length);
  dsm_path_send(&io->hooks, node, &header, payload, message->kind == CONFIRM);
}

static void raise_level(const region_t *region, const message_t *pages, uint64_t mark) {
  uint32_t level = pages->flags & WRITE ? DSM_WRITE : DSM_READ;
  bool is_migratory = region->notes[pages->page] & DSM_NOTE_MIGRATORY;
  if (pages->flags & PLANNED) {
    level |= pages->flags & WRITE && !is_migratory ? DSM_PUBLISHED : DSM_LEAVES;
  } else if (pages->count == 1 && is_migratory) {
    level |= DSM_LEAVES;
  }
  dsm_raise(region->tables, pages->page, pages->count, level, mark);
}

static bool lower_level(struct dsm_fast_io *io, const region_t *region, const message_t *pages, uint32_t level) {
  uint64_t awaited[2 * DSM_WORKERS];
  int workers = dsm_lower(region->tables, pages->page, pages->count, level, awaited);
  if (io->plans->current && io->plans->current->run_count) {
    dsm_record_loss(&dsm_control_block_node(io->hooks.control_block)->forecasts, region->number, pages->page,
                    pages->count, level);
  }
  if (level && pages->count == 1 && region->notes[pages->page] & DSM_NOTE_MIGRATORY) {
    dsm_raise(region->tables, pages->page, 1, DSM_LEAVES, NO_MARK);
  }
  for (int i = 0; i < workers; i++) {
    io->commands[io->command_count++] = (struct command){io->path->last_token, awaited[2 * i], awaited[2 * i + 1]};
  }
  return workers == 0;
}

/* A plan will fetch its pages again soon, so their frames are worth keeping. */
static void discard(struct dsm_fast_io *io, const region_t *region, const message_t *pages) {
  struct dsm_discards *all = io->discards;
  if (region->notes[pages->page] & DSM_NOTE_PLANNED) return;
  uint32_t at = 0;
  while (at < all->count && all->entries[at][0] != region->number) at++;
  if (at == LENGTH(all->entries)) return;
  uint64_t *entry = all->entries[at];
  const uint64_t empty[] = {region->number, pages->page, 0};
  if (at == all->count) memcpy(all->entries[all->count++], empty, sizeof empty);
  entry[2] += pages->count;
  /* The engine would have to adopt hundreds of requests during an announcement, so try to wait for its end. */
  bool is_busy = io->plans->announcement_count || io->path->revocation_count;
  bool is_due = entry[2] * region->page_size >= all->reclaim_bytes << is_busy || all->count == LENGTH(all->entries) / 2;
  if (is_due) dsm_path_alert(&io->hooks);
}

static void end_probe(struct dsm_fast_io *io, const region_t *region, const message_t *pages) {
  for (uint64_t page = pages->page; page < pages->page + pages->count; page++) {
    if (!dsm_end_probe(region->tables, page)) continue;
    dsm_plans_found(io->plans, DSM_FOUND_UNUSED, region->number, page, 1, pages->flags & WRITE);
  }
}

static void found_use(void *plans, uint32_t region, uint64_t page, uint32_t count, bool write) {
  dsm_plans_found(plans, DSM_FOUND_USED, region, page, count, write);
  if (write && count == 1) dsm_migration_wrote(plans, region, page);
}

static bool perform_effect(struct dsm_fast *path, const struct dsm_fast_effect *effect) {
  struct dsm_fast_io *io = path->driver;
  region_t *region = effect->region;
  const message_t *message = &effect->message;
  uint64_t argument = effect->argument;
  dsm_path_recorded(&io->hooks);
  switch (effect->kind) {
    case DSM_DO_SEND: send_message(io, (uint32_t)argument, region, message); break;
    case DSM_DO_RAISE: raise_level(region, message, argument); break;
    case DSM_DO_LOWER: return lower_level(io, region, message, (uint32_t)argument);
    case DSM_DO_WAKE: dsm_complete(io->hooks.control_block, WORKER_OF(argument), SLOT_OF(argument), 0, 0); break;
    case DSM_DO_DISCARD: discard(io, region, message); break;
    case DSM_DO_ADMIT: return dsm_admit(region->tables, message->page, message->count);
    case DSM_DO_POPULATE:
      if (!dsm_admit(region->tables, message->page, message->count)) break;
      dsm_populate(frame_of(region, message->page), message->count * region->page_size, true);
      break;
    case DSM_DO_WATCH: dsm_plans_watch(io->plans, region, message, argument); break;
    case DSM_DO_PROBE: dsm_probe(region->tables, message->page, message->count, (uint32_t)argument); break;
    case DSM_DO_TAKE_USES: dsm_take_uses(io->hooks.control_block, found_use, io->plans); break;
    case DSM_DO_END_PROBE: end_probe(io, region, message); break;
    case DSM_DO_RESUME: dsm_resume(io->hooks.control_block, WORKER_OF(argument), SLOT_OF(argument)); break;
    case DSM_DO_ANSWER:
      dsm_complete(io->hooks.control_block, WORKER_OF(argument), SLOT_OF(argument), 0, message->count);
      break;
    case DSM_DO_ASK_ADVICE: dsm_path_ask_advice(&io->hooks); break;
    default: dsm_path_alert(&io->hooks);
  }
  return true;
}

/* ---- workers ---- */

/* Start the hold times of the pages that woken threads have mapped, and return the time. */
static uint64_t poll_holds(struct dsm_fast_io *io) {
  struct dsm_fast *path = io->path;
  for (struct dsm_hold *hold = path->holds; hold < path->holds + path->hold_count; hold++) {
    if (hold->is_mapped) continue;
    uint64_t time = dsm_mapped_at(io->hooks.control_block, WORKER_OF(hold->waiter), SLOT_OF(hold->waiter));
    if (time) dsm_fast_mapped(path, hold, time);
  }
  return dsm_now();
}

static bool is_commanded(const struct dsm_fast_io *io, uint64_t token) {
  for (uint32_t i = 0; i < io->command_count; i++) {
    if (io->commands[i].token == token) return true;
  }
  return false;
}

/* One acknowledgement covers all earlier commands, so the engine must get it if it is waiting for any. */
static bool acknowledged(struct dsm_fast_io *io, uint64_t worker, uint64_t sequence) {
  if (io->path->engine_lowers) return false;
  for (struct command *command = io->commands; command < io->commands + io->command_count;) {
    if (command->worker != worker || command->sequence > sequence) {
      command++;
      continue;
    }
    uint64_t token = command->token;
    REMOVE(io->commands, io->command_count, command);
    if (!is_commanded(io, token) && !dsm_fast_lowered(io->path, token, poll_holds(io))) return false;
  }
  return true;
}

static bool lacks_memory(struct dsm_fast_io *io, uint64_t number, uint64_t page) {
  const region_t *region = find_region(io->path, number);
  return region && page < region->pages && !dsm_admit_fault(region->tables, page);
}

/* The runs stay in the worker's control block.  Only Python can unmap it, and takes the pages back first. */
static bool gather(struct dsm_fast_io *io, const struct dsm_event *event) {
  if (event->a >= event->b || event->b > DSM_ANNOUNCED_RUNS) return false;
  const struct dsm_page_run *runs =
      dsm_control_block_member(io->hooks.control_block, (uint32_t)event->worker)->control_block->announced;
  const struct dsm_announcement announcement = {.waiter = event->worker << SLOT_BITS | event->slot,
                                                .region = event->object,
                                                .write = event->c,
                                                .runs = &runs[event->a].page,
                                                .run_count = (uint32_t)(event->b - event->a)};
  dsm_path_recorded(&io->hooks);
  if (dsm_gather_add(io->plans, announcement, event->worker, poll_holds(io))) return true;
  dsm_complete(io->hooks.control_block, (uint32_t)event->worker, (uint32_t)event->slot, DSM_STATUS_CANCELLED, 0);
  return true;
}

static bool on_event(struct dsm_path *hooks, const struct dsm_event *event) {
  struct dsm_fast_io *io = (struct dsm_fast_io *)hooks;
  if (dsm_is_call(event)) return false;
  io->quiet_steps = 0;
  if (event->op == DSM_OP_DONE) return acknowledged(io, event->worker, event->a);
  if (event->op == DSM_OP_TOUCHED) {
    return dsm_fast_touched(io->path, event->object, event->a, event->worker, poll_holds(io));
  }
  if (event->op == DSM_OP_ANNOUNCE) return gather(io, event);
  bool write = event->op == DSM_OP_FAULT_WRITE;
  if ((!write && event->op != DSM_OP_FAULT_READ) || lacks_memory(io, event->object, event->a)) return false;
  uint64_t waiter = event->worker << SLOT_BITS | event->slot;
  dsm_path_recorded(hooks);
  if (write) dsm_early_will_write(io->plans, event->object, event->a);
  if (!dsm_fast_fault(io->path, event->object, event->a, write, waiter, event->worker, event->ip, poll_holds(io))) {
    return false;
  }
  /* By now, the page has lost DSM_NOTE_PLANNED if the fault had to request it. */
  dsm_plans_faulted(io->plans, event->object, event->a, write);
  dsm_early_faulted(io->plans, event->object, event->a);
  return true;
}

static void on_call(struct dsm_path *hooks, const struct dsm_event *call) {
  struct dsm_fast_io *io = (struct dsm_fast_io *)hooks;
  if (is_dormant(io)) {
    io->path->trails[call->worker].calls++;
    return;
  }
  uint64_t now = poll_holds(io);
  /* A thread that waits for another object will not arrive soon, and may even be waiting for the requester. */
  if (dsm_is_among((uint32_t)call->op, DSM_WAITING_CALLS)) io->path->defer_until = 0;
  dsm_fast_called(io->path, call->worker, now);
  dsm_migration_called(io->plans, dsm_is_among((uint32_t)call->op, DSM_ATOMIC_UPDATES), now);
}

static bool on_grant(struct dsm_path *hooks, uint32_t object, uint32_t worker, uint32_t slot) {
  struct dsm_fast_io *io = (struct dsm_fast_io *)hooks;
  if (is_dormant(io)) {
    if (dsm_plans_skip(io->plans, object)) return false;
    io->quiet_steps = 0;
  }
  io->granted_in = *dsm_control_block_interval(hooks->control_block);
  bool is_withheld = dsm_plans_grant(io->plans, object, worker << SLOT_BITS | slot);
  if (is_withheld) {
    io->quiet_steps = 0;
    dsm_path_recorded(hooks);
  } else if (io->plans->grant_count == 1) { /* further grants belong to the same step */
    io->quiet_steps++;
  }
  return is_withheld;
}

static void on_arrival(struct dsm_path *hooks, uint32_t barrier, uint64_t round, uint32_t children) {
  struct dsm_fast_io *io = (struct dsm_fast_io *)hooks;
  if (!is_dormant(io)) dsm_early_arrive(io->plans, barrier, round, children, poll_holds(io));
}

static uint64_t on_pass(struct dsm_path *hooks) {
  struct dsm_fast_io *io = (struct dsm_fast_io *)hooks;
  struct dsm_fast *path = io->path;
  if (is_dormant(io) && !io->plans->grant_count) return 0;
  if (path->deadline) dsm_fast_tick(path, poll_holds(io));
  uint64_t now = dsm_now(), deadline = dsm_plans_advance(io->plans, now);
  uint64_t corked_until = dsm_early_advance(io->plans, now);
  dsm_migration_advance(io->plans, now);
  deadline = dsm_earlier(deadline, dsm_gather_advance(io->plans, now));
  hooks->is_corked = corked_until != 0;
  hooks->is_busy = has_work(path);
  return dsm_earlier(dsm_earlier(deadline, corked_until), path->deadline);
}

/* A request for a long run of this region, if some of its frames are probably still holes; otherwise NULL. */
static struct dsm_request *unallocated_request(struct dsm_fast *path, const region_t *region) {
  for (struct dsm_request *request = path->requests; request < path->requests + path->request_count; request++) {
    const message_t *asked = &request->asked;
    if (asked->region != region->number || asked->flags & FRESH) continue;
    uint64_t page = MAX(asked->page, request->first_hole);
    bool is_long = asked->count * region->page_size > DSM_INLINE_BYTES;
    if (is_long && page < asked->page + asked->count && !region->counters[DSM_COUNT_VERSIONS][page]) return request;
  }
  return NULL;
}

/* Allocating a frame can take longer than receiving its page.  So while a thread waits, allocate the frames of the long
 * runs that have yet to arrive.  Do not use fallocate: its unused frames look like holes to Frames.reclaim. */
static bool on_idle(struct dsm_path *hooks, bool was_idle) {
  struct dsm_fast_io *io = (struct dsm_fast_io *)hooks;
  const region_t *region = io->filled_region && io->path->wait_count ? find_region(io->path, io->filled_region) : NULL;
  struct dsm_request *request = region && allows_bulk(region) ? unallocated_request(io->path, region) : NULL;
  if (!request || !was_idle) return request != NULL;
  uint64_t page = MAX(request->asked.page, request->first_hole), size = region->page_size;
  uint64_t end = request->asked.page + request->asked.count;
  bool is_huge = page == request->asked.page && try_huge(region, page, end - page);
  if (!is_huge) end = MIN(page + MAX(IDLE_BYTES / size, 1), end);
  if (dsm_populate(frame_of(region, page), (end - page) * size, !is_huge)) {
    request->first_hole = end;
  } else {
    io->filled_region = 0;
  }
  return true;
}

/* ---- messages ---- */

static message_t message_of(const struct dsm_header *header) {
  return (message_t){header->kind,    header->region, header->page,  header->count,
                     header->request, header->node,   header->flags, header->value};
}

/* The region of a DATA message that C is waiting for. */
static const region_t *awaits(struct dsm_fast_io *io, uint32_t sender, const struct dsm_header *header) {
  const message_t message = message_of(header);
  if (header->family != DSM_FAMILY_COHERENCE || header->kind != DATA) return NULL;
  const region_t *region = dsm_fast_accepts(io->path, sender, &message);
  if (!region) return NULL;
  bool is_trimmed = message.count == 1 && header->length < region->page_size && region->page_size <= sizeof io->copy;
  return is_trimmed || header->length == message.count * region->page_size ? region : NULL;
}

static struct dsm_extent on_header(struct dsm_path *hooks, uint32_t sender, const struct dsm_header *header) {
  struct dsm_fast_io *io = (struct dsm_fast_io *)hooks;
  const region_t *region = awaits(io, sender, header);
  if (!region) return (struct dsm_extent){.memory = NULL};
  io->payloads++;
  struct dsm_extent sink = {frame_of(region, header->page), -1, header->page * region->page_size};
  if (region->notes[header->page] & DSM_NOTE_PLANNED) return sink; /* usually still mapped from the plan's last step */
  const message_t message = message_of(header);
  if (dsm_answered_request(io->path, region, sender, &message)->first_hole >= message.page + message.count) return sink;
  bool is_untouched = !region->counters[DSM_COUNT_VERSIONS][header->page];
  if (is_untouched && region->frames_fd >= 0) io->filled_region = header->region;
  bool has_holes = is_untouched && !try_huge(region, header->page, header->count);
  if (has_holes) sink.fd = region->frames_fd; /* -1 on a disk */
  if (sink.fd < 0) dsm_populate(sink.memory, header->length, has_holes);
  return sink;
}

static uint8_t *pad(uint8_t *pages, size_t bytes, const uint8_t *payload, size_t length) {
  memset(pages + length, 0, bytes - length);
  return memcpy(pages, payload, length);
}

/* Like on_header, for a payload that has arrived whole. */
static bool store_pages(struct dsm_fast_io *io, uint32_t sender, const struct dsm_header *header,
                        const uint8_t *payload) {
  const region_t *region = awaits(io, sender, header);
  if (!region) return false;
  size_t bytes = header->count * region->page_size;
  if (prefers_map(region, header->page)) {
    pad(frame_of(region, header->page), bytes, payload, header->length);
    return true;
  }
  if (header->length < bytes) payload = pad(io->copy, bytes, payload, header->length);
  return pwrite(region->frames_fd, payload, bytes, (off_t)(header->page * region->page_size)) == (ssize_t)bytes;
}

/* Let the workers drop the access that an early request is waiting for when they arrive at its barrier. */
static void hint_release(struct dsm_fast_io *io, const message_t *request) {
  uint32_t hint = request->kind == INVALIDATE || request->flags & WRITE ? DSM_LEAVES : DSM_PUBLISHED;
  const region_t *region = find_region(io->path, request->region);
  if (permits(region->states[request->page], false))
    dsm_raise(region->tables, request->page, request->count, hint, NO_MARK);
}

/* True if a message may make this node send frames of a closed section, which only the engine can restore and charge.
 * A single page is read from the memory file, which allocates nothing. */
static bool needs_closed_frames(struct dsm_fast_io *io, const struct dsm_header *header) {
  const region_t *region = header->kind <= FETCH ? find_region(io->path, header->region) : NULL;
  if (!region || !region->is_gated || header->page >= region->pages || dsm_is_open(region->tables, header->page))
    return false;
  if (region->paths_off & DSM_PATH_CLOSED_SECTIONS) return true;
  if (header->count == 1 && region->page_size <= sizeof io->copy) return false;
  uint64_t page = header->page, end = MIN(page + header->count, request_end(region, page));
  while (page < end && region->states[page] == INVALID) page++;
  return page < end;
}

static bool on_message(struct dsm_path *hooks, uint32_t sender, const struct dsm_header *header,
                       const uint8_t *payload) {
  struct dsm_fast_io *io = (struct dsm_fast_io *)hooks;
  if (header->family != DSM_FAMILY_COHERENCE || needs_closed_frames(io, header)) return false;
  io->quiet_steps = 0;
  /* The plan of a new grant goes first, or its requests would be queued behind the pages for other nodes. */
  if (io->plans->begun_count < io->plans->grant_count) dsm_plans_advance(io->plans, dsm_now());
  if (header->kind == DATA && payload && !store_pages(io, sender, header, payload)) return false;
  const message_t message = message_of(header);
  if (!dsm_fast_receive(io->path, sender, &message, poll_holds(io))) return false;
  dsm_path_recorded(hooks);
  if (is_for_next_round(io->path, &message)) hint_release(io, &message);
  if (header->kind == DATA) {
    io->payloads -= !payload;
    io->path->pages_in += header->count;
    io->path->bytes_in += header->count * find_region(io->path, header->region)->page_size;
  }
  return true;
}

/* ---- for Python ---- */

struct dsm_fast_io *dsm_fast_io_new(struct dsm_plans *plans, struct dsm_discards *discards) {
  struct dsm_fast_io *io = calloc(1, sizeof *io);
  if (!io) return NULL;
  io->hooks = (struct dsm_path){.event = on_event,
                                .message = on_message,
                                .header = on_header,
                                .call = on_call,
                                .grant = on_grant,
                                .arrival = on_arrival,
                                .pass = on_pass,
                                .idle = on_idle};
  io->quiet_steps = QUIET_STEPS; /* start dormant */
  io->plans = plans;
  io->discards = discards;
  io->path = plans->path;
  io->path->perform = perform_effect;
  io->path->driver = io;
  return io;
}

void dsm_fast_io_free(struct dsm_fast_io *io) { free(io); }

uint32_t dsm_fast_io_stop(struct dsm_fast_io *io) {
  uint32_t payloads = io->payloads;
  /* No work may start here.  Its frames would be queued after the wait's last flush, where Link.sending misses them. */
  poll_holds(io);
  io->payloads = io->command_count = 0; /* the engine repeats the commands */
  /* on_call misses the calls that follow an event for Python. */
  if (*dsm_control_block_interval(io->hooks.control_block) != io->granted_in) io->path->relayed_count = 0;
  return payloads;
}
