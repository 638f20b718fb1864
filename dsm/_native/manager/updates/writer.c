/* Releases: they compare the twins, and send the differences to the subscribers.
 *
 * A page stays writable and keeps its twin across releases, so a loop has no faults.  The twin ends when the page has
 * not changed for some releases: the node revokes write access, and compares the page one last time.  Revocations are
 * expensive, so it waits until enough twins are idle, or a few have been for long.
 *
 * Releases cover the whole node, and never overlap.  One is complete when each receiver has acknowledged its last
 * UPDATE, or is left to the barrier's round (rounds.c), and when the backups have its pages (backups.c).
 */
#include "manager/updates/state.h"

/* A twin ends after this many releases without a change, indexed by the page's `rewrites`.  The numbers can be high,
 * because a comparison costs a hundredth of a fault. */
static const uint16_t IDLE_RELEASES[] = {4, 16, 64, 256};
#define MOST_REWRITES (LENGTH(IDLE_RELEASES) - 1)

#define SLICE_ENTRIES 512   /* that can be in `slice` */
#define SLICE_BLOCKS 1024   /* compared for one slice, so that the manager stays responsive */
#define DIGESTED_BLOCKS 256 /* more would take about as long as sending a release */
#define SLICES_AT_ONCE 4    /* then the links send them, so that the receivers work at the same time */

/* ---- the list of twins ---- */

static int by_place(const void *left, const void *right) {
  const struct dsm_twin *a = *(struct dsm_twin *const *)left, *b = *(struct dsm_twin *const *)right;
  if (a->region != b->region) return a->region->number < b->region->number ? -1 : 1;
  return (a->page > b->page) - (a->page < b->page);
}

static bool free_if_ended(struct dsm_twin *twin) {
  if (twin->bytes) return false;
  free(twin);
  return true;
}

static void tidy_twins(updates_t *updates) {
  __auto_type twins = &updates->release.twins;
  REMOVE_IF(twin, *twins, free_if_ended(*twin));
  if (updates->release.has_new_twins && twins->count) qsort(twins->at, twins->count, sizeof *twins->at, by_place);
  updates->release.has_new_twins = false;
}

/* ---- comparing ---- */

/* The entries of one UPDATE for each receiver. */
struct slice {
  nodes_t receivers;
  uint32_t count, starts[SLICE_ENTRIES + 1]; /* in the node's `slice` */
  struct {
    const region_t *region;
    uint64_t page;
  } places[SLICE_ENTRIES];
};

/* The twin has been compared in full. */
static void review_twin(updates_t *updates, struct dsm_twin *twin) {
  region_t *region = twin->region;
  copy_t *copy = &region->copies[twin->page];
  if (twin->idle++ == 0) {
    copy->version++;
    copy->changed_in = (uint32_t)updates->release.started;
    dsm_note_change(copy);
    if (has_replicas(region)) dsm_extend_runs(&updates->release.unsaved, region, twin->page);
  }
  if (region->states[twin->page] != EXCLUSIVE) {
    if (twin->is_final) dsm_end_twin(updates, region, twin->page);
  } else if (twin->idle > IDLE_RELEASES[copy->rewrites] && !(copy->flags & DSM_IS_PINNED)) {
    updates->release.wasted += page_bytes(region) / DSM_BLOCK;
    if (!updates->release.ends_twins) return;
    copy->rewrites += copy->rewrites < MOST_REWRITES;
    dsm_lower_page(updates, region, twin->page, SHARED);
  }
}

/* Ordering rule 60: only a comparison that begins after the revocation can be the last one. */
static bool is_final(updates_t *updates, const struct dsm_twin *twin) {
  if (twin->region->states[twin->page] == EXCLUSIVE) return false;
  dsm_flush_revocation(updates);
  return updates->host.is_revoked(twin->region, twin->page, 1, DSM_READ);
}

static struct dsm_block block_of(const struct dsm_twin *twin, uint32_t index) {
  uint64_t at = (uint64_t)index * DSM_BLOCK;
  return (struct dsm_block){twin->region->frames + (twin->page << twin->region->page_shift) + at, twin->bytes + at};
}

/* The block that will be compared after this one, for prefetching. */
static struct dsm_block next_block(const updates_t *updates, const struct dsm_twin *twin, uint32_t index) {
  if (index + 1 < page_bytes(twin->region) / DSM_BLOCK) return block_of(twin, index + 1);
  struct dsm_twin *const *at = &updates->release.twins.at[updates->release.next];
  uint32_t left = updates->release.end - updates->release.next - 1;
  if (left >= 2) __builtin_prefetch(at[2]);
  return left && at[1]->bytes ? block_of(at[1], 0) : block_of(twin, index);
}

/* Ordering rule 71.  A dead node's last changes may have reached only other subscribers. */
static bool is_only_author(const updates_t *updates, const region_t *region, uint64_t page) {
  return region->copies[page].flags & DSM_IS_ONLY_AUTHOR && !tracks_changes(region) && is_empty(&updates->dead);
}

static void compare_block(updates_t *updates, struct slice *slice, struct dsm_twin *twin, uint32_t index) {
  region_t *region = twin->region;
  uint64_t block = (twin->page << (region->page_shift - DSM_BLOCK_SHIFT)) + index;
  uint8_t *out = updates->release.slice + slice->starts[slice->count], *entry = out + sizeof(struct entry_prefix);
  struct entry_prefix prefix = {.region = region->number, .width = is_only_author(updates, region, twin->page)};
  struct dsm_widths widths = widths_of(region, twin->page);
  if (prefix.width) widths.to_complete = &prefix.width;
  uint64_t bytes = dsm_diff_block(block_of(twin, index), next_block(updates, twin, index), widths, block, entry);
  if (!bytes) return;
  twin->idle = 0;
  region->copies[twin->page].changed_in = (uint32_t)updates->release.started;
  if (region->is_checked) dsm_note_entry(updates, region, entry);
  if (region->copies[twin->page].flags & DSM_IS_PRIVATE) return;
  memcpy(out, &prefix, sizeof prefix);
  dsm_log_entry(updates, region, entry, prefix.width ? 0 : stamp_of(updates->time, updates->node));
  nodes_t receivers = set_at(&region->receivers, twin->page);
  add_nodes(&slice->receivers, &receivers);
  slice->places[slice->count].region = region;
  slice->places[slice->count++].page = twin->page;
  slice->starts[slice->count] = (uint32_t)(entry + bytes - updates->release.slice);
}

/* Returns false if the next twin must wait for its directory. */
static bool fill_slice(updates_t *updates, struct slice *slice) {
  __auto_type release = &updates->release;
  uint64_t full = PAYLOAD_BYTES - sizeof(struct entry_prefix) - dsm_entry_max();
  for (uint32_t blocks = 0; release->next < release->end && blocks < SLICE_BLOCKS; blocks++) {
    if (slice->count == SLICE_ENTRIES || slice->starts[slice->count] > full) break;
    struct dsm_twin *twin = release->twins.at[release->next];
    if (twin->bytes) {
      if (!(twin->region->copies[twin->page].flags & DSM_IS_WRITER)) return false;
      if (!release->block) twin->is_final = is_final(updates, twin);
      compare_block(updates, slice, twin, release->block);
      if (++release->block < page_bytes(twin->region) / DSM_BLOCK) continue;
      review_twin(updates, twin);
    }
    release->next++;
    release->block = 0;
  }
  return true;
}

/* ---- sending ---- */

static void add_receiver(updates_t *updates, uint32_t node) {
  __auto_type release = &updates->release;
  if (has_node(&release->receivers, node)) return;
  add_node(&release->receivers, node);
  if (!release->is_counted || !has_node(&updates->round.parties, node) || !has_node(&release->acknowledgers, node))
    return;
  uint32_t count = 0;
  EACH_NODE(each, &updates->round.receivers) count++;
  if (count == DSM_MOST_COUNTED) return;
  add_node(&updates->round.receivers, node);
  add_node(&release->unconfirmed, node);
}

static void send_slice(updates_t *updates, const struct slice *slice, uint32_t node, bool is_last) {
  const uint8_t *all = updates->release.slice, *payload = all;
  uint32_t length = 0;
  for (uint32_t i = 0; i < slice->count; i++) {
    const uint64_t *plane = slice->places[i].region->receivers.planes[node / 64];
    if (!plane || !(plane[slice->places[i].page] >> node % 64 & 1)) continue;
    uint32_t start = slice->starts[i], bytes = slice->starts[i + 1] - start;
    if (!length) payload = all + start;
    if (payload != updates->buffer && payload + length != all + start)
      payload = memcpy(updates->buffer, payload, length);
    if (payload == updates->buffer) memcpy(updates->buffer + length, all + start, bytes);
    length += bytes;
  }
  bool is_counted = updates->release.is_counted && has_node(&updates->round.receivers, node);
  header_t header = {.kind = UPDATE, .request = is_counted ? updates->release.round : 0};
  if (is_last) header.flags = is_counted ? ENDS_ROUND : WANTS_ACK;
  if (is_last && !is_counted) add_node(&updates->status.awaited, node);
  dsm_send(updates, node, header, payload, length);
}

static bool is_congested(updates_t *updates) {
  EACH_NODE(node, &updates->release.receivers) {
    if (!has_node(&updates->dead, node) && updates->host.is_congested(updates, node)) return true;
  }
  return false;
}

/* Returns true if it can continue immediately. */
static bool release_slice(updates_t *updates) {
  __auto_type release = &updates->release;
  if (is_congested(updates)) return false;
  struct slice slice;
  slice.receivers = (nodes_t){0};
  slice.count = slice.starts[0] = 0;
  updates->time++;
  bool can_continue = fill_slice(updates, &slice), is_last = release->next == release->end;
  EACH_NODE(node, &slice.receivers) add_receiver(updates, node);
  nodes_t receivers = is_last ? release->receivers : slice.receivers;
  remove_nodes(&receivers, &updates->dead);
  EACH_NODE(node, &receivers) send_slice(updates, &slice, node, is_last);
  release->is_comparing = !is_last;
  return can_continue;
}

/* ---- releases ---- */

static void begin_release(updates_t *updates) {
  __auto_type release = &updates->release;
  tidy_twins(updates);
  release->settled_at = settled_time(updates);
  if (is_released(updates)) release->confirmed = release->started;
  release->started = release->requested;
  release->is_counted = !release->needs_acks && updates->round.stage == AWAITS_ROOT;
  release->round = updates->round.number;
  release->needs_acks = false;
  release->is_comparing = true;
  if (release->ends_twins) release->wasted = 0;
  release->ends_twins = release->wasted >= updates->status.tolerated_waste;
  release->sampled = release->next = release->block = 0;
  release->end = release->twins.count;
  release->receivers = (nodes_t){0};
  if (release->is_counted) return;
  /* Ordering rule 70.  An acknowledgement also covers the earlier updates on its link. */
  release->receivers = release->unconfirmed;
  release->unconfirmed = (nodes_t){0};
}

/* Ordering rule 25.  Call this only once the started release has all its acknowledgements. */
static bool awaits_backups(updates_t *updates) {
  struct dsm_update_status *status = &updates->status;
  if (updates->release.unsaved.count && !status->is_saving)
    status->is_saving = status->is_watched = status->has_news = true;
  return status->is_saving;
}

enum dsm_progress dsm_advance_release(updates_t *updates) {
  __auto_type release = &updates->release;
  for (uint32_t slices = 0; updates->status.released != release->requested && !updates->status.is_paused;) {
    if (updates->status.released == release->started) begin_release(updates);
    if (release->is_comparing) {
      if (slices++ == SLICES_AT_ONCE || dsm_advance_displacement(updates) == DSM_HAS_MORE) return DSM_HAS_MORE;
      if (dsm_is_displacing(updates) || !release_slice(updates)) break;
    } else if (is_empty(&updates->status.awaited) && !awaits_backups(updates)) {
      updates->status.released = release->started;
      updates->status.has_news = true;
      if (updates->leaving.count) return DSM_HAS_MORE;
    } else {
      break;
    }
  }
  return DSM_IDLE;
}

uint64_t dsm_request_release(updates_t *updates, bool needs_acks) {
  __auto_type release = &updates->release;
  if (!release->twins.count && is_released(updates)) return release->requested;
  release->needs_acks |= needs_acks;
  return release->requested = release->started + 1;
}

uint64_t dsm_release(updates_t *updates) { return dsm_request_release(updates, true); }

bool dsm_is_released(const updates_t *updates, uint64_t ticket) { return updates->status.released >= ticket; }

/* New twins are the expensive part of a release, because they may displace subscribers. */
void dsm_release_early(updates_t *updates) {
  if (updates->release.has_new_twins) dsm_release(updates);
}

/* Other nodes' updates change the frame and its twin alike, so they do not count. */
static uint64_t digest_twin(const struct dsm_twin *twin) {
  const volatile uint64_t *frame = (const void *)block_of(twin, 0).frame, *old = (const void *)twin->bytes;
  uint64_t digest = 0;
  for (uint64_t i = 0; i < page_bytes(twin->region) / sizeof *frame; i++) digest += (frame[i] - old[i]) * (2 * i + 1);
  return digest;
}

uint64_t dsm_digest_changes(const updates_t *updates) {
  uint64_t digest = 0, blocks = 0;
  EACH(twin, updates->release.twins) {
    if (!(*twin)->bytes || (*twin)->idle > IDLE_RELEASES[0]) continue;
    if (dsm_differs(*twin)) digest = 3 * digest + digest_twin(*twin);
    if ((blocks += page_bytes((*twin)->region) / DSM_BLOCK) >= DIGESTED_BLOCKS) break;
  }
  return digest;
}

void dsm_on_ack(updates_t *updates, struct input in) {
  remove_node(&updates->status.awaited, in.sender);
  add_node(&updates->release.acknowledgers, in.sender);
}
