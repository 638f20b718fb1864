/* The payload of DATA, from one node's frames to another's.  Both drivers of a manager call these functions. */
#include "manager/sequential/roles.h"

#define ZERO_BLOCK_BYTES 128

/* Most of a small array's page is zeros. */
static bool may_be_trimmed(uint32_t count, uint64_t bytes) { return count == 1 && bytes <= DSM_MAX_TRIMMED_BYTES; }

uint32_t dsm_prepare_payload(protocol_t *protocol, uint32_t count, const uint8_t *pages, uint32_t bytes) {
  static const uint8_t zeros[ZERO_BLOCK_BYTES];
  protocol->pages_out += count;
  protocol->bytes_out += bytes;
  if (!may_be_trimmed(count, bytes)) return bytes;
  while (bytes > sizeof zeros && !memcmp(pages + bytes - sizeof zeros, zeros, sizeof zeros)) bytes -= sizeof zeros;
  return bytes;
}

bool dsm_payload_fits(const region_t *region, uint32_t count, uint32_t length) {
  uint64_t bytes = (uint64_t)count * region->page_size;
  return length == bytes || (length < bytes && may_be_trimmed(count, bytes));
}

/* A worker may still be reading an expired copy, so its words must not be torn. */
static void write_frames(const region_t *region, int fd, uint64_t offset, const uint8_t *from, size_t bytes) {
  uint8_t *to = frame_of(region, 0) + offset;
  if (is_bounded(region)) {
    dsm_items_copy(to, (char *)from, bytes, true);
  } else if (fd < 0 || pwrite(fd, from, bytes, (off_t)offset) != (ssize_t)bytes) {
    memcpy(to, from, bytes);
  }
}

void dsm_store_payload(protocol_t *protocol, const region_t *region, int fd, const message_t *data,
                       const uint8_t *payload, uint32_t length, uint32_t skipped) {
  uint8_t padded[DSM_MAX_TRIMMED_BYTES];
  uint64_t size = region->page_size, start = data->page * size;
  if (length < size) {
    memset(padded + length, 0, size - length);
    payload = memcpy(padded, payload, length);
  }
  for (message_t run = *data; dsm_open_run(protocol, &run); run = part_of(data, end_of(&run), end_of(data))) {
    uint64_t low = dsm_max(run.page * size, start + skipped), high = end_of(&run) * size;
    if (low < high) write_frames(region, fd, low, payload + (low - start), high - low);
  }
}

void dsm_count_arrival(protocol_t *protocol, const region_t *region, uint32_t count) {
  uint64_t bytes = (uint64_t)count * region->page_size;
  protocol->pages_in += count;
  protocol->bytes_in += bytes;
  dsm_count_moved(region->tables, bytes, true);
}
