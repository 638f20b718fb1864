/* The commands that workers have yet to acknowledge.  build_shim.py passes these declarations to cffi.
 *
 * A revocation is complete when each of its commands is acknowledged.  Python (access.py) and the fast path for pages
 * share one list, so either can complete a revocation that the other has begun.
 */
#ifndef DSM_COMMANDS_H
#define DSM_COMMANDS_H

#include <stdint.h>

struct dsm_awaited_command {
  int64_t token; /* of the revocation; never 0 */
  uint64_t worker, sequence;
};

/* Oldest first.  Starts as zeros. */
struct dsm_awaited_commands {
  struct dsm_awaited_command *at;
  uint32_t count, room;
};

void dsm_await_command(struct dsm_awaited_commands *commands, int64_t token, uint64_t worker, uint64_t sequence);
/* One acknowledgement covers all earlier commands of its worker. */
_Bool dsm_is_acknowledged(const struct dsm_awaited_command *command, uint64_t worker, uint64_t sequence);
/* Remove acknowledged commands until a revocation is complete, and return its token.  Repeat this until it returns 0.
 */
int64_t dsm_acknowledge(struct dsm_awaited_commands *commands, uint64_t worker, uint64_t sequence);
void dsm_awaited_commands_free(struct dsm_awaited_commands *commands);

#endif
