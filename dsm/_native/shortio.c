/* Connects the short path for pages to the manager's wait: passes faults, acknowledgements and messages to short.c, and
 * performs its effects.  dsm/manager/pages.py does the same for the engine.
 */
#include "os.h"
#include "paths.h"
#include "shared.h"
#include "shim.h"
#include "short.h"

#include <stdlib.h>

#define SLOT_BITS 16   /* of a waiter, as in pages.py */
#define FAULT_BATCH 32 /* read-ahead sees the faults after this many */
#define DATA 6

/* A command that a worker has yet to acknowledge. */
struct command {
  uint64_t token, worker, sequence;
};

struct dsm_short_io {
  struct dsm_path hooks;
  struct dsm_short *path;
  uint32_t command_count;
  struct command commands[DSM_OPERATIONS * DSM_WORKERS]; /* those of one token are adjacent */
  uint8_t page[DSM_INLINE_BYTES];
};

/* ---- effects ---- */

static void send_message(struct dsm_short_io *io, const struct dsm_short_effect *effect) {
  const struct dsm_short_message *message = &effect->message;
  const struct dsm_short_region *region = effect->region;
  uint32_t node = (uint32_t)effect->argument;
  struct dsm_header header = {.family = DSM_FAMILY_COHERENCE,
                              .kind = (uint8_t)message->kind,
                              .flags = (uint8_t)message->flags,
                              .node = (uint16_t)message->node,
                              .region = message->region,
                              .count = message->count,
                              .request = message->request,
                              .page = message->page,
                              .value = message->value};
  const void *payload = NULL;
  if (effect->kind == DSM_DO_SEND_PAGE) {
    uint64_t at = message->page * region->page_size;
    header.length = region->page_size;
    /* Reading the file saves the page fault that the first access through the map costs. */
    bool copied = pread(region->frames_fd, io->page, header.length, (off_t)at) == (ssize_t)header.length;
    payload = copied ? io->page : (const void *)(region->frames + at);
    io->path->pages_out++;
    io->path->bytes_out += header.length;
  }
  dsm_path_send(&io->hooks, node, &header, payload, effect->kind == DSM_DO_SEND_LATER);
}

static void lower(struct dsm_short_io *io, const struct dsm_short_effect *effect) {
  uint64_t awaited[2 * DSM_WORKERS], token = io->path->last_token;
  int workers = dsm_lower(effect->region->tables, effect->message.page, 1, (uint32_t)effect->argument, awaited);
  for (int i = 0; i < workers; i++) {
    io->commands[io->command_count++] = (struct command){token, awaited[2 * i], awaited[2 * i + 1]};
  }
  if (workers == 0) dsm_short_lowered(io->path, token);
}

static void perform(struct dsm_short_io *io) {
  struct dsm_short *path = io->path;
  if (!path->has_acted) {
    path->has_acted = true;
    io->command_count = 0; /* the engine has adopted the earlier ones */
    dsm_path_recorded(&io->hooks);
  }
  for (uint32_t i = 0; i < path->effect_count; i++) {
    const struct dsm_short_effect *effect = &path->effects[i];
    uint32_t argument = (uint32_t)effect->argument;
    if (effect->kind == DSM_DO_RAISE) {
      dsm_raise(effect->region->tables, effect->message.page, 1, argument, UINT64_MAX);
    } else if (effect->kind == DSM_DO_WAKE) {
      dsm_complete(io->hooks.board, argument >> SLOT_BITS, argument % (1u << SLOT_BITS), 0, 0);
    } else if (effect->kind == DSM_DO_LOWER) {
      lower(io, effect);
    } else {
      send_message(io, effect);
    }
  }
  path->effect_count = 0;
  if (path->unseen_faults >= FAULT_BATCH) dsm_path_alert(&io->hooks);
}

/* ---- hooks ---- */

/* One acknowledgement covers all earlier commands, so the engine must get it if it is waiting for any. */
static bool acknowledged(struct dsm_short_io *io, uint64_t worker, uint64_t sequence) {
  if (!io->path->has_acted || !io->command_count || io->path->engine_lowers) return false;
  uint32_t kept = 0;
  for (uint32_t i = 0; i < io->command_count; i++) {
    struct command command = io->commands[i];
    if (command.worker != worker || command.sequence > sequence) {
      io->commands[kept++] = command;
      continue;
    }
    if (kept && io->commands[kept - 1].token == command.token) continue;
    if (i + 1 < io->command_count && io->commands[i + 1].token == command.token) continue;
    dsm_short_lowered(io->path, command.token);
    perform(io);
  }
  io->command_count = kept;
  return true;
}

/* Only the manager's budget opens sections.  Requests from other nodes need no check, because they fill no frames. */
static bool is_closed(struct dsm_short_io *io, uint64_t number, uint64_t page) {
  const struct dsm_short_region *region = dsm_short_find(io->path, number);
  return region && page < region->pages && !dsm_is_open(region->tables, page);
}

static bool on_event(struct dsm_path *hooks, const struct dsm_event *event) {
  struct dsm_short_io *io = (struct dsm_short_io *)hooks;
  if (event->op == DSM_OP_DONE) return acknowledged(io, event->worker, event->a);
  bool write = event->op == DSM_OP_FAULT_WRITE;
  if (!write && event->op != DSM_OP_FAULT_READ) return false;
  if (is_closed(io, event->object, event->a)) return false;
  uint64_t waiter = event->worker << SLOT_BITS | event->slot;
  if (!dsm_short_fault(io->path, event->object, event->a, write, waiter, event->worker, event->ip, dsm_now())) {
    return false;
  }
  perform(io);
  return true;
}

static bool on_message(struct dsm_path *hooks, uint32_t sender, const struct dsm_header *header,
                       const uint8_t *payload) {
  struct dsm_short_io *io = (struct dsm_short_io *)hooks;
  if (header->family != DSM_FAMILY_COHERENCE) return false;
  const struct dsm_short_message message = {header->kind,    header->region, header->page,  header->count,
                                            header->request, header->node,   header->flags, header->value};
  if (header->kind == DATA) {
    const struct dsm_short_region *region = dsm_short_accepts(io->path, sender, &message);
    if (!region || header->length != region->page_size) return false;
    off_t at = (off_t)(header->page * region->page_size);
    if (pwrite(region->frames_fd, payload, header->length, at) != (ssize_t)header->length) return false;
    io->path->pages_in++;
    io->path->bytes_in += header->length;
  }
  if (!dsm_short_receive(io->path, sender, &message, dsm_now())) return false;
  perform(io);
  return true;
}

struct dsm_short_io *dsm_short_io_new(struct dsm_short *path) {
  struct dsm_short_io *io = calloc(1, sizeof *io);
  if (!io) return NULL;
  io->hooks = (struct dsm_path){.event = on_event, .message = on_message};
  io->path = path;
  return io;
}

void dsm_short_io_free(struct dsm_short_io *io) { free(io); }

uint32_t dsm_short_page_limit(void) { return DSM_INLINE_BYTES; }
