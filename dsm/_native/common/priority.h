/* The priorities of the manager's thread and of service threads.  priority.c explains when they change. */
#ifndef DSM_PRIORITY_H
#define DSM_PRIORITY_H

#include <stdbool.h>
#include <stdint.h>

/* Starts as zeros. */
struct dsm_priority {
  uint32_t countdown;   /* short pauses until the latest long one is forgotten */
  uint32_t long_pauses; /* in close succession */
  bool is_raised;
  bool has_nice; /* the nice value was lowered too */
};

/* Shorten the slice of the calling service thread.  False if the kernel cannot, as before Linux 6.12. */
bool dsm_shorten_slice(void);
/* The manager has had no work for this long. */
void dsm_priority_paused(struct dsm_priority *priority, uint64_t pause_ns);
void dsm_priority_raise(struct dsm_priority *priority);
void dsm_priority_restore(struct dsm_priority *priority);
/* True if the socket's latest packet was handled on a processor that this thread may not use.  So a sender on this
 * machine runs elsewhere, as the nodes of `dsm run` do. */
bool dsm_arrives_elsewhere(int socket_fd);

#endif
