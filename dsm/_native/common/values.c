/* See values.h. */
#include "common/values.h"
#include "common/shared.h"

struct dsm_value *dsm_value_of(struct dsm_local_barriers *all, uint32_t worker) { return &all->values[worker]; }

struct dsm_round_buffer *dsm_round_buffer_of(struct dsm_local_barriers *all) { return &all->round_buffer; }

uint32_t dsm_value_append(struct dsm_local_barriers *all, uint32_t worker, uint8_t *to, uint32_t used, uint32_t room) {
  uint32_t length = *(volatile uint32_t *)&all->values[worker].length; /* another process can change it */
  if (length > DSM_VALUE_BYTES || length > room - used) return used;
  memcpy(to + used, all->values[worker].bytes, length);
  return used + length;
}

void dsm_round_buffer_write(struct dsm_local_barriers *all, const void *values, uint32_t length) {
  if (length > DSM_ROUND_BYTES) length = 0;
  memcpy(all->round_buffer.bytes, values, length);
  all->round_buffer.length = length;
}
