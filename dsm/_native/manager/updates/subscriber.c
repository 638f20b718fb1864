/* A node's requests to the directory, and the answers: joining a page, becoming its writer, and leaving it. */
#include "manager/predictor/read_ahead.h"
#include "manager/updates/state.h"

/* ---- requests ---- */

/* Adjacent pages for one message to their directory. */
struct batch {
  enum kind kind;
  uint8_t flags;
  struct run run;
};

static void send_batch(updates_t *updates, struct batch *batch) {
  struct run run = batch->run;
  if (run.page == run.end) return;
  dsm_send(updates, dsm_directory_of(run.region->placement, run.page),
           dsm_about(batch->kind, batch->flags, run, updates->node), NULL, 0);
  batch->run.page = run.end;
  batch->flags &= ~NEEDS_FIRST;
}

static void add_to_batch(updates_t *updates, struct batch *batch, uint64_t page) {
  if (batch->run.end != page || chunk_end(batch->run.region, batch->run.page, UINT64_MAX) == page) {
    send_batch(updates, batch);
    batch->run.page = page;
  }
  batch->run.end = page + 1;
}

/* Workers may write immediately.  The next release waits until the directory has named the subscribers. */
static void make_writable(updates_t *updates, struct batch *upgrades, uint64_t page) {
  region_t *region = upgrades->run.region;
  copy_t *copy = &region->copies[page];
  if (!copy->twin) dsm_make_twin(updates, region, page);
  copy->twin->is_final = false;
  region->states[page] = EXCLUSIVE;
  if (copy->flags & (DSM_IS_WRITER | DSM_WILL_WRITE)) return;
  copy->flags |= DSM_WILL_WRITE;
  copy->is_new_writer = true;
  add_to_batch(updates, upgrades, page);
}

int dsm_lost_with(const region_t *region, uint64_t page, bool write) {
  if (is_lost(region, page)) return region->owners[page] - LOST_WITH;
  return write && region->copies[page].flags & DSM_IS_FROZEN ? (int)dsm_directory_of(region->placement, page) : -1;
}

/* Request the missing access, with these flags of JOIN.  New copies start with at least these `uses`. */
static void request(updates_t *updates, struct run run, uint8_t flags, enum uses uses) {
  region_t *region = run.region;
  struct batch joins = {JOIN, flags, {region, 0, 0}}, upgrades = {UPGRADE, 0, {region, 0, 0}};
  struct run granted = {region, run.end, run.page};
  if (updates->status.is_paused && has_replicas(region)) return;
  for (uint64_t page = run.page; page < run.end; page++) {
    copy_t *copy = &region->copies[page];
    enum state state = region->states[page];
    if (state == INVALID && has_node(&updates->dead, dsm_directory_of(region->placement, page)) &&
        !is_lost(region, page))
      region->owners[page] = (uint16_t)(LOST_WITH + dsm_directory_of(region->placement, page));
    if (dsm_lost_with(region, page, flags & FOR_WRITING) >= 0) continue;
    if (copy->flags & DSM_AWAITS_DIRECTORY || (copy->flags & DSM_MUST_LEAVE && !has_access(region, page, false)))
      continue;
    region->has_moved_in_vain |= copy->flags & DSM_HAS_MOVED;
    if (state == INVALID) {
      region->states[page] = READING;
      copy->is_new_writer = flags & FOR_WRITING;
      dsm_note_return(updates, copy);
      if (flags & FOR_WRITING) copy->flags |= DSM_WILL_WRITE;
      if (copy->uses < uses) copy->uses = (uint8_t)uses;
      if (!copy->uses && page == run.page && flags & NEEDS_FIRST) copy->uses = NEEDED;
      add_to_batch(updates, &joins, page);
    } else if (state == DORMANT || (state == SHARED && flags & FOR_WRITING)) {
      if (state == DORMANT) dsm_note_use(copy);
      region->states[page] = SHARED;
      if (flags & FOR_WRITING || (copy->twin && !(copy->flags & DSM_IS_FROZEN)))
        make_writable(updates, &upgrades, page);
      if (page < granted.page) granted.page = page;
      granted.end = page + 1;
    }
  }
  send_batch(updates, &joins);
  send_batch(updates, &upgrades);
  if (granted.page < granted.end) dsm_grant(updates, granted);
}

uint64_t dsm_obtain(updates_t *updates, region_t *region, uint64_t page, uint64_t end, bool write) {
  request(updates, (struct run){region, page, end}, write ? FOR_WRITING : 0, NEEDED);
  while (page < end && has_access(region, page, write)) page++;
  return page;
}

/* ---- a new fault also requests the pages that read-ahead guesses ---- */

#define MOVED_BYTES 131072 /* a shorter window may be reading only the border of another node's part */

static bool is_claimed(const region_t *region, uint64_t page) {
  return page < region->pages && region->copies[page].flags & DSM_IS_CLAIMED;
}

/* Cut a window off before the first chunk for which the node has no memory. */
static struct run admitted(updates_t *updates, struct run window) {
  uint64_t end = window.page;
  while (end < window.end && dsm_has_memory(updates, (struct run){window.region, end, end + 1}, false))
    end = chunk_end(window.region, end, window.end);
  return (struct run){window.region, window.page, end};
}

static void request_window(updates_t *updates, struct run window, enum dsm_guess_kind kind, uint64_t page,
                           uint8_t flags) {
  const region_t *region = window.region;
  window = admitted(updates, window);
  if (kind == DSM_GUESS_UNTOUCHED) flags |= IF_UNTOUCHED;
  if (window.page == page) {
    bool may_move = (window.end - page) << region->page_shift >= MOVED_BYTES;
    /* A node that must evict pages could not drop the only copy. */
    if (may_move && kind != DSM_GUESS_MIXED && !(flags & FOR_WRITING) && !(region->paths_off & DSM_PATH_READ_AHEAD))
      flags |= MOVES;
    flags |= NEEDS_FIRST | (kind == DSM_GUESS_MIXED || kind == DSM_GUESS_VIEW ? 0 : WHILE_ALIKE);
  }
  request(updates, window, flags, kind == DSM_GUESS_SHARED ? NEEDED_AGAIN : kind == DSM_GUESS_VIEW ? NEEDED : GUESSED);
}

/* Faults on dormant pages show only that the chunk's other dormant pages are needed. */
static void wake_dormant(updates_t *updates, struct run chunk) {
  for (uint64_t end; chunk.page < chunk.end; chunk.page = end + 1) {
    for (end = chunk.page; end < chunk.end && chunk.region->states[end] == DORMANT;) end++;
    request(updates, (struct run){chunk.region, chunk.page, end}, 0, GUESSED);
  }
}

void dsm_obtain_around(updates_t *updates, region_t *region, uint64_t offset, bool write,
                       const struct dsm_view_bytes *view) {
  uint64_t page = offset >> region->page_shift;
  copy_t *copy = &region->copies[page];
  enum state state = region->states[page];
  bool is_in_flight = state == READING || state == LEAVING || copy->flags & DSM_AWAITS_DIRECTORY;
  if (is_in_flight || has_access(region, page, write)) return;
  copy->faults[write]++;
  struct dsm_miss miss = {.offset = offset,
                          .write = write,
                          .was_here = copy->version,
                          .may_be_untouched = is_claimed(region, page - 1) || is_claimed(region, page + 1),
                          .step = updates->status.acquires};
  if (view) miss.view = *view;
  struct dsm_guess guesses[DSM_MOST_GUESSES];
  uint32_t count = dsm_read_ahead(region->read_ahead, &miss, guesses);
  uint8_t flags = write ? FOR_WRITING : 0;
  bool is_included = count && guesses->kind != DSM_GUESS_CHUNK && guesses->page <= page && page < guesses->end;
  if (!is_included) request(updates, (struct run){region, page, page + 1}, flags, NEEDED);
  for (const struct dsm_guess *guess = guesses; guess < guesses + count; guess++) {
    struct run run = {region, guess->page, guess->end};
    if (guess->kind == DSM_GUESS_ROW) { /* testing whether they are in use costs a fault for each, so it can wait */
      if (dsm_has_memory(updates, run, write)) request(updates, run, flags, NEEDED_AGAIN);
    } else if (guess->kind != DSM_GUESS_CHUNK) {
      request_window(updates, run, guess->kind, page, flags);
    } else if (state == DORMANT) {
      wake_dormant(updates, run);
    } else {
      request(updates, run, flags, GUESSED);
    }
  }
}

/* ---- answers ---- */

/* The owner is leaving these pages.  If workers wait for the directory's answer, they can write without twins. */
static void await_move(updates_t *updates, struct run run) {
  for (uint64_t page = run.page; page < run.end; page++) {
    run.region->states[page] = DORMANT;
    run.region->copies[page].flags |= DSM_WILL_WRITE | DSM_AWAITS_DIRECTORY;
  }
  dsm_send(updates, dsm_directory_of(run.region->placement, run.page), dsm_about(UPGRADE, MOVES, run, updates->node),
           NULL, 0);
}

void dsm_on_data(updates_t *updates, struct input in) {
  struct run run = in.run;
  region_t *region = run.region;
  uint64_t zeros = in.header->node % PAYLOAD_BLOCKS * (uint64_t)DSM_BLOCK; /* before the payload */
  uint64_t at = (run.page << region->page_shift) + in.header->node * (uint64_t)DSM_BLOCK - zeros;
  uint64_t rest = (run.end << region->page_shift) - at, span = rest < PAYLOAD_BYTES ? rest : PAYLOAD_BYTES;
  bool is_wanted = true; /* after a death, another owner may send the pages again */
  for (uint64_t page = run.page; page < run.end; page++) is_wanted &= region->states[page] == READING;
  if (is_wanted && dsm_prepare(updates, run)) {
    uint64_t whole = (in.header->length + DSM_BLOCK - 1) / DSM_BLOCK * DSM_BLOCK;
    if (whole > in.header->length) {
      in.payload = memcpy(updates->buffer, in.payload, in.header->length);
      memset(updates->buffer + in.header->length, 0, whole - in.header->length);
    }
    if (zeros) updates->host.store(region, at, NULL, zeros);
    if (whole) updates->host.store(region, at + zeros, in.payload, whole);
    if (zeros + whole < span) updates->host.store(region, at + zeros + whole, NULL, span - zeros - whole);
  }
  if (span < rest) return;
  dsm_send(updates, dsm_directory_of(region->placement, run.page), dsm_about(JOINED, 0, run, in.sender), NULL, 0);
  if (!is_wanted) return;
  for (uint64_t page = run.page; page < run.end; page++) {
    region->states[page] = SHARED;
    clear_costs(&region->copies[page]);
    region->copies[page].version++;
    note_received(&region->copies[page]);
  }
  dsm_settle_early_changes(updates, run, in.sender, in.header);
  for (uint64_t page = run.page; page < run.end; page++) {
    if (region->copies[page].flags & DSM_MUST_LEAVE) {
      region->states[page] = DORMANT;
    } else if (in.header->flags & FOR_WRITING) {
      dsm_make_twin(updates, region, page);
      region->states[page] = EXCLUSIVE;
    }
  }
  if (in.header->flags & MOVES) await_move(updates, run);
  updates->status.counts.pages_in += run.end - run.page;
  updates->status.counts.bytes_in += (run.end - run.page) << region->page_shift;
  dsm_count_moved(region->tables, (run.end - run.page) << region->page_shift, true);
  dsm_grant(updates, run);
}

static void forget_copy(updates_t *updates, region_t *region, uint64_t page) {
  if (region->copies[page].twin) dsm_end_twin(updates, region, page);
  region->copies[page].flags &= DSM_IS_PINNED | DSM_HAS_MOVED | DSM_HAS_YIELDED | DSM_HAS_REGRETTED;
  region->states[page] = INVALID;
  updates->status.has_news = true;
}

void dsm_drop_copy(updates_t *updates, region_t *region, uint64_t page) {
  forget_copy(updates, region, page);
  if (!region->copies[page].uses) region->copies[page].uses = NEEDED;
  region->dropped++;
  updates->status.has_dropped = true;
}

void dsm_on_decline(updates_t *updates, struct input in) {
  struct run run = in.run;
  for (uint64_t page = run.page; page < run.end; page++) {
    if (run.region->states[page] != READING) continue;
    forget_copy(updates, run.region, page);
    if (in.header->flags & AWAITS_RETRY) run.region->copies[page].flags |= DSM_AWAITS_DIRECTORY;
  }
  dsm_settle_early_changes(updates, run, 0, NULL);
}

void dsm_on_retry(updates_t *updates, struct input in) {
  for (uint64_t page = in.run.page; page < in.run.end; page++)
    in.run.region->copies[page].flags &= ~DSM_AWAITS_DIRECTORY;
  updates->status.has_news = true;
}

/* A copy that no writer knows of would become stale.  Its frame stays, because workers may still have it mapped. */
void dsm_lose(updates_t *updates, region_t *region, uint64_t page, uint32_t node) {
  bool had_copy = has_copy(region, page);
  forget_copy(updates, region, page);
  if (had_copy) dsm_lower_page(updates, region, page, DORMANT);
  region->owners[page] = (uint16_t)(LOST_WITH + node);
}

void dsm_on_lost(updates_t *updates, struct input in) {
  struct run run = in.run;
  for (uint64_t page = run.page; page < run.end; page++) dsm_lose(updates, run.region, page, in.header->node);
  dsm_settle_early_changes(updates, run, 0, NULL);
}

/* ---- changes of the subscribers ---- */

static void make_private(updates_t *updates, region_t *region, uint64_t page) {
  copy_t *copy = &region->copies[page];
  copy->flags = (copy->flags & ~(DSM_IS_LEAVING | DSM_MUST_LEAVE)) | DSM_IS_PRIVATE;
  copy->is_new_writer = false;
  if (copy->twin) copy->twin->is_final = false;
  if (copy->twin && !tracks_changes(region)) dsm_end_twin(updates, region, page);
  region->states[page] = tracks_changes(region) && !copy->twin ? SHARED : EXCLUSIVE;
}

static bool fill(updates_t *updates, struct run run) {
  return !run.region->needs_filling || updates->host.prepare(run.region, run.page, run.end - run.page, true);
}

/* A node that reads an untouched page may be early for its writer.  One that writes may only be filling the array. */
static void claim(updates_t *updates, struct run run, bool for_writing) {
  region_t *region = run.region;
  if (!fill(updates, run)) return;
  for (uint64_t page = run.page; page < run.end; page++) {
    copy_t *copy = &region->copies[page];
    if (tracks_changes(region) && for_writing) dsm_make_twin(updates, region, page);
    make_private(updates, region, page);
    copy->flags |= DSM_IS_CLAIMED | DSM_IS_ONLY_AUTHOR | (region->has_recovered ? DSM_HAS_RECEIVED : 0);
    if (for_writing && copy->uses == NEEDED) copy->uses = GUESSED;
    if (region->has_homes) copy->uses = NEEDED_AGAIN;
    copy->version++;
  }
  dsm_grant(updates, run);
}

/* Another node asks for pages that no node has.  This one is their home, or has their backup.  It needs no twins,
 * because its workers get no access. */
static void keep_at_home(updates_t *updates, struct run run) {
  bool is_filled = fill(updates, run);
  for (uint64_t page = run.page; page < run.end; page++) {
    run.region->states[page] = is_filled ? DORMANT : READING;
    run.region->copies[page].uses = NEEDED_AGAIN;
  }
}

static void complete_leaving(updates_t *updates, struct run run) {
  for (uint64_t page = run.page; page < run.end; page++) {
    if (run.region->states[page] == LEAVING) dsm_drop_copy(updates, run.region, page);
  }
}

/* A LEAVE in flight may still succeed, so only its answer makes such a page private. */
static void keep_alone(updates_t *updates, struct run run, bool is_answer) {
  for (uint64_t page = run.page; page < run.end; page++) {
    if (!has_copy(run.region, page) || (!is_answer && run.region->states[page] == LEAVING)) continue;
    make_private(updates, run.region, page);
    forget_uses(&run.region->copies[page]);
  }
  dsm_grant(updates, run);
}

/* Another node begins to write.  Leave the pages that this node has not used since it began to share them. */
static void give_way(updates_t *updates, struct run run) {
  for (uint64_t page = run.page; page < run.end && !run.region->keeps_homes; page++) {
    if (run.region->states[page] == DORMANT && !run.region->copies[page].uses)
      dsm_unsubscribe(updates, run.region, page, page + 1);
  }
}

void dsm_on_members(updates_t *updates, struct input in) {
  struct run run = in.run;
  struct members members = {0};
  memcpy(&members, in.payload, in.header->length);
  nodes_t receivers, writers;
  for (uint32_t i = 0; i < DSM_NODE_WORDS; i++) {
    receivers.words[i] = members.words[i].subscribers;
    writers.words[i] = members.words[i].writers;
  }
  if (!has_node(&receivers, updates->node)) {
    complete_leaving(updates, run);
    return;
  }
  remove_node(&receivers, updates->node);
  bool is_owner = members.owner == updates->node;
  dsm_sets_assign(&run.region->receivers, run.region->pages, run.page, run.end, &receivers);
  for (copy_t *copy = run.region->copies + run.page; copy < run.region->copies + run.end; copy++) {
    copy->flags =
        (copy->flags & ~(DSM_WILL_WRITE | DSM_AWAITS_DIRECTORY)) | DSM_IS_WRITER | (is_owner ? DSM_IS_OWNER : 0);
  }
  updates->status.has_news = true;
  if (in.header->flags & IS_UNTOUCHED && in.header->flags & IS_KEPT) {
    keep_at_home(updates, run);
  } else if (in.header->flags & IS_UNTOUCHED) {
    claim(updates, run, in.header->flags & FOR_WRITING);
  } else if (is_empty(&receivers)) {
    keep_alone(updates, run, in.header->flags & IS_KEPT);
  } else if (in.header->node != updates->node) {
    header_t marker = dsm_about(MARKER, 0, run, in.header->node);
    marker.request = in.header->request;
    if (in.header->flags & IS_JOIN && is_owner) dsm_begin_transfer(updates, in.header, run, &writers);
    if (in.header->flags & IS_JOIN && !is_owner) dsm_send(updates, (uint32_t)members.owner, marker, NULL, 0);
    if (in.header->flags & FOR_WRITING) give_way(updates, run);
  }
}

/* ---- leaving ---- */

/* Ordering rule 60: a comparison after the revocation is the last one.  If it finds nothing, it needs no release. */
static void end_unchanged_twin(updates_t *updates, region_t *region, uint64_t page) {
  const copy_t *copy = &region->copies[page];
  if (!copy->twin || !copy->twin->idle || !(copy->flags & DSM_IS_WRITER)) return;
  if (dsm_differs(copy->twin)) {
    copy->twin->idle = 0; /* the next pass need not compare it again */
  } else {
    dsm_end_twin(updates, region, page);
  }
}

/* Ordering rule 62.  Returns true if the run has no further page to leave. */
static bool leave(updates_t *updates, struct run run, enum dsm_progress *progress) {
  bool is_awaited = updates->status.is_watched || run.region->copies[run.page].flags & DSM_HAS_MOVED;
  struct batch batch = {LEAVE, is_awaited ? 0 : IS_UNHURRIED, {run.region, 0, 0}};
  bool is_done = true;
  for (uint64_t page = run.page; page < run.end; page++) {
    copy_t *copy = &run.region->copies[page];
    if (!(copy->flags & DSM_IS_LEAVING)) continue;
    bool is_arriving = run.region->states[page] == READING;
    if (is_arriving || !updates->host.is_revoked(run.region, page, 1, DSM_NONE)) {
      if (!is_arriving) *progress = DSM_AWAITS_WORKERS;
      is_done = false;
      continue;
    }
    end_unchanged_twin(updates, run.region, page);
    if (copy->twin || (copy->flags & DSM_IS_WRITER && !is_page_released(updates, copy))) {
      bool awaits_round = !copy->twin && updates->round.stage != NO_ROUND && !updates->status.is_watched;
      if (updates->status.released == updates->release.requested && !awaits_round) dsm_request_release(updates, true);
      is_done = false;
    } else {
      copy->flags &= ~DSM_IS_LEAVING;
      updates->status.has_news = true;
      if (copy->flags & DSM_IS_PRIVATE) continue; /* only its twin had to end */
      run.region->states[page] = LEAVING;
      add_to_batch(updates, &batch, page);
    }
  }
  send_batch(updates, &batch);
  return is_done;
}

enum dsm_progress dsm_advance_leaving(updates_t *updates) {
  enum dsm_progress progress = DSM_IDLE;
  if (!updates->status.is_paused) REMOVE_IF(run, updates->leaving, leave(updates, *run, &progress));
  return progress;
}

nodes_t dsm_receivers_of(const region_t *region, uint64_t page) { return set_at(&region->receivers, page); }
