/* Ctrl-C during a fault that is waiting for memory or for another node.
 *
 * Python cannot raise KeyboardInterrupt while its main thread is in the fault handler, so the access has to fail.  A
 * failed access can leave invalid values behind.  Ctrl-C therefore cancels only a fault of the main thread that has
 * been stuck for a second.  If the fault ends in any other way, Python gets the signal afterwards.
 *
 * The waiting thread blocks SIGINT.  The signal either stays pending, or another thread receives it in our wrapper
 * around Python's handler.  A program that sets its own handler replaces the wrapper, which turns all this off.
 */
#include "worker/worker.h"

#include <sys/syscall.h>

#define SLICE_NS 100000000
#define STUCK_NS 1000000000u

static void (*python_handler)(int signal);
static struct sigaction wrapper;
/* While the main thread waits: the process id (so a forked child ignores it), negated after Ctrl-C.  Otherwise 0. */
static _Atomic int waiting;
static _Atomic bool has_arrived;

SIGNAL_SAFE static void handle_interrupt(int signal) {
  int pid = getpid(), found = pid;
  store_ordered(&has_arrived, true);
  if (!atomic_compare_exchange_strong(&waiting, &found, -pid) && found != -pid) python_handler(signal);
}

void dsm_watch_interrupts(void) {
  struct sigaction action;
  if (python_handler || sigaction(SIGINT, NULL, &action) != 0 || action.sa_flags & SA_SIGINFO) return;
  if (action.sa_handler == SIG_DFL || action.sa_handler == SIG_IGN) return;
  python_handler = action.sa_handler;
  wrapper = action;
  wrapper.sa_handler = handle_interrupt;
  dsm_wrap_interrupts();
}

void dsm_wrap_interrupts(void) {
  if (python_handler) sigaction(SIGINT, &wrapper, NULL);
}

int dsm_take_interrupt(void) { return atomic_exchange(&has_arrived, false); }

SIGNAL_SAFE static bool is_interruptible(const sigset_t *mask) {
  struct sigaction action;
  if (!mask || sigismember(mask, SIGINT) || dsm_thread_id() != (uint64_t)getpid()) return false;
  return sigaction(SIGINT, NULL, &action) == 0 && action.sa_handler == handle_interrupt;
}

SIGNAL_SAFE static bool take_pending_interrupt(void) {
  const uint64_t signals = UINT64_C(1) << (SIGINT - 1);
  const struct timespec no_wait = {0};
  return syscall(SYS_rt_sigtimedwait, &signals, NULL, &no_wait, DSM_KERNEL_MASK_BYTES) == SIGINT;
}

/* Waits for the answer, so that the request cannot hit a later fault in the same slot. */
SIGNAL_SAFE static void cancel_fault(uint32_t slot, uint32_t generation) {
  uint32_t status = 0;
  uint64_t result;
  int own = dsm_slot_take(&status);
  if (own < 0) return;
  const uint64_t abc[3] = {slot, 0, 0};
  dsm_slot_post((uint32_t)own, DSM_OP_CANCEL, 0, abc, 0);
  dsm_slot_wait((uint32_t)own, generation, -1, false, &status, &result);
  if (load_ordered(&dsm_worker.generation) == generation) dsm_slot_free((uint32_t)own);
}

SIGNAL_SAFE void dsm_wait_interruptibly(uint32_t slot, uint32_t generation, const sigset_t *mask, uint32_t *status,
                                        uint64_t *result) {
  if (!is_interruptible(mask)) {
    dsm_slot_wait(slot, generation, -1, false, status, result);
    return;
  }
  uint64_t stuck_at = dsm_now() + STUCK_NS;
  store_ordered(&waiting, getpid());
  while (!dsm_slot_wait(slot, generation, SLICE_NS, false, status, result)) {
    if (take_pending_interrupt()) store_ordered(&waiting, -getpid());
    if (load_ordered(&waiting) < 0 && dsm_now() >= stuck_at) cancel_fault(slot, generation);
  }
  if (atomic_exchange(&waiting, 0) < 0 && *status != DSM_STATUS_CANCELLED) raise(SIGINT);
}
