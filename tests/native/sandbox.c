/* Preloaded to imitate gVisor: SIGSEGV handlers see the error code 0 and the trap number TRAP. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <ucontext.h>

static struct sigaction wanted;

static void erase_details(int signal, siginfo_t *info, void *context) {
  greg_t *registers = ((ucontext_t *)context)->uc_mcontext.gregs;
  registers[REG_ERR] = 0;
  registers[REG_TRAPNO] = TRAP;
  wanted.sa_sigaction(signal, info, context);
}

int sigaction(int signal, const struct sigaction *action, struct sigaction *previous) {
  static __typeof__(sigaction) *real;
  if (!real) real = dlsym(RTLD_NEXT, "sigaction");
  struct sigaction before = wanted, wrapped;
  if (signal == SIGSEGV && action && action->sa_flags & SA_SIGINFO) {
    wanted = wrapped = *action;
    wrapped.sa_sigaction = erase_details;
    action = &wrapped;
  }
  int result = real(signal, action, previous);
  if (!result && previous && previous->sa_sigaction == erase_details) *previous = before;
  return result;
}
