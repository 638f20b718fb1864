/* The values that the parties of a barrier bring to a round, for collective operations.
 *
 * A worker stores its value in the node control block, and arrives with DSM_WITH_VALUE as operand c.  Before a round
 * with values ends on a node, all of them are concatenated, in any order, in the barrier's *round buffer*.  The result
 * of each party's call then has the bit DSM_HAS_VALUES.
 *
 * The barriers of the job and of its groups carry values.  The manager gives each one a round buffer while the node has
 * it open.  That needs no lock: the next round cannot overwrite it until all its readers have arrived again.
 */
#ifndef DSM_VALUES_H
#define DSM_VALUES_H

#include <stdint.h>

enum { DSM_VALUE_BYTES = 16384, DSM_ROUND_BUFFERS_BYTES = 67108864 }; /* dsm/base/limits.py */
#define DSM_WITH_VALUE 2u                                             /* dsm/protocol/wire/calls.py */
#define DSM_HAS_VALUES 0x80000000u

struct dsm_value {
  uint32_t length;
  uint8_t bytes[DSM_VALUE_BYTES];
};

struct dsm_round_buffer {
  uint32_t length;
  uint8_t bytes[];
};

struct dsm_local_barriers;

struct dsm_value *dsm_value_of(struct dsm_local_barriers *all, uint32_t worker);
struct dsm_round_buffer *dsm_round_buffer_at(struct dsm_local_barriers *all, uint32_t offset);
/* Append a worker's value to the `used` bytes at `to` if there is room.  Returns the new length. */
uint32_t dsm_value_append(struct dsm_local_barriers *all, uint32_t worker, uint8_t *to, uint32_t used, uint32_t room);
void dsm_round_buffer_write(struct dsm_round_buffer *buffer, uint32_t room, const void *values, uint32_t length);

/* For a worker (calls.c).  After it has stopped, the first does nothing and the second returns 0. */
void dsm_value_write(const char *value, uint32_t length);
uint32_t dsm_round_buffer_read(uint32_t offset, char *to, uint32_t room);

#endif
