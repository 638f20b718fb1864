/* Connects the fast path for pages to the manager's wait: passes faults, acknowledgements, acquires and messages to
 * fast.c and the predictor, and performs their effects.  dsm/manager/pages/driver.py does the same for the engine.
 */
#include "manager/fast_path/fast_io.h"
#include "common/signal_safe/huge.h"
#include "manager/fast_path/roles.h"
#include "manager/member.h"
#include "manager/paths.h"
#include "manager/predictor/predictor.h"
#include "shim.h"

#include <stdlib.h>

#define SLOT_BITS 16 /* of a waiter, as in waiters.py */
#define WORKER_OF(waiter) ((uint32_t)((waiter) >> SLOT_BITS))
#define SLOT_OF(waiter) ((uint32_t)((waiter) % (1u << SLOT_BITS)))
#define ZERO_BLOCK_BYTES 128
#define SENDFILE_BYTES 131072 /* shorter payloads leave with other messages in one system call */
#define SCAN_BYTES 262144     /* a run as long as this is probably part of a scan */

/* A command that a worker has yet to acknowledge. */
struct command {
  uint64_t token, worker, sequence;
};

struct dsm_fast_io {
  struct dsm_path hooks;
  struct dsm_fast *path;
  struct dsm_predictor *predictor;
  struct dsm_discards *discards;
  uint32_t payloads;   /* long ones that are arriving */
  uint32_t sync_count; /* the control block's, when the predictor last heard of a call */
  uint32_t command_count;
  struct command commands[LENGTH(((struct dsm_fast *)0)->revocations) * DSM_WORKERS];
  uint8_t copy[DSM_FEW_BYTES];
};

static uint8_t *frame_of(const region_t *region, uint64_t page) {
  return (uint8_t *)region->frames + page * region->page_size;
}

/* The first access through the map costs a page fault, so the file is faster unless the page keeps moving. */
static bool prefers_map(const region_t *region, uint64_t page) {
  return region->counters[DSM_COUNT_VERSIONS][page] > 1;
}

/* A plan will fetch such a page again soon, so its frame stays allocated. */
static bool is_planned(const region_t *region, uint64_t page) {
  return region->read_ahead->notes[page] & DSM_NOTE_PLANNED;
}

/* Try to give the new frames of a long run huge pages.  True if they are all in memory now. */
static bool try_huge(const region_t *region, uint64_t page, uint64_t count) {
  uint64_t low = page * region->page_size, bytes = count * region->page_size;
  return bytes >= SCAN_BYTES && dsm_fill_slabs(region->tables, region->frames, region->page_size, low, low + bytes);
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
  if (header.length > sizeof io->copy) {
    if (header.length >= SENDFILE_BYTES) frames.fd = region->send_fd;
    dsm_path_send_frames(&io->hooks, node, &header, frames);
    return;
  }
  bool is_read = header.length && !prefers_map(region, message->page) &&
                 pread(region->frames_fd, io->copy, header.length, (off_t)frames.offset) == (ssize_t)header.length;
  const uint8_t *payload = is_read ? io->copy : frames.memory;
  if (message->count == 1) header.length = trimmed_length(payload, header.length);
  dsm_path_send(&io->hooks, node, &header, payload);
}

static bool lower_level(struct dsm_fast_io *io, const region_t *region, const message_t *pages, uint32_t level) {
  uint64_t awaited[2 * DSM_WORKERS];
  int workers = dsm_lower(region->tables, pages->page, pages->count, level, awaited);
  for (int i = 0; i < workers; i++) {
    io->commands[io->command_count++] = (struct command){io->path->last_token, awaited[2 * i], awaited[2 * i + 1]};
  }
  return workers == 0;
}

static void discard(struct dsm_fast_io *io, const region_t *region, const message_t *pages) {
  struct dsm_discards *all = io->discards;
  if (is_planned(region, pages->page)) return;
  uint32_t at = 0;
  while (at < all->count && all->entries[at][0] != region->number) at++;
  if (at == LENGTH(all->entries)) return;
  uint64_t *entry = all->entries[at];
  const uint64_t empty[] = {region->number, pages->page, 0};
  if (at == all->count) memcpy(all->entries[all->count++], empty, sizeof empty);
  entry[2] += pages->count;
  /* The engine would have to adopt hundreds of requests during an announcement, so try to wait for its end. */
  bool is_busy = io->predictor->announcement_count || io->path->revocation_count;
  bool is_due = entry[2] * region->page_size >= all->reclaim_bytes << is_busy || all->count == LENGTH(all->entries) / 2;
  if (is_due) dsm_path_alert(&io->hooks);
}

static void end_probe(struct dsm_fast_io *io, const region_t *region, const message_t *pages) {
  for (uint64_t page = pages->page; page < pages->page + pages->count; page++) {
    if (!dsm_end_probe(region->tables, page)) continue;
    dsm_predictor_found(io->predictor,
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

static bool perform_effect(struct dsm_fast *path, const struct dsm_fast_effect *effect) {
  struct dsm_fast_io *io = path->driver;
  region_t *region = effect->region;
  const message_t *message = &effect->message;
  uint64_t argument = effect->argument;
  if (effect->kind != DSM_DO_TAKE_USES) dsm_path_needs_take_back(&io->hooks);
  switch (effect->kind) {
    case DSM_DO_SEND: send_message(io, (uint32_t)argument, region, message); break;
    case DSM_DO_RAISE:
      dsm_raise(region->tables, message->page, message->count,
                (message->flags & WRITE ? DSM_WRITE : DSM_READ) | (uint32_t)argument);
      break;
    case DSM_DO_LOWER: return lower_level(io, region, message, (uint32_t)argument);
    case DSM_DO_WAKE: dsm_complete(io->hooks.control_block, WORKER_OF(argument), SLOT_OF(argument), 0, 0); break;
    case DSM_DO_DISCARD: discard(io, region, message); break;
    case DSM_DO_ADMIT: return dsm_admit(region->tables, message->page, message->count);
    case DSM_DO_PROBE: dsm_probe(region->tables, message->page, message->count, (uint32_t)argument); break;
    case DSM_DO_TAKE_USES: dsm_take_uses(io->hooks.control_block, found_use, io->predictor); break;
    case DSM_DO_END_PROBE: end_probe(io, region, message); break;
    case DSM_DO_NOTE_UNUSED: note_unused(region, message); break;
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
static bool announce(struct dsm_fast_io *io, const struct dsm_event *event) {
  if (event->a >= event->b || event->b > DSM_ANNOUNCED_RUNS) return false;
  const struct dsm_page_run *runs =
      dsm_control_block_member(io->hooks.control_block, (uint32_t)event->worker)->control_block->announced;
  const struct dsm_announcement announcement = {.waiter = event->worker << SLOT_BITS | event->slot,
                                                .worker = event->worker,
                                                .region = event->object,
                                                .write = event->c,
                                                .runs = &runs[event->a].page,
                                                .run_count = (uint32_t)(event->b - event->a)};
  dsm_path_needs_take_back(&io->hooks);
  if (dsm_predictor_announce(io->predictor, announcement, poll_holds(io))) return true;
  dsm_complete(io->hooks.control_block, (uint32_t)event->worker, (uint32_t)event->slot, DSM_STATUS_CANCELLED, 0);
  return true;
}

static bool on_event(struct dsm_path *hooks, const struct dsm_event *event) {
  struct dsm_fast_io *io = (struct dsm_fast_io *)hooks;
  if (dsm_is_call(event)) return false;
  if (event->op == DSM_OP_DONE) return acknowledged(io, event->worker, event->a);
  if (event->op == DSM_OP_ANNOUNCE) return announce(io, event);
  bool write = event->op == DSM_OP_FAULT_WRITE;
  if ((!write && event->op != DSM_OP_FAULT_READ) || lacks_memory(io, event->object, event->a)) return false;
  uint64_t waiter = event->worker << SLOT_BITS | event->slot;
  dsm_path_needs_take_back(hooks);
  return dsm_fast_fault(io->path, &(struct dsm_fault){event->object, event->a, write, waiter, event->worker,
                                                      poll_holds(io), event->c, event->ip});
}

static void on_call(struct dsm_path *hooks, const struct dsm_event *call) {
  struct dsm_fast_io *io = (struct dsm_fast_io *)hooks;
  dsm_predictor_called(io->predictor, call->worker);
  dsm_fast_called(io->path, call->worker, poll_holds(io));
}

static void on_acquire(struct dsm_path *hooks, uint32_t object) {
  struct dsm_fast_io *io = (struct dsm_fast_io *)hooks;
  io->sync_count = *dsm_control_block_sync_count(hooks->control_block);
  dsm_predictor_acquired(io->predictor, object);
}

static uint64_t on_pass(struct dsm_path *hooks) {
  struct dsm_fast_io *io = (struct dsm_fast_io *)hooks;
  if (io->path->deadline) dsm_fast_tick(io->path, poll_holds(io));
  uint64_t deadline = dsm_predictor_advance(io->predictor, dsm_now());
  return dsm_earlier(deadline, io->path->deadline);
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
  bool is_untouched = !region->counters[DSM_COUNT_VERSIONS][header->page];
  if (!is_untouched && is_planned(region, header->page)) return sink;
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

/* True if a message may make this node send frames of a closed section, which only the engine can restore and charge.
 * A single page is read from the memory file, which allocates nothing. */
static bool needs_closed_frames(struct dsm_fast_io *io, const struct dsm_header *header) {
  const region_t *region = header->kind <= FETCH ? find_region(io->path, header->region) : NULL;
  if (!region || !region->is_gated || header->page >= region->pages || dsm_is_open(region->tables, header->page))
    return false;
  if (region->paths_off & DSM_PATH_CLOSED_SECTIONS) return true;
  if (header->count == 1 && region->page_size <= sizeof io->copy) return false;
  uint64_t page = header->page, end = dsm_min(page + header->count, request_end(region, page));
  while (page < end && region->states[page] == INVALID) page++;
  return page < end;
}

static bool on_message(struct dsm_path *hooks, uint32_t sender, const struct dsm_header *header,
                       const uint8_t *payload) {
  struct dsm_fast_io *io = (struct dsm_fast_io *)hooks;
  if (header->family != DSM_FAMILY_COHERENCE || needs_closed_frames(io, header)) return false;
  /* The plan of a new step goes first, or its requests would be queued behind the pages for other nodes. */
  if (io->predictor->plans.acquired) dsm_predictor_advance(io->predictor, dsm_now());
  if (header->kind == DATA && payload && !store_pages(io, sender, header, payload)) return false;
  const message_t message = message_of(header);
  if (!dsm_fast_receive(io->path, sender, &message, poll_holds(io))) return false;
  dsm_path_needs_take_back(hooks);
  if (header->kind == DATA) {
    io->payloads -= !payload;
    io->path->pages_in += header->count;
    const region_t *region = find_region(io->path, header->region);
    io->path->bytes_in += header->count * region->page_size;
    dsm_count_moved(region->tables, header->count * region->page_size, true);
  }
  return true;
}

/* ---- for Python ---- */

struct dsm_fast_io *dsm_fast_io_new(struct dsm_predictor *predictor, struct dsm_discards *discards) {
  struct dsm_fast_io *io = calloc(1, sizeof *io);
  if (!io) return NULL;
  io->hooks = (struct dsm_path){.event = on_event,
                                .message = on_message,
                                .header = on_header,
                                .call = on_call,
                                .acquire = on_acquire,
                                .pass = on_pass};
  io->predictor = predictor;
  io->discards = discards;
  io->path = predictor->path;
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
  if (*dsm_control_block_sync_count(io->hooks.control_block) != io->sync_count) {
    for (uint32_t worker = 0; worker < DSM_WORKERS; worker++) dsm_predictor_called(io->predictor, worker);
  }
  io->sync_count = *dsm_control_block_sync_count(io->hooks.control_block);
  return payloads;
}
