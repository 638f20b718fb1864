/* Stores the changes that other nodes send, in the frames and in their twins.
 *
 * Changes of one byte arrive in order if the program has no race.  Otherwise, nodes could get them in different orders,
 * and disagree about the byte from then on.  So each node logs which bytes the latest changes have covered, and a
 * change never replaces one with a higher timestamp (ordering rule 97).
 */
#include "updates/state.h"

#include <stdlib.h>

#define LOG_ENTRIES 4096 /* 2 MiB; enough for the changes of 16 MiB that overtake another one */
#define MASK_WORDS (DSM_BLOCK / 64)

/* ---- the log of changes ---- */

static struct logged_change *find_change(const updates_t *updates, const region_t *region, uint64_t page,
                                         uint32_t number) {
  if (!number || updates->logged - number >= LOG_ENTRIES) return NULL;
  struct logged_change *found = &updates->log[number % LOG_ENTRIES];
  return found->region == region->number && page_of_block(region, found->change.block) == page ? found : NULL;
}

/* The logged changes of a page, latest first, as long as one can have a higher stamp than `stamp`. */
#define EACH_CHANGE_AFTER(it, updates, region, page, stamp)                                          \
  for (struct logged_change *it = find_change(updates, region, page, (region)->copies[page].change); \
       it && it->highest > (stamp); it = find_change(updates, region, page, it->previous))

/* The caller fills in the mask. */
static struct change *log_change(updates_t *updates, region_t *region, uint64_t block, uint64_t stamp) {
  if (!updates->log) updates->log = dsm_allocate(LOG_ENTRIES * sizeof *updates->log);
  uint64_t page = page_of_block(region, block);
  copy_t *copy = &region->copies[page];
  const struct logged_change *previous = find_change(updates, region, page, copy->change);
  uint64_t highest = previous && previous->highest > stamp ? previous->highest : stamp;
  if (!++updates->logged) updates->logged++;
  struct logged_change *added = &updates->log[updates->logged % LOG_ENTRIES];
  added->region = region->number;
  added->previous = previous ? copy->change : 0;
  added->highest = highest;
  added->change.stamp = stamp;
  added->change.block = block;
  copy->change = updates->logged;
  return &added->change;
}

void dsm_log_entry(updates_t *updates, region_t *region, const uint8_t *entry, uint64_t stamp) {
  uint32_t block = dsm_entry_block(entry);
  dsm_read_entry(entry, &block, log_change(updates, region, block, stamp)->mask, NULL);
}

void dsm_send_changes(updates_t *updates, uint32_t node, struct run run, uint64_t time) {
  uint64_t stamp = stamp_of(time, DSM_NODES - 1);
  uint32_t length = 0;
  for (uint64_t page = run.page; page < run.end; page++) {
    EACH_CHANGE_AFTER(it, updates, run.region, page, stamp) {
      if (length + sizeof it->change > PAYLOAD_BYTES) {
        dsm_send(updates, node, dsm_about(CHANGES, 0, run, node), updates->buffer, length);
        length = 0;
      }
      memcpy(updates->buffer + length, &it->change, sizeof it->change);
      length += sizeof it->change;
    }
  }
  if (length) dsm_send(updates, node, dsm_about(CHANGES, 0, run, node), updates->buffer, length);
}

void dsm_on_changes(updates_t *updates, uint32_t sender, const header_t *header, struct run run,
                    const uint8_t *payload) {
  struct change change;
  for (uint32_t at = 0; at < header->length; at += sizeof change) {
    memcpy(&change, payload + at, sizeof change);
    uint64_t page = page_of_block(run.region, change.block);
    if (page >= run.page && page < run.end && run.region->states[page] == READING)
      *log_change(updates, run.region, change.block, change.stamp) = change;
  }
}

/* ---- storing ---- */

static void store_entry(updates_t *updates, region_t *region, const uint8_t *entry, uint64_t stamp) {
  uint64_t block = dsm_entry_block(entry), page = page_of_block(region, block), kept[MASK_WORDS];
  bool is_late = false;
  EACH_CHANGE_AFTER(it, updates, region, page, stamp) {
    if (it->change.block != block || it->change.stamp <= stamp) continue;
    for (uint32_t i = 0; i < MASK_WORDS; i++) kept[i] = (is_late ? kept[i] : 0) | it->change.mask[i];
    is_late = true;
  }
  dsm_log_entry(updates, region, entry, stamp);
  dsm_prepare(updates, (struct run){region, page, page + 1});
  const struct dsm_twin *twin = region->copies[page].twin;
  dsm_store_entry(entry, is_late ? kept : NULL, region->frames + block * DSM_BLOCK,
                  twin ? twin->bytes + block * DSM_BLOCK % page_bytes(region) : NULL);
  region->copies[page].version++;
}

/* Ordering rule 75. */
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
    const uint8_t *entry = payload + at + sizeof prefix;
    if (!(bytes = dsm_check_entry(entry, length - at - sizeof prefix))) return false;
    const region_t *region = dsm_update_region(updates, prefix.region);
    if (region && page_of_block(region, dsm_entry_block(entry)) >= region->pages) return false;
  }
  return true;
}

void dsm_on_update(updates_t *updates, uint32_t sender, const header_t *header, struct run run,
                   const uint8_t *payload) {
  uint64_t stamp = stamp_of(header->value, sender), counted = UINT64_MAX;
  struct entry_prefix prefix;
  region_t *region = NULL;
  for (uint64_t at = 0, bytes; at < header->length; at += sizeof prefix + bytes) {
    memcpy(&prefix, payload + at, sizeof prefix);
    const uint8_t *entry = payload + at + sizeof prefix;
    bytes = dsm_entry_bytes(entry);
    if (!region || region->number != prefix.region) {
      region = dsm_update_region(updates, prefix.region);
      counted = UINT64_MAX;
    }
    uint64_t page = region ? page_of_block(region, dsm_entry_block(entry)) : 0;
    if (!region || region->states[page] == INVALID || is_lost(region, page)) continue;
    if (region->states[page] != READING) {
      store_entry(updates, region, entry, stamp);
      if (page != counted) dsm_count_update(updates, region, counted = page, header->request);
    } else {
      uint8_t *copy = memcpy(dsm_allocate(bytes), entry, bytes);
      *ADD(updates->early_changes, struct early_change) =
          (struct early_change){region, sender, header->request, stamp, copy};
      updates->peers[sender].early++;
    }
  }
  if (header->flags & WANTS_ACK) {
    updates->peers[sender].is_owed_ack = true;
    acknowledge(updates, sender);
  } else if (header->flags & ENDS_ROUND) {
    updates->peers[sender].ended_round = header->request;
    dsm_check_round(updates);
  }
}

void dsm_settle_early_changes(updates_t *updates, struct run run, uint32_t round) {
  uint32_t kept = 0;
  EACH(struct early_change, it, updates->early_changes) {
    uint64_t page = page_of_block(it->region, dsm_entry_block(it->entry));
    if (!overlaps(run, (struct run){it->region, page, page + 1})) {
      *ITEM(updates->early_changes, struct early_change, kept++) = *it;
      continue;
    }
    /* Ordering rule 75: an owner that has passed a round has its changes, and perhaps later ones. */
    bool is_included = precedes(it->round, round);
    if (it->region->states[page] == SHARED && !is_included) store_entry(updates, it->region, it->entry, it->stamp);
    free(it->entry);
    updates->peers[it->sender].early--;
    acknowledge(updates, it->sender);
  }
  updates->early_changes.count = kept;
}
