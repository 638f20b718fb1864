/* fast_sync.c, records.c and cell.h for test_delegation.py, with callbacks in place of slots and links. */
#include "manager/sync/fast_sync.c"

static void (*on_wake)(uint32_t worker, uint32_t slot, uint32_t status, uint64_t result);
static void (*on_send)(uint32_t node, const struct dsm_header *header);
static uint32_t reachable; /* a bit for each node */

void dsm_complete(struct dsm_control_block *control_block, uint32_t worker, uint32_t slot, uint32_t status,
                  uint64_t result) {
  on_wake(worker, slot, status, result);
}

bool dsm_path_reaches(const struct dsm_path *path, uint32_t node) { return reachable >> node & 1; }

void dsm_path_send(struct dsm_path *path, uint32_t node, const struct dsm_header *header, const void *payload) {
  if (dsm_path_reaches(path, node)) on_send(node, header);
}

uint64_t dsm_now(void) { return 0; }
void dsm_die(const char *message) { abort(); }
void dsm_futex_wake(_Atomic uint32_t *word) { abort(); }
void *dsm_map_file(int fd, uint64_t bytes, bool writable) { abort(); }

void surround(void *wake_callback, void *send_callback, uint32_t nodes) {
  on_wake = wake_callback;
  on_send = send_callback;
  reachable = nodes;
}

int offer_event(struct dsm_path *path, const struct dsm_event *event) { return on_event(path, event); }

int offer_message(struct dsm_path *path, uint32_t sender, const struct dsm_header *header) {
  return on_message(path, sender, header, NULL);
}

int try_cell(struct dsm_records *records, int acquires, uint32_t number, uint32_t worker, uint32_t token) {
  struct dsm_cell *cell = &records->control_block->cells[number % DSM_CELLS];
  uint64_t held = dsm_cell_word(number, DSM_CELL_HELD, (uint8_t)worker, token);
  return acquires ? dsm_cell_acquire(cell, number, held) : dsm_cell_release(cell, number, held) != 0;
}
