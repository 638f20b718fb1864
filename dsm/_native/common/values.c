/* See values.h. */
#include "common/values.h"
#include "common/shared.h"

struct dsm_value *dsm_value_of(struct dsm_local_barriers *all, uint32_t worker) { return &all->values[worker]; }

struct dsm_round_buffer *dsm_round_buffer_at(struct dsm_local_barriers *all, uint32_t offset) {
  return (void *)(all->round_buffers + offset);
}

uint32_t dsm_value_append(struct dsm_local_barriers *all, uint32_t worker, uint8_t *to, uint32_t used, uint32_t room) {
  uint32_t length = *(volatile uint32_t *)&all->values[worker].length; /* another process can change it */
  if (length > DSM_VALUE_BYTES || length > room - used) return used;
  memcpy(to + used, all->values[worker].bytes, length);
  return used + length;
}

void dsm_round_buffer_write(struct dsm_round_buffer *buffer, uint32_t room, const void *values, uint32_t length) {
  if (length > room) length = 0;
  memcpy(buffer->bytes, values, length);
  buffer->length = length;
}
