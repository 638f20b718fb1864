/* Stores the changes that other nodes send, in the frames and in their twins, and acknowledges them. */
#include "manager/updates/state.h"

/* If compiled code stores parts of elements, a race for one element drops a part.  So Python reports the first race. */
static bool reports_races(const region_t *region, uint64_t page) {
  struct dsm_widths widths = widths_of(region, page);
  uint8_t bits = *widths.of_page | *widths.of_zone;
  return bits && !(bits & 1) && !region->has_raced && !region->is_checked;
}

/* `width` is that of the entry's prefix. */
static void store_entry(updates_t *updates, region_t *region, const uint8_t *entry, uint32_t width, uint64_t stamp) {
  uint64_t block = dsm_entry_block(entry), page = page_of_block(region, block), later[MASK_WORDS];
  dsm_prepare(updates, (struct run){region, page, page + 1});
  const struct dsm_twin *twin = region->copies[page].twin;
  uint8_t *frame = region->frames + block * DSM_BLOCK, whole[DSM_ENTRY_BYTES];
  uint8_t *original = twin ? twin->bytes + block * DSM_BLOCK % page_bytes(region) : NULL;
  if (width) stamp = 0;
  if (width > 1) {
    dsm_complete_entry(entry, width, twin ? original : frame, whole);
    entry = whole;
  }
  const uint64_t *kept = dsm_find_later_changes(updates, region, block, stamp, later) ? later : NULL;
  const uint64_t *mask = dsm_log_entry(updates, region, entry, stamp);
  int raced = (kept || twin) && reports_races(region, page) ? dsm_find_race(entry, mask, kept, frame, original) : -1;
  if (raced >= 0) {
    region->race_offset = block * DSM_BLOCK + (uint64_t)raced;
    region->has_raced = updates->status.has_raced = true;
  }
  bool is_writable = twin || region->states[page] == EXCLUSIVE; /* a twin outlives the revocation (rule 60) */
  if (twin && region->is_checked) {
    dsm_store_checked(updates, region, entry, kept);
  } else {
    dsm_store_entry(entry, kept, frame, original, is_writable);
  }
  region->copies[page].version++;
  note_received(&region->copies[page]);
}

/* Ordering rule 63. */
static void acknowledge(updates_t *updates, uint32_t node) {
  struct peer *peer = &updates->peers[node];
  if (!peer->is_owed_ack || peer->early) return;
  peer->is_owed_ack = false;
  add_node(&updates->round.acknowledged, node);
  dsm_send(updates, node, (header_t){.kind = ACK}, NULL, 0);
}

bool dsm_is_valid_update(const updates_t *updates, const uint8_t *payload, uint32_t length) {
  struct entry_prefix prefix;
  for (uint64_t at = 0, bytes; at < length; at += sizeof prefix + bytes) {
    if (length - at < sizeof prefix) return false;
    memcpy(&prefix, payload + at, sizeof prefix);
    if (prefix.unused || prefix.width > 8 || prefix.width & (prefix.width - 1)) return false;
    const uint8_t *entry = payload + at + sizeof prefix;
    if (!(bytes = dsm_check_entry(entry, length - at - sizeof prefix))) return false;
    const region_t *region = dsm_update_region(updates, prefix.region);
    if (region && page_of_block(region, dsm_entry_block(entry)) >= region->pages) return false;
  }
  return true;
}

void dsm_on_update(updates_t *updates, struct input in) {
  uint64_t stamp = stamp_of(in.header->value, in.sender);
  struct entry_prefix prefix;
  region_t *region = NULL;
  for (uint64_t at = 0, bytes; at < in.header->length; at += sizeof prefix + bytes) {
    memcpy(&prefix, in.payload + at, sizeof prefix);
    const uint8_t *entry = in.payload + at + sizeof prefix;
    bytes = dsm_entry_bytes(entry);
    if (!region || region->number != prefix.region) region = dsm_update_region(updates, prefix.region);
    uint64_t page = region ? page_of_block(region, dsm_entry_block(entry)) : 0;
    if (!region || region->states[page] == INVALID || is_lost(region, page)) continue;
    dsm_count_moved(region->tables, bytes, false);
    if (region->states[page] != READING) {
      store_entry(updates, region, entry, prefix.width, stamp);
      dsm_count_update(updates, region, page, sizeof prefix + bytes, in);
    } else {
      uint8_t *copy = memcpy(dsm_allocate(bytes), entry, bytes);
      *APPEND(updates->early_changes) =
          (struct early_change){region, in.sender, in.header->request, prefix.width, stamp, copy};
      updates->peers[in.sender].early++;
    }
  }
  if (in.header->flags & WANTS_ACK) {
    updates->peers[in.sender].is_owed_ack = true;
    acknowledge(updates, in.sender);
  } else if (in.header->flags & ENDS_ROUND) {
    updates->peers[in.sender].ended_round = in.header->request;
    dsm_check_round(updates);
  }
}

void dsm_settle_early_changes(updates_t *updates, struct run run, uint32_t owner, const header_t *data) {
  uint32_t kept = 0;
  EACH(it, updates->early_changes) {
    uint64_t page = page_of_block(it->region, dsm_entry_block(it->entry));
    if (!overlaps(run, (struct run){it->region, page, page + 1})) {
      updates->early_changes.at[kept++] = *it;
      continue;
    }
    /* Ordering rule 63: the pages have their owner's earlier changes, those of the rounds that it has passed, and
     * perhaps later ones.  A later change of the owner can overtake them while this node is behind. */
    bool is_owners = data && it->sender == owner && it->stamp <= stamp_of(data->value, owner);
    bool is_included = is_owners || (data && precedes(it->round, data->request));
    if (it->region->states[page] == SHARED && !is_included)
      store_entry(updates, it->region, it->entry, it->width, it->stamp);
    free(it->entry);
    updates->peers[it->sender].early--;
    acknowledge(updates, it->sender);
  }
  updates->early_changes.count = kept;
}
