/* A memory protection key (pkeys(7)) that makes poison accessible only to threads with an error.
 *
 * Each thread has its own rights to a key, and by default none.  They are in the register PKRU, which the kernel
 * restores from the signal frame when a handler returns (Intel SDM 1, 13.5.7).
 */
#include "worker/worker.h"

#if defined(__x86_64__) && defined(__GLIBC__)

#include <cpuid.h>
#include <sys/mman.h>
#include <sys/syscall.h>

#define PKRU_COMPONENT 9
#define DESCRIPTION_AT 464 /* where the kernel describes the frame's XSAVE area */
#define PRESENT_AT 512     /* a bit for each component that is not in its initial state */

static _Atomic int key; /* 0 before the first use, and -1 if no key is available */
static uint32_t pkru_at;

SIGNAL_SAFE int dsm_pkey_grant(ucontext_t *context) {
  if (!key) {
    uint32_t size, unused[2];
    __cpuid_count(0xd, PKRU_COMPONENT, size, pkru_at, unused[0], unused[1]);
    key = size ? (int)syscall(SYS_pkey_alloc, 0, 0) : -1;
    /* A seccomp filter may allow one call but not the other. */
    if (key > 0 && syscall(SYS_pkey_mprotect, NULL, (size_t)0, PROT_NONE, key) != 0) key = -1;
  }
  uint8_t *area = (uint8_t *)context->uc_mcontext.fpregs;
  if (key <= 0 || !area) return 0;
  const struct _fpx_sw_bytes *description = (const void *)(area + DESCRIPTION_AT);
  if (description->magic1 != FP_XSTATE_MAGIC1) return 0;
  if (!((description->xstate_bv & *(uint64_t *)(area + PRESENT_AT)) >> PKRU_COMPONENT & 1)) return 0;
  *(uint32_t *)(area + pkru_at) &= ~(3u << 2 * key);
  return key;
}

__attribute__((target("pku"))) void dsm_pkey_revoke(void) {
  if (key > 0) __builtin_ia32_wrpkru(__builtin_ia32_rdpkru() | 1u << 2 * key);
}

#else

SIGNAL_SAFE int dsm_pkey_grant(ucontext_t *context) {
  (void)context;
  return 0;
}

void dsm_pkey_revoke(void) {}

#endif
