/* Lists the bytes that this node's workers change in a region that is checked for races (docs/internals/races.md).
 *
 * In such a region, a private page is writable only while it has a twin.  So a change shows either in a release's
 * comparison, or when another node's bytes overwrite it (ordering rule 75).
 */
#include "common/races.h"
#include "common/rows.h"
#include "manager/updates/state.h"

_Static_assert(DSM_PIECE_BYTES == DSM_BLOCK, "a piece must be within one block");

static struct dsm_change *add_change(updates_t *updates, const region_t *region) {
  *APPEND(updates->found.regions) = region->number;
  return APPEND(updates->found.changes);
}

void dsm_note_entry(updates_t *updates, const region_t *region, const uint8_t *entry) {
  struct dsm_change *change = add_change(updates, region);
  dsm_read_entry(entry, &change->block, change->mask, NULL);
}

/* Store the bytes of `values` that `change` names, in the frame and in its twin. */
static void replace(updates_t *updates, region_t *region, struct dsm_change *change, const uint64_t *values) {
  uint64_t at = (uint64_t)change->block * DSM_BLOCK;
  uint8_t *twin = region->copies[at >> region->page_shift].twin->bytes + at % page_bytes(region);
  if (dsm_replace_block((uint64_t *)(region->frames + at), (uint64_t *)twin, values, change->mask))
    *add_change(updates, region) = *change;
}

void dsm_store_checked(updates_t *updates, region_t *region, const uint8_t *entry, const uint64_t *kept) {
  struct dsm_change change;
  dsm_read_entry(entry, &change.block, change.mask, (uint8_t *)updates->found.values);
  for (uint32_t i = 0; kept && i < MASK_WORDS; i++) change.mask[i] &= ~kept[i];
  replace(updates, region, &change, updates->found.values);
}

void dsm_store_pieces(updates_t *updates, region_t *region, const struct dsm_piece *pieces, uint64_t count,
                      char *data) {
  for (const struct dsm_piece *piece = pieces; piece < pieces + count; piece++) {
    if (!region->copies[piece->offset >> region->page_shift].twin) {
      dsm_pieces_copy(piece, 1, (uint64_t)region->frames, data, true);
      continue;
    }
    struct dsm_change change;
    dsm_changes_in_rows(piece, 1, 0, &change);
    memcpy((uint8_t *)updates->found.values + piece->offset % DSM_BLOCK, data + piece->at, piece->count);
    replace(updates, region, &change, updates->found.values);
  }
}

uint64_t dsm_take_changes(updates_t *updates, uint32_t *number, struct dsm_change **changes) {
  __auto_type found = &updates->found;
  if (found->taken == found->changes.count) return found->taken = found->changes.count = found->regions.count = 0;
  const uint32_t *regions = &found->regions.at[found->taken];
  struct dsm_change *first = *changes = &found->changes.at[found->taken];
  uint32_t count = 1, most = found->changes.count - found->taken;
  while (count < most && regions[count] == *regions && first[count].block > first[count - 1].block) count++;
  found->taken += count;
  *number = *regions;
  return count;
}
