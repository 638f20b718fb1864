/* The state that all files of the worker share, and its lock. */
#include "worker/worker.h"

struct dsm_worker dsm_worker = {
    .mutex = PTHREAD_MUTEX_INITIALIZER,
    .next_expiry = DSM_NEVER,
};
struct dsm_python dsm_python;

void dsm_lock(sigset_t *old) {
  dsm_block_signals(old);
  pthread_mutex_lock(&dsm_worker.mutex);
}

void dsm_unlock(const sigset_t *old) {
  pthread_mutex_unlock(&dsm_worker.mutex);
  dsm_restore_signals(old);
}
