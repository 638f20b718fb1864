/* The manager's record of an attached worker. */
#ifndef DSM_MEMBER_H
#define DSM_MEMBER_H

#include "shared.h"
#include "shim.h"

struct dsm_member {
  struct dsm_worker_control_block *control_block; /* NULL: there is no such worker */
  uint64_t done_seen;                             /* commands_done when it was last reported */
  uint64_t uses_seen;
  int nudge_fd; /* wakes the worker's service thread */
};

struct dsm_member *dsm_control_block_member(struct dsm_control_block *control_block, uint32_t worker);
void dsm_control_block_set_room(struct dsm_control_block *control_block, uint64_t bytes);
struct dsm_forecasts *dsm_control_block_forecasts(struct dsm_control_block *control_block);

#endif
