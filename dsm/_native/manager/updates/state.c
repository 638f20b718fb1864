/* Helpers for all roles: allocating memory, finding regions, and sending messages. */
#include "manager/updates/state.h"

/* ---- memory ---- */

void *dsm_allocate(size_t bytes) {
  void *memory = aligned_alloc(64, (bytes + 63) / 64 * 64);
  if (!memory) dsm_die("dsm: cannot keep the pages of a release array coherent: the manager is out of memory\n");
  return memory;
}

/* ---- regions ---- */

region_t *dsm_update_region(const updates_t *updates, uint64_t number) {
  for (uint32_t low = 0, high = updates->regions.count; low < high;) {
    uint32_t middle = (low + high) / 2;
    region_t *region = updates->regions.at[middle];
    if (region->number == number) return region;
    if (region->number < number) {
      low = middle + 1;
    } else {
      high = middle;
    }
  }
  return NULL;
}

void dsm_extend_runs(runs_t *runs, region_t *region, uint64_t page) {
  struct run *last = runs->count ? &runs->at[runs->count - 1] : NULL;
  if (!last || last->region != region || last->end != page) *(last = APPEND(*runs)) = (struct run){region, page, page};
  last->end++;
}

bool dsm_has_memory(updates_t *updates, struct run run, bool with_twins) {
  return !run.region->is_gated || updates->host.admit(run.region, run.page, run.end - run.page, with_twins);
}

bool dsm_prepare(updates_t *updates, struct run run) {
  if (run.region->has_failed) return false;
  return dsm_has_memory(updates, run, false) || updates->host.prepare(run.region, run.page, run.end - run.page, false);
}

/* ---- sending ---- */

header_t dsm_about(enum kind kind, uint8_t flags, struct run run, uint32_t node) {
  return (header_t){.kind = (uint8_t)kind,
                    .flags = flags,
                    .node = (uint16_t)node,
                    .region = run.region->number,
                    .count = (uint32_t)(run.end - run.page),
                    .page = run.page};
}

void dsm_enqueue(updates_t *updates, uint32_t sender, const header_t *header, const void *payload) {
  uint8_t *copy = header->length ? memcpy(dsm_allocate(header->length), payload, header->length) : NULL;
  *APPEND(updates->inbox) = (struct message){sender, *header, copy};
}

void dsm_send(updates_t *updates, uint32_t node, header_t header, const void *payload, uint32_t length) {
  header.family = DSM_FAMILY_UPDATES;
  header.length = length;
  /* Ordering rule 71: a node that joins again may still get a change that was meant for its earlier copy. */
  header.value = header.kind == MARKER ? settled_time(updates) : updates->time;
  if (node == updates->node) {
    dsm_enqueue(updates, node, &header, payload);
  } else if (!has_node(&updates->dead, node)) {
    updates->host.send(updates, node, &header, payload);
  }
}
