/* The program's own handlers for SIGSEGV and SIGSYS.
 *
 * Our two handlers must stay installed.  So calls of sigaction for these signals are redirected here (libc.c), and only
 * change a record.  A signal that is not ours goes to the recorded handler, which is called as the kernel would call
 * it.  If the program has no handler, the default action kills the process.
 *
 * Code that bypasses libc can still replace our handler.  The service thread notices such an *intruder* and installs
 * ours again.  The intruder then gets foreign signals first.  It regards our handler as its predecessor, so a signal
 * that it passes back goes on to the recorded handler.
 */
#include "worker/worker.h"

#include <sys/syscall.h>

#define REPEATS 64 /* after returning to the same fault this often, a handler is considered useless */
#define REPEAT_NS 200000000u

struct chain {
  struct sigaction ours;
  struct sigaction program;  /* what sigaction reports */
  struct sigaction intruder; /* SIG_DFL: no intruder */
};

static struct chain chains[2];
static _Atomic uint32_t locked;
static _Atomic int dying; /* the default action was installed */
static pid_t owner;       /* a child of vfork shares this memory, but has its own handlers */

THREAD_LOCAL uintptr_t intruder_frame; /* the stack frame that is calling the intruder; 0: none */
THREAD_LOCAL uint64_t last_address, last_ns;
THREAD_LOCAL uint32_t repeats;

SIGNAL_SAFE static struct chain *lock_chain(int signal, sigset_t *old) {
  dsm_block_signals(old);
  dsm_spin_lock(&locked);
  return &chains[signal == SIGSYS];
}

SIGNAL_SAFE static void unlock_chain(const sigset_t *old) {
  dsm_spin_unlock(&locked);
  dsm_restore_signals(old);
}

/* ---- installing handlers ---- */

void dsm_chain_reset(void) {
  owner = getpid();
  store_ordered(&locked, 0);
}

void dsm_chain_install(int signal, const struct sigaction *ours) {
  sigset_t old;
  struct chain *chain = lock_chain(signal, &old);
  owner = getpid();
  chain->ours = *ours;
  sigaction(signal, ours, &chain->program);
  unlock_chain(&old);
}

SIGNAL_SAFE int dsm_chain_sigaction(int signal, const struct sigaction *action, struct sigaction *previous) {
  if (getpid() != owner) return sigaction(signal, action, previous);
  sigset_t old;
  struct chain *chain = lock_chain(signal, &old);
  struct sigaction before = chain->program;
  if (action && action->sa_handler == chain->ours.sa_handler) {
    chain->intruder.sa_handler = SIG_DFL; /* it is restoring its predecessor */
  } else if (action) {
    chain->program = *action;
  }
  unlock_chain(&old);
  if (previous) *previous = before;
  return 0;
}

static void reinstall(int signal) {
  sigset_t old;
  struct sigaction found;
  struct chain *chain = lock_chain(signal, &old);
  if (!load_ordered(&dying) && sigaction(signal, NULL, &found) == 0 && found.sa_handler != chain->ours.sa_handler) {
    sigaction(signal, &chain->ours, &chain->intruder);
  }
  unlock_chain(&old);
}

void dsm_chain_check(void) {
  reinstall(SIGSEGV);
  reinstall(SIGSYS);
}

/* ---- calling them ---- */

/* After a fault, the instruction runs again and raises the signal again.  Any other signal must be sent again. */
SIGNAL_SAFE static void take_default(int signal, const siginfo_t *info) {
  store_ordered(&dying, 1);
  struct sigaction action = {.sa_handler = SIG_DFL};
  sigaction(signal, &action, NULL);
  if (signal != SIGSEGV || info->si_code <= 0) syscall(SYS_tgkill, getpid(), syscall(SYS_gettid), signal);
}

/* A handler may return without having repaired anything, as one written in Python does.  The thread would then fault
 * forever. */
SIGNAL_SAFE static bool repeats_too_often(const siginfo_t *info) {
  uint64_t now = dsm_now(), address = (uint64_t)info->si_addr;
  if (address != last_address || now - last_ns > REPEAT_NS) {
    last_address = address;
    last_ns = now;
    repeats = 0;
  }
  return ++repeats > REPEATS;
}

/* Call a handler with the signal mask that the kernel would have set. */
SIGNAL_SAFE static void call(const struct sigaction *action, int signal, siginfo_t *info, ucontext_t *context) {
  sigset_t mask, saved;
  sigemptyset(&mask);
  memcpy(&mask, &context->uc_sigmask, DSM_KERNEL_MASK_BYTES);
  sigorset(&mask, &mask, &action->sa_mask);
  if (!(action->sa_flags & SA_NODEFER)) sigaddset(&mask, signal);
  uint64_t instruction = dsm_instruction(context);
  pthread_sigmask(SIG_SETMASK, &mask, &saved);
  if (action->sa_flags & SA_SIGINFO) {
    action->sa_sigaction(signal, info, context);
  } else {
    action->sa_handler(signal);
  }
  pthread_sigmask(SIG_SETMASK, &saved, NULL);
  bool retries = signal == SIGSEGV && info->si_code > 0 && dsm_instruction(context) == instruction;
  if (retries && repeats_too_often(info)) take_default(signal, info);
}

SIGNAL_SAFE void dsm_chain_call(int signal, siginfo_t *info, void *context) {
  uintptr_t frame = (uintptr_t)__builtin_frame_address(0);
  if (frame >= intruder_frame) intruder_frame = 0; /* the intruder left with longjmp */
  sigset_t old;
  struct chain *chain = lock_chain(signal, &old);
  bool to_intruder = chain->intruder.sa_handler != SIG_DFL && !intruder_frame;
  struct sigaction *next = to_intruder ? &chain->intruder : &chain->program, action = *next;
  if (action.sa_flags & SA_RESETHAND) next->sa_handler = SIG_DFL;
  unlock_chain(&old);
  if (action.sa_handler == SIG_IGN && info->si_code <= 0) return; /* only a signal from a process can be ignored */
  if (action.sa_handler == SIG_IGN || action.sa_handler == SIG_DFL) {
    take_default(signal, info);
    return;
  }
  if (to_intruder) intruder_frame = frame;
  call(&action, signal, info, context);
  if (to_intruder) intruder_frame = 0;
}
