/* The owner of a page sends it to new subscribers.
 *
 * A new subscriber must get each change, either in the page or directly from its writer.  So each writer sends the
 * owner a MARKER when it learns of the subscriber.  The marker follows the writer's earlier changes on the same link,
 * and the owner sends the page only when it has all markers (ordering rule 59).
 */
#include "manager/updates/state.h"

#define BYTES_AT_ONCE 262144 /* then the link sends them, so that the receiver works at the same time */

static struct transfer *transfer_of(updates_t *updates, const header_t *header, struct run run) {
  EACH(it, updates->transfers) {
    if (it->serial == header->request && overlaps(it->run, run)) return it;
  }
  struct transfer *added = APPEND(updates->transfers);
  *added = (struct transfer){.run = run, .serial = header->request, .node = header->node, .time = UINT64_MAX};
  return added;
}

void dsm_on_marker(updates_t *updates, struct input in) {
  struct transfer *transfer = transfer_of(updates, in.header, in.run);
  add_node(&transfer->marked, in.sender);
  if (in.header->value < transfer->time) transfer->time = in.header->value;
}

static bool is_zero(const uint8_t *bytes, uint64_t count) { return !bytes[0] && !memcmp(bytes, bytes + 1, count - 1); }

/* A private page becomes shared, so its further changes must be found.  It needs a twin, unless workers lose write
 * access.  If it still has only zeros when another node wants to write to it, read-ahead has probably claimed it in
 * vain. */
static void share(updates_t *updates, region_t *region, uint64_t page, bool is_in_long_run, bool for_writing) {
  copy_t *copy = &region->copies[page];
  bool may_rest = !(copy->flags & DSM_IS_PINNED);
  bool is_guess = for_writing && copy->flags & DSM_IS_CLAIMED && !copy->uses;
  copy->flags &= ~(DSM_IS_PRIVATE | DSM_IS_CLAIMED);
  if (tracks_changes(region)) { /* it has a twin or is read-only already */
    bool is_unused = is_guess && is_zero(region->frames + (page << region->page_shift), page_bytes(region));
    if (!may_rest || !for_writing || !(is_in_long_run || is_unused)) return;
  } else if (!is_in_long_run || !may_rest) {
    dsm_make_twin(updates, region, page);
    if (!may_rest || !is_guess || !is_zero(copy->twin->bytes, page_bytes(region))) return;
    dsm_end_twin(updates, region, page);
  }
  dsm_lower_page(updates, region, page, for_writing ? DORMANT : SHARED);
}

/* A node that fills a new array may only be loading it for others.  So the pages that it has claimed move to the first
 * node that scans them, until the owner finds that it still needs such pages. */
static bool should_move(struct run run) {
  const region_t *region = run.region;
  bool should = !region->has_homes && !region->keeps_homes && !region->has_moved_in_vain;
  for (uint64_t page = run.page; should && page < run.end; page++)
    should = (region->copies[page].flags & (DSM_IS_CLAIMED | DSM_IS_PINNED)) == DSM_IS_CLAIMED;
  return should;
}

static void begin_move(updates_t *updates, struct transfer *transfer) {
  struct run run = transfer->run;
  transfer->flags = MOVES;
  for (uint64_t page = run.page; page < run.end; page++) run.region->copies[page].flags |= DSM_HAS_MOVED;
  dsm_unsubscribe(updates, run.region, run.page, run.end);
}

void dsm_begin_transfer(updates_t *updates, const header_t *header, struct run run, const nodes_t *writers) {
  struct transfer *transfer = transfer_of(updates, header, run);
  transfer->is_announced = true;
  transfer->flags = header->flags & FOR_WRITING;
  transfer->writers = *writers;
  add_node(&transfer->marked, updates->node);
  add_node(&transfer->marked, header->node);
  if (updates->time < transfer->time) transfer->time = updates->time;
  bool moves = header->flags & MOVES && should_move(run);
  for (uint64_t page = run.page; page < run.end; page++) {
    if (run.region->copies[page].flags & DSM_IS_PRIVATE)
      share(updates, run.region, page, is_long(run), header->flags & FOR_WRITING);
  }
  if (moves) begin_move(updates, transfer);
}

static nodes_t missing_markers(const updates_t *updates, const struct transfer *transfer) {
  nodes_t missing = transfer->writers;
  remove_nodes(&missing, &transfer->marked);
  remove_nodes(&missing, &updates->dead);
  return missing;
}

/* True if workers can change only those pages of a run that have twins, or are private again (ordering rule 60). */
static bool is_settled(updates_t *updates, struct run run) {
  region_t *region = run.region;
  if (region->states[run.page] == READING) return false; /* it could not be filled */
  for (uint64_t page = run.page, end; page < run.end; page = end + 1) {
    for (end = page; end < run.end && region->states[end] != EXCLUSIVE && !region->copies[end].twin;) end++;
    if (end > page && !updates->host.is_revoked(region, page, end - page, DSM_READ)) return false;
  }
  return true;
}

static uint64_t send_pages(updates_t *updates, const struct transfer *transfer) {
  struct run run = transfer->run;
  if (!dsm_prepare(updates, run)) return 0;
  dsm_send_changes(updates, transfer->node, run, transfer->time);
  uint64_t start = run.page << run.region->page_shift, total = (run.end - run.page) << run.region->page_shift;
  for (uint64_t at = 0; at < total; at += PAYLOAD_BYTES) {
    uint32_t length = total - at < PAYLOAD_BYTES ? (uint32_t)(total - at) : PAYLOAD_BYTES;
    dsm_load_settled(updates, run.region, start + at, start + at + length, updates->buffer);
    while (length && is_zero(updates->buffer + length - 256, 256)) length -= 256;
    uint32_t zeros = 0;
    while (zeros + DSM_BLOCK < length && is_zero(updates->buffer + zeros, DSM_BLOCK)) zeros += DSM_BLOCK;
    header_t header = dsm_about(DATA, transfer->flags, run, (uint32_t)((at + zeros) / DSM_BLOCK));
    header.request = *updates->round.latest;
    dsm_send(updates, transfer->node, header, updates->buffer + zeros, length - zeros);
  }
  updates->status.counts.pages_out += run.end - run.page;
  updates->status.counts.bytes_out += total;
  updates->status.counts.joins_served++;
  return total;
}

enum dsm_progress dsm_advance_transfers(updates_t *updates) {
  enum dsm_progress progress = DSM_IDLE;
  if (dsm_is_behind(updates)) return progress;
  uint32_t kept = 0;
  uint64_t sent = 0;
  EACH(it, updates->transfers) {
    if (has_node(&updates->dead, it->node) ||
        has_node(&updates->dead, dsm_directory_of(it->run.region->placement, it->run.page)))
      continue;
    nodes_t missing = missing_markers(updates, it);
    bool is_due = it->is_announced && is_empty(&missing) && !updates->host.is_congested(updates, it->node);
    if (is_due && sent >= BYTES_AT_ONCE) {
      progress = DSM_HAS_MORE;
    } else if (is_due && !is_settled(updates, it->run)) {
      if (!progress) progress = DSM_AWAITS_WORKERS;
    } else if (is_due) {
      sent += send_pages(updates, it);
      continue;
    }
    updates->transfers.at[kept++] = *it;
  }
  updates->transfers.count = kept;
  return progress;
}

int dsm_blocker_of(const updates_t *updates, const region_t *region, uint64_t page) {
  const struct run run = {(region_t *)region, page, page + 1};
  EACH(it, updates->transfers) {
    if (!overlaps(it->run, run)) continue;
    nodes_t missing = missing_markers(updates, it);
    return (int)(is_empty(&missing) ? updates->node : next_node(&missing, 0));
  }
  EACH(it, updates->joins) {
    if (overlaps(it->run, run)) return (int)it->owner;
  }
  uint32_t directory = dsm_directory_of(region->placement, page);
  return directory == updates->node ? -1 : (int)directory;
}
