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

/* A service thread sleeps with a short slice.  In a burst of commands, it gets the default one, so that it can poll. */
struct dsm_burst {
  uint32_t length; /* recent commands; a long pause halves it */
  enum {
    DSM_SLICE_FIXED, /* the kernel cannot shorten it, as before Linux 6.12 */
    DSM_SLICE_SHORT,
    DSM_SLICE_ON_TRIAL, /* the default slice, but polling has yet to find a command */
    DSM_SLICE_DEFAULT
  } slice;
};

/* Shorten the slice of the calling service thread. */
struct dsm_burst dsm_burst_init(void);
/* The service thread has run commands, this long after the previous ones. */
void dsm_burst_count(struct dsm_burst *burst, uint64_t pause_ns);
/* The service thread is about to sleep. */
void dsm_burst_end(struct dsm_burst *burst);
/* The manager has had no work for this long. */
void dsm_priority_paused(struct dsm_priority *priority, uint64_t pause_ns);
void dsm_priority_raise(struct dsm_priority *priority);
void dsm_priority_restore(struct dsm_priority *priority);
/* True if the socket's latest packet was handled on a processor that this thread may not use.  So a sender on this
 * machine runs elsewhere, as the nodes of `dsm run` do. */
bool dsm_arrives_elsewhere(int socket_fd);
/* True if this thread may use only one processor, and the socket's peer is on this host and has just run there. */
bool dsm_shares_one_processor(int socket_fd);

#endif
