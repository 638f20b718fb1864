/* The manager's watchdog thread.  build_shim.py passes these declarations to cffi. */
#ifndef DSM_WATCHDOG_H
#define DSM_WATCHDOG_H

#include <stdint.h>

/* Start the thread, once, from the main thread.  It runs until the process exits. */
int dsm_watchdog_start(uint64_t period_ns);
/* The event loop calls this once in each period. */
void dsm_watchdog_feed(void);
/* Close the connection to a node's watchdog, and take over the socket `fd` as the new one unless it is -1. */
int dsm_watchdog_connect(uint32_t node, int fd);
_Bool dsm_watchdog_is_connected(uint32_t node);
/* For how many periods a node's watchdog has been silent; -1 before its first report. */
int64_t dsm_watchdog_silence(uint32_t node);
/* Whether a node's watchdog has reported a busy loop since the last call. */
_Bool dsm_watchdog_take_busy(uint32_t node);

#endif
