/* The entry points of the update protocol: adding regions, checking and dispatching messages, and deaths. */
#include "manager/updates/state.h"

#define TOLERATED_WASTE 512 /* comparisons of blocks; they cost about as much as one revocation */

updates_t *dsm_updates_new(uint32_t node, const struct dsm_update_host *host, uint32_t *round) {
  updates_t *updates = calloc(1, sizeof *updates);
  if (!updates) return NULL;
  updates->host = *host;
  updates->node = node;
  updates->status.tolerated_waste = TOLERATED_WASTE;
  updates->round.latest = round;
  return updates;
}

void dsm_updates_free(updates_t *updates) {
  dsm_free_twins(updates);
  EACH(it, updates->early_changes) free(it->entry);
  EACH(it, updates->inbox) free(it->payload);
  void *arrays[] = {
      updates->regions.at,       updates->inbox.at,         updates->leaving.at,       updates->joins.at,
      updates->postponed.at,     updates->transfers.at,     updates->questions.at,     updates->answers.at,
      updates->early_changes.at, updates->release.twins.at, updates->release.pool.at,  updates->release.unsaved.at,
      updates->recovery.runs.at, updates->found.changes.at, updates->found.regions.at, updates->log};
  for (size_t i = 0; i < LENGTH(arrays); i++) free(arrays[i]);
  free(updates);
}

struct dsm_update_status *dsm_updates_status(updates_t *updates) { return &updates->status; }

/* ---- regions ---- */

static void free_sets(region_t *region) {
  dsm_sets_free(&region->receivers, region->pages);
  dsm_sets_free(&region->subscribers, region->pages);
  dsm_sets_free(&region->writers, region->pages);
}

int dsm_updates_add(updates_t *updates, region_t *region) {
  if (!dsm_sets_create(&region->receivers, region->pages) || !dsm_sets_create(&region->subscribers, region->pages) ||
      !dsm_sets_create(&region->writers, region->pages)) {
    free_sets(region);
    return -ENOMEM;
  }
  region_t **at = APPEND(updates->regions);
  for (; at != updates->regions.at && at[-1]->number > region->number; at--) *at = at[-1];
  *at = region;
  return 0;
}

static void remove_messages(messages_t *messages, const region_t *region) {
  for (uint32_t i = messages->count; i--;) {
    struct message *message = &messages->at[i];
    if (!message->header.count || message->header.region != region->number) continue;
    free(message->payload);
    REMOVE(messages->at, messages->count, message);
  }
}

void dsm_forget_requests(updates_t *updates, region_t *region) {
  dsm_settle_early_changes(updates, (struct run){region, 0, region->pages}, 0, NULL);
  REMOVE_IF(it, updates->joins, it->run.region == region);
  REMOVE_IF(it, updates->answers, it->run.region == region);
  REMOVE_IF(it, updates->questions, it->run.region == region);
  REMOVE_IF(it, updates->transfers, it->run.region == region);
  remove_messages(&updates->postponed, region);
  remove_messages(&updates->inbox, region);
}

void dsm_updates_drop(updates_t *updates, region_t *region) {
  EACH(twin, updates->release.twins) {
    if ((*twin)->region == region && (*twin)->bytes) dsm_end_twin(updates, region, (*twin)->page);
  }
  dsm_flush_revocation(updates);
  dsm_forget_requests(updates, region);
  REMOVE_IF(it, updates->leaving, it->region == region);
  REMOVE_IF(it, updates->recovery.runs, it->region == region);
  REMOVE_IF(it, updates->release.unsaved, it->region == region);
  REMOVE_IF(it, updates->regions, *it == region);
  free_sets(region);
}

/* ---- receiving ---- */

enum direction { NO_PAGES, TO_DIRECTORY, FROM_DIRECTORY, AMONG_SUBSCRIBERS };

static const struct {
  enum direction direction;
  handler_t *handle;
} KINDS[] = {
    [JOIN] = {TO_DIRECTORY, dsm_on_join},
    [UPGRADE] = {TO_DIRECTORY, dsm_on_request},
    [LEAVE] = {TO_DIRECTORY, dsm_on_request},
    [JOINED] = {TO_DIRECTORY, dsm_on_joined},
    [MEMBERS] = {FROM_DIRECTORY, dsm_on_members},
    [DECLINE] = {FROM_DIRECTORY, dsm_on_decline},
    [LOST] = {FROM_DIRECTORY, dsm_on_lost},
    [MARKER] = {AMONG_SUBSCRIBERS, dsm_on_marker},
    [CHANGES] = {AMONG_SUBSCRIBERS, dsm_on_changes},
    [DATA] = {AMONG_SUBSCRIBERS, dsm_on_data},
    [UPDATE] = {NO_PAGES, dsm_on_update},
    [ACK] = {NO_PAGES, dsm_on_ack},
    [PING] = {NO_PAGES, dsm_on_ping},
    [PONG] = {NO_PAGES, dsm_on_pong},
    [RESET] = {FROM_DIRECTORY, dsm_on_reset},
    [RETRY] = {FROM_DIRECTORY, dsm_on_retry},
    [RECOVER] = {NO_PAGES, dsm_on_request},
    [RECOVERED] = {NO_PAGES, dsm_on_recovered},
    [DISPLACE] = {TO_DIRECTORY, dsm_on_displace},
    [DISPLACED] = {FROM_DIRECTORY, dsm_on_displaced},
    [YIELD] = {FROM_DIRECTORY, dsm_on_yield},
    [YIELDED] = {TO_DIRECTORY, dsm_on_yielded},
};

static bool has_valid_payload(const region_t *region, const header_t *header, const uint8_t *payload) {
  uint64_t owner, bytes = (uint64_t)header->count << region->page_shift;
  switch (header->kind) {
    case MEMBERS:
      if (header->length < sizeof owner || header->length > sizeof(struct members)) return false;
      memcpy(&owner, payload, sizeof owner);
      return owner < DSM_NODES;
    case CHANGES: return header->length % sizeof(struct change) == 0;
    case DATA:
      if (header->node % PAYLOAD_BLOCKS * DSM_BLOCK + header->length > PAYLOAD_BYTES) return false;
      return header->node * (uint64_t)DSM_BLOCK + (header->length ? header->length : 1) <= bytes;
    default: return !header->length;
  }
}

static bool is_valid(const updates_t *updates, uint32_t sender, const header_t *header, const uint8_t *payload) {
  if (header->kind >= LENGTH(KINDS) || !KINDS[header->kind].handle) return false;
  if (sender >= DSM_NODES || header->node >= DSM_NODES || header->length > PAYLOAD_BYTES) return false;
  if (header->value > UINT64_MAX / DSM_NODES / 2) return false;
  if (header->kind == UPDATE) return dsm_is_valid_update(updates, payload, header->length);
  enum direction direction = KINDS[header->kind].direction;
  const region_t *region = direction == NO_PAGES ? NULL : dsm_update_region(updates, header->region);
  if (!region) return true;
  if (dsm_check_request(region->placement, header->page, header->count)) return false;
  uint32_t directory = dsm_directory_of(region->placement, header->page);
  if ((direction == TO_DIRECTORY && directory != updates->node) || (direction == FROM_DIRECTORY && directory != sender))
    return false;
  return has_valid_payload(region, header, payload);
}

static void dispatch(updates_t *updates, uint32_t sender, const header_t *header, const uint8_t *payload) {
  if (has_node(&updates->dead, sender)) return;
  if (updates->time < header->value) updates->time = header->value;
  struct run run = {0};
  if (KINDS[header->kind].direction != NO_PAGES) {
    run = (struct run){dsm_update_region(updates, header->region), header->page, header->page + header->count};
    if (!run.region) return; /* it was destroyed */
  }
  KINDS[header->kind].handle(updates, (struct input){sender, header, payload, run});
  dsm_flush_revocation(updates);
}

/* Ordering rule 30. */
static bool is_abandoned(const updates_t *updates, uint32_t sender, const header_t *header) {
  if (!has_node(&updates->status.unreported, sender) || KINDS[header->kind].direction == NO_PAGES) return false;
  const region_t *region = dsm_update_region(updates, header->region);
  return region && has_replicas(region);
}

/* Ordering rules 30 and 69. */
static bool must_wait(const updates_t *updates, const header_t *header) {
  if (updates->status.is_paused) return true;
  if (!dsm_is_behind(updates)) return false;
  bool ends_round = header->kind == UPDATE && header->request == updates->round.number;
  return !ends_round && header->kind != PING && header->kind != PONG;
}

bool dsm_has_mail(const updates_t *updates) {
  return updates->inbox.count && !must_wait(updates, &updates->inbox.at->header);
}

static void drain_inbox(updates_t *updates) {
  uint32_t done = 0;
  while (done < updates->inbox.count) {
    struct message message = updates->inbox.at[done];
    if (must_wait(updates, &message.header)) break;
    dispatch(updates, message.sender, &message.header, message.payload);
    free(message.payload);
    done++;
  }
  if (!done) return;
  updates->inbox.count -= done;
  memmove(updates->inbox.at, updates->inbox.at + done, updates->inbox.count * sizeof *updates->inbox.at);
}

int dsm_updates_receive(updates_t *updates, uint32_t sender, const void *bytes, const uint8_t *payload) {
  header_t header;
  memcpy(&header, bytes, sizeof header);
  if (!is_valid(updates, sender, &header, payload)) return -EBADMSG;
  if (is_abandoned(updates, sender, &header)) return 0;
  drain_inbox(updates);
  if (must_wait(updates, &header)) {
    dsm_enqueue(updates, sender, &header, payload);
  } else {
    dispatch(updates, sender, &header, payload);
  }
  return 0;
}

enum dsm_progress dsm_updates_advance(updates_t *updates) {
  drain_inbox(updates);
  if (updates->recovery.awaits_epoch && !updates->host.is_uninformed(updates)) dsm_resume_postponed(updates);
  dsm_flush_revocation(updates);
  enum dsm_progress progress = dsm_advance_recovery(updates);
  progress = dsm_max(progress, dsm_advance_transfers(updates));
  enum dsm_progress leaving = dsm_advance_leaving(updates);
  dsm_send_answers(updates, leaving == DSM_AWAITS_WORKERS);
  progress = dsm_max(progress, leaving);
  progress = dsm_max(progress, dsm_advance_release(updates));
  dsm_flush_revocation(updates);
  return dsm_has_mail(updates) ? DSM_HAS_MORE : progress;
}

/* ---- deaths ---- */

void dsm_updates_mark_dead(updates_t *updates, uint32_t node) {
  add_node(&updates->dead, node);
  remove_node(&updates->status.awaited, node);
  REMOVE_IF(it, updates->questions, it->node == node);
  dsm_check_round(updates);
  updates->status.has_news = true;
}

void dsm_updates_recover(updates_t *updates, region_t *region, uint64_t page, uint64_t end, const nodes_t *living) {
  while (page < end) {
    struct run run = {region, page, chunk_end(region, page, end)};
    uint32_t directory = dsm_directory_of(region->placement, page);
    if (has_node(&updates->dead, directory)) {
      dsm_lose_directory(updates, run, living);
    } else if (!has_replicas(region)) { /* with replicas, the directory is rebuilt instead */
      if (directory == updates->node) dsm_remove_dead(updates, run);
      dsm_note_directory(updates, run);
    }
    page = run.end;
  }
}

void dsm_updates_resume(updates_t *updates) {
  dsm_restart_joins(updates);
  dsm_resume_postponed(updates);
  dsm_ask_directories(updates);
}

bool dsm_may_acquire(updates_t *updates) { return !dsm_is_behind(updates) && !dsm_is_recovering(updates); }
