/* Watching processes from background threads.  build_shim.py passes these declarations to cffi. */
#ifndef DSM_PROCESS_H
#define DSM_PROCESS_H

/* Start a detached thread with all signals blocked. */
int dsm_start_thread(void *(*run)(void *), void *argument);
/* The state letter in an open /proc/PID/stat, or 0 once all threads of the process have exited. */
char dsm_process_state(int stat_fd);
/* A substitute for pidfd_open: returns a socket that becomes readable when the process exits.  On success, it takes
 * over `stat_fd`, which is the process's /proc/PID/stat or -1. */
int dsm_watch_exit(int pid, int stat_fd);

#endif
