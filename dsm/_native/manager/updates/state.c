/* Helpers for all roles: allocating memory, finding regions, and sending messages. */
#include "manager/updates/state.h"

#include <stdlib.h>

/* ---- memory ---- */

static void *or_die(void *memory) {
  if (!memory) dsm_die("dsm: cannot keep the pages of a release array coherent: the manager is out of memory\n");
  return memory;
}

void *dsm_allocate(size_t bytes) { return or_die(aligned_alloc(64, (bytes + 63) / 64 * 64)); }

void *dsm_list_add(struct list *list, size_t size) {
  if (list->count == list->room) list->items = or_die(realloc(list->items, (list->room = 2 * list->room + 8) * size));
  return (char *)list->items + list->count++ * size;
}

void dsm_list_remove(struct list *list, void *item, size_t size) {
  char *end = (char *)list->items + --list->count * size;
  memmove(item, (char *)item + size, (size_t)(end - (char *)item));
}

/* ---- regions ---- */

region_t **dsm_region_position(const updates_t *updates, uint64_t number) {
  uint32_t low = 0, high = updates->regions.count;
  while (low < high) {
    uint32_t middle = (low + high) / 2;
    if ((*ITEM(updates->regions, region_t *, middle))->number < number) {
      low = middle + 1;
    } else {
      high = middle;
    }
  }
  return ITEM(updates->regions, region_t *, low);
}

region_t *dsm_update_region(const updates_t *updates, uint64_t number) {
  region_t **at = dsm_region_position(updates, number);
  return at != ITEM(updates->regions, region_t *, updates->regions.count) && (*at)->number == number ? *at : NULL;
}

void dsm_extend_runs(struct list *runs, region_t *region, uint64_t page) {
  struct run *last = runs->count ? ITEM(*runs, struct run, runs->count - 1) : NULL;
  if (!last || last->region != region || last->end != page)
    *(last = ADD(*runs, struct run)) = (struct run){region, page, page};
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
  *ADD(updates->inbox, struct message) = (struct message){sender, *header, copy};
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
