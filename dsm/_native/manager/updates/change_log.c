/* Makes all copies agree on a byte that nodes have changed in a race.
 *
 * Changes of one byte arrive in order if the program has no race.  Otherwise, nodes could get them in different orders,
 * and disagree about the byte from then on.  So each node logs which bytes the latest changes have covered, and a
 * change never replaces one with a higher timestamp (ordering rule 71).
 */
#include "manager/updates/state.h"

#define LOG_ENTRIES 4096 /* 2 MiB; enough for the changes of 16 MiB that overtake another one */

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
  const char *following = (const char *)&updates->log[(updates->logged + 2) % LOG_ENTRIES];
  for (size_t at = 0; at < sizeof *added; at += 64) __builtin_prefetch(following + at, 1);
  added->region = region->number;
  added->previous = previous ? copy->change : 0;
  added->highest = highest;
  added->change.stamp = stamp;
  added->change.block = block;
  copy->change = updates->logged;
  return &added->change;
}

const uint64_t *dsm_log_entry(updates_t *updates, region_t *region, const uint8_t *entry, uint64_t stamp) {
  uint32_t block = dsm_entry_block(entry);
  uint64_t *mask = log_change(updates, region, block, stamp)->mask;
  dsm_read_entry(entry, &block, mask, NULL);
  return mask;
}

bool dsm_find_later_changes(const updates_t *updates, const region_t *region, uint64_t block, uint64_t stamp,
                            uint64_t *mask) {
  uint64_t page = page_of_block(region, block);
  bool is_found = false;
  EACH_CHANGE_AFTER(it, updates, region, page, stamp) {
    if (it->change.block != block || it->change.stamp <= stamp) continue;
    for (uint32_t i = 0; i < MASK_WORDS; i++) mask[i] = (is_found ? mask[i] : 0) | it->change.mask[i];
    is_found = true;
  }
  return is_found;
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

void dsm_on_changes(updates_t *updates, struct input in) {
  struct run run = in.run;
  struct change change;
  for (uint32_t at = 0; at < in.header->length; at += sizeof change) {
    memcpy(&change, in.payload + at, sizeof change);
    uint64_t page = page_of_block(run.region, change.block);
    if (page >= run.page && page < run.end && run.region->states[page] == READING)
      *log_change(updates, run.region, change.block, change.stamp) = change;
  }
}
