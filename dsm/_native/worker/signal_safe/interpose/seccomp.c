/* The seccomp filter that traps system calls on regions, and the SIGSYS handler that completes them (bounce.c).
 *
 * The filter sees only registers.  So it covers the six calls that take the address of their buffer as an argument,
 * wherever they are made: in stdio, in a static library, or by a raw system call.  libc.c covers the vectored calls.
 *
 * A filter cannot be removed, and programs that this process executes inherit it without the handler.  One of them
 * would be killed if it had a buffer at a trapped address.  So a filter covers only the ranges of addresses around a
 * region, and a region outside of them gets another filter.  The ranges grow, so that few filters are needed.
 */
#include "worker/worker.h"

#include <linux/audit.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sys/prctl.h>
#include <sys/syscall.h>

#define TRAP_MARK 0x4453 /* arrives in si_errno, and tells our traps from those of other filters */
#define BY_SECCOMP 1     /* si_code of a trap */
#define PROBE_FD (-TRAP_MARK)
#define MAX_DOUBLINGS 7 /* ranges grow from 4 GiB to 512 GiB */

/* ---- the handler ---- */

#if defined(__x86_64__)
#define ARCHITECTURE AUDIT_ARCH_X86_64
#define REGISTERS gregs
static const int argument_registers[6] = {REG_RDI, REG_RSI, REG_RDX, REG_R10, REG_R8, REG_R9};
static const int result_register = REG_RAX;
#else
#define ARCHITECTURE AUDIT_ARCH_AARCH64
#define REGISTERS regs
static const int argument_registers[6] = {0, 1, 2, 3, 4, 5};
static const int result_register = 0;
#endif

/* It runs with the signal mask of the program, so that signals interrupt the call as usual. */
SIGNAL_SAFE void dsm_handle_trap(int signal, siginfo_t *info, void *context) {
  if (info->si_code != BY_SECCOMP || info->si_errno != TRAP_MARK) {
    dsm_chain_call(signal, info, context);
    return;
  }
  mcontext_t *machine = &((ucontext_t *)context)->uc_mcontext;
  uint64_t arguments[6];
  for (uint32_t i = 0; i < 6; i++) arguments[i] = (uint64_t)machine->REGISTERS[argument_registers[i]];
  machine->REGISTERS[result_register] = (int)arguments[0] == PROBE_FD ? 0 : dsm_bounce(info->si_syscall, arguments);
}

/* ---- the filter ---- */

#define LOAD(field) BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, field))
#define LOAD_HIGH_HALF(field) BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, field) + 4)
#define SKIP(test, value, if_true, if_false) BPF_JUMP(BPF_JMP | (test) | BPF_K, (value), (if_true), (if_false))
#define RETURN(action) BPF_STMT(BPF_RET | BPF_K, (action))

/* Trap calls if the high half of their buffer's address is between `first` and `last`. */
static int install(uint32_t first, uint32_t last) {
  struct sock_filter code[] = {
      /* Allow the call unless it is one of these six, which skip to the second part. */
      LOAD(arch),
      SKIP(BPF_JEQ, ARCHITECTURE, 0, 7),
      LOAD(nr),
      SKIP(BPF_JEQ, SYS_read, 6, 0),
      SKIP(BPF_JEQ, SYS_write, 5, 0),
      SKIP(BPF_JEQ, SYS_pread64, 4, 0),
      SKIP(BPF_JEQ, SYS_pwrite64, 3, 0),
      SKIP(BPF_JEQ, SYS_recvfrom, 2, 0),
      SKIP(BPF_JEQ, SYS_sendto, 1, 0),
      RETURN(SECCOMP_RET_ALLOW),

      /* Skip to the last line if the buffer is outside the range, or the call is the handler's own. */
      LOAD_HIGH_HALF(args[1]),
      SKIP(BPF_JGE, first, 0, 4),
      SKIP(BPF_JGT, last, 3, 0),
      LOAD_HIGH_HALF(args[0]),
      SKIP(BPF_JEQ, DSM_FILTER_PASS, 1, 0),
      RETURN(SECCOMP_RET_TRAP | TRAP_MARK),
      RETURN(SECCOMP_RET_ALLOW),
  };
  struct sock_fprog program = {.len = LENGTH(code), .filter = code};
  if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0) return -errno;
  /* Without SPEC_ALLOW, older kernels would slow the whole process down with a mitigation for Spectre. */
  uint32_t flags = SECCOMP_FILTER_FLAG_TSYNC | SECCOMP_FILTER_FLAG_SPEC_ALLOW;
  long result = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &program);
  if (result < 0 && errno == EINVAL) { /* gVisor lacks that flag */
    result = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_TSYNC, &program);
  }
  if (result > 0) return -EBUSY; /* another thread has a filter that this thread lacks */
  return result == 0 ? 0 : -errno;
}

/* Ask the kernel, because the filter may be inherited from the program that executed this one. */
static bool is_trapped(uint32_t first, uint32_t last) {
  while (first <= last && syscall(SYS_pread64, (long)PROBE_FD, (uint64_t)first << 32, 0L, 0L) == 0) first++;
  return first > last;
}

void dsm_filter_cover(uint64_t address, uint64_t end) {
  if (!load_ordered(&dsm_worker.bounces) || load_ordered(&dsm_worker.filter_error)) return;
  uint32_t first = (uint32_t)(address >> 32), last = (uint32_t)((end - 1) >> 32);
  dsm_chain_check(); /* the probe needs our handler */
  if (is_trapped(first, last)) return;
  uint32_t filters = atomic_fetch_add(&dsm_worker.filters, 1);
  uint32_t margin = (1u << (filters < MAX_DOUBLINGS ? filters : MAX_DOUBLINGS)) - 1;
  store_ordered(&dsm_worker.filter_error, install(first & ~margin, last | margin));
}

void dsm_syscalls_enable(int enabled) { store_ordered(&dsm_worker.bounces, enabled); }

int dsm_syscalls_state(void) {
  if (!load_ordered(&dsm_worker.bounces)) return 0;
  int error = load_ordered(&dsm_worker.filter_error);
  return error ? error : 1;
}
