/* The manager's record of an attached worker. */
#ifndef DSM_MEMBER_H
#define DSM_MEMBER_H

#include "shared.h"
#include "shim.h"

struct dsm_member {
  struct dsm_worker_board *board; /* NULL: there is no such worker */
  uint64_t done_seen;             /* commands_done when it was last reported */
  uint64_t uses_seen;
  int nudge_fd; /* wakes the worker's service thread */
};

struct dsm_member *dsm_board_member(struct dsm_board *board, uint32_t worker);
struct dsm_forecasts *dsm_board_forecasts(struct dsm_board *board);

#endif
