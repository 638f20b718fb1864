/* The priority of the manager's thread.  priority.c explains when it changes. */
#ifndef DSM_PRIORITY_H
#define DSM_PRIORITY_H

#include <stdbool.h>
#include <stdint.h>

/* Starts as zeros. */
struct dsm_priority {
  uint32_t countdown;   /* short pauses until the latest long one is forgotten */
  uint32_t long_pauses; /* since `countdown` was last 0 */
  bool is_raised;
  bool has_nice; /* the nice value was lowered too */
};

/* The manager has had no work for this long. */
void dsm_priority_paused(struct dsm_priority *priority, uint64_t pause_ns);
void dsm_priority_restore(struct dsm_priority *priority);
/* Let this thread preempt a computing one when it wakes up.  False if the kernel cannot (before Linux 6.12). */
bool dsm_shorten_slice(void);
/* True if the socket's latest packet was handled on a processor that this thread may not use.  So a sender on this
 * machine runs elsewhere, as the nodes of `dsm run` do. */
bool dsm_arrives_elsewhere(int socket_fd);
/* True if this thread may use only one processor, and the socket's peer is on this host and has just run there. */
bool dsm_shares_one_processor(int socket_fd);

#endif
