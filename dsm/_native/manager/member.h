/* The manager's record of an attached worker. */
#ifndef DSM_MEMBER_H
#define DSM_MEMBER_H

#include "common/shared.h"
#include "manager/paths.h"
#include "shim.h"

struct dsm_member {
  struct dsm_worker_control_block *control_block; /* NULL: there is no such worker */
  uint64_t done_seen;                             /* commands_done when it was last reported */
  uint64_t uses_seen;
  int nudge_fd; /* wakes the worker's service thread */
};

struct dsm_member *dsm_control_block_member(struct dsm_control_block *control_block, uint32_t worker);
/* NULL if there is no such worker. */
struct dsm_worker_control_block *dsm_control_block_worker(struct dsm_control_block *control_block, uint32_t worker);
struct dsm_node_control_block *dsm_control_block_node(struct dsm_control_block *control_block);

/* True if the runs [a, b) of an announcement lie in the worker's control block. */
static inline bool dsm_has_valid_runs(const struct dsm_event *announcement) {
  return announcement->a <= announcement->b && announcement->b <= DSM_ANNOUNCED_RUNS;
}

#endif
