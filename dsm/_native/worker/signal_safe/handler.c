/* A page fault, from the signal to the mapped page.
 *
 * An instruction accesses a page that this process has not mapped, or writes to a page that it may only read.  The
 * kernel raises SIGSEGV and calls dsm_handle_fault, at the end of this file.  Read upwards from there:
 *
 *   1  serve_if_ours finds the region and whether the instruction read or wrote.  A fault outside all regions goes to
 *      the SIGSEGV handlers of other libraries (signal_chain.c).
 *   2  serve_fault checks the wanted table.  If another thread or worker has already asked for the page, the table
 *      grants the access: map_page maps the page, and the handler returns.
 *   3  Otherwise ask_manager posts the fault in a slot (slots.c) and waits.  The manager fetches the page into the
 *      region's frames, raises the page's wanted level, and answers.
 *   4  map_page maps the page as the wanted table now allows, together with some neighbours (neighbours.c).  The
 *      handler returns, and the kernel runs the instruction again.
 *
 * If the manager answers with an error, the thread gets a poisoned page and an exception (poison.c).  So does a thread
 * that writes to a region that is read-only for this process.  Meanwhile, the other threads may wait in this handler.
 *
 * Every function in this file is async-signal-safe.  The handler runs with every signal blocked, and on the thread's
 * alternate stack if it has one.
 */
#include "worker/signal_safe/access.h"
#include "worker/signal_safe/profile/timer.h"
#include "worker/signal_safe/races/sampler.h"
#include "worker/worker.h"

#include <setjmp.h>

#if defined(__aarch64__)
#include <asm/sigcontext.h>
#endif

struct fault {
  struct dsm_region *region;
  uint64_t address;
  uint64_t page;
  uint64_t ip;
  const sigset_t *mask;
  ucontext_t *context;
  uint32_t need; /* DSM_READ or DSM_WRITE */
};

/* ---- what the instruction did ---- */

#if defined(__x86_64__)

#define PAGE_FAULT_TRAP 14

/* The page fault's error code: bit 1 is a write, bit 4 an instruction fetch (Intel SDM 3A, 4.7).  gVisor leaves both
 * the code and the trap number at 0. */
SIGNAL_SAFE enum access dsm_access_of(const void *signal_context) {
  const ucontext_t *context = signal_context;
  if (context->uc_mcontext.gregs[REG_TRAPNO] != PAGE_FAULT_TRAP) return ACCESS_UNKNOWN;
  uint64_t code = (uint64_t)context->uc_mcontext.gregs[REG_ERR];
  return code & 16 ? ACCESS_EXECUTE : code & 2 ? ACCESS_WRITE : ACCESS_READ;
}

#elif defined(__aarch64__)

/* The syndrome register ESR_EL1 is in one of the records after the registers.  Its classes 0x20 and 0x21 are
 * instruction aborts; bit 6 is a write.  With bit 8 it is cache maintenance, which needs only read access (Arm ARM,
 * D17.2.37). */
SIGNAL_SAFE enum access dsm_access_of(const void *signal_context) {
  const ucontext_t *context = signal_context;
  const uint8_t *at = (const uint8_t *)context->uc_mcontext.__reserved;
  const uint8_t *end = at + sizeof context->uc_mcontext.__reserved;
  while (at + sizeof(struct _aarch64_ctx) <= end) {
    const struct _aarch64_ctx *head = (const struct _aarch64_ctx *)at;
    if (head->magic == 0 || head->size < sizeof *head) break;
    if (head->magic == ESR_MAGIC) {
      uint64_t esr = ((const struct esr_context *)head)->esr, class = esr >> 26 & 0x3f;
      if (class == 0x20 || class == 0x21) return ACCESS_EXECUTE;
      return (esr & 0x40) && !(esr & 0x100) ? ACCESS_WRITE : ACCESS_READ;
    }
    at += head->size;
  }
  return ACCESS_UNKNOWN;
}

#else
#error "dsm supports x86-64 and aarch64"
#endif

SIGNAL_SAFE static bool is_readable(struct dsm_region *region, uint64_t page) {
  if (!dsm_region_enter(region, DSM_OPEN)) return false;
  bool result = load_ordered(&region->applied[page]) & DSM_READ;
  dsm_region_leave(region);
  return result;
}

#define REPEATS_OF_WRITE 32

THREAD_LOCAL struct repetition {
  uint64_t ip, address;
  uint32_t count;
} repetition;

/* If the kernel does not report the kind of access, a fault on a readable page was probably a write.  But another
 * thread may have mapped the page since the fault.  So where a write is an error, the fault must keep repeating. */
SIGNAL_SAFE static enum access infer_access(const struct fault *fault) {
  if (fault->ip == fault->address) return ACCESS_EXECUTE;
  bool may_read = is_readable(fault->region, fault->page);
  bool repeats = may_read && repetition.ip == fault->ip && repetition.address == fault->address;
  repetition = (struct repetition){fault->ip, fault->address, repeats ? repetition.count + 1 : 0};
  bool is_write = load_relaxed(&fault->region->refusal) ? repetition.count >= REPEATS_OF_WRITE : may_read;
  return is_write ? ACCESS_WRITE : ACCESS_READ;
}

/* ---- copies that may fail ---- */

THREAD_LOCAL sigjmp_buf *volatile escape; /* set while this thread is in dsm_try_copy */

SIGNAL_SAFE bool dsm_try_copy(void *to, const void *from, uint64_t bytes) {
  sigjmp_buf failure;
  if (sigsetjmp(failure, 0)) {
    escape = NULL;
    return false;
  }
  escape = &failure;
  atomic_signal_fence(memory_order_seq_cst);
  /* One page at a time, because memcpy may copy backwards, which would prevent read-ahead. */
  for (uint64_t at = 0, step = dsm_worker.os_page; at < bytes; at += step) {
    memcpy((char *)to + at, (const char *)from + at, bytes - at < step ? bytes - at : step);
  }
  atomic_signal_fence(memory_order_seq_cst);
  escape = NULL;
  return true;
}

/* Does not return if dsm_try_copy caused the fault. */
SIGNAL_SAFE static void abandon_copy(void) {
  if (!escape) return;
  dsm_timer_abandon();
  siglongjmp(*escape, 1);
}

/* ---- mapping the page ---- */

enum outcome { MAPPED, NOT_WANTED, RETIRED, CLOSED, NO_MAPS };

/* Map a page if its wanted level includes `need`. */
SIGNAL_SAFE static enum outcome map_entered(struct dsm_region *region, uint64_t page, uint32_t need) {
  uint8_t applied = dsm_page_lock(region, page);
  uint64_t now = dsm_expiry_now(region);
  uint8_t level = dsm_wanted_level(region, page, now);
  if ((level & need) != need) {
    dsm_page_unlock(region, page, load_relaxed(&region->applied[page]));
    return dsm_is_retired(region, page) ? RETIRED : NOT_WANTED;
  }
  need |= applied & level & DSM_LEVEL; /* another thread may have pinned the page for writing meanwhile */
  struct dsm_mapping mapping = {.page = page, .first = page, .end = page + 1, .level = level};
  if (level != DSM_NONE) dsm_add_neighbours(region, &mapping, need, now);
  if (region->logs_writes && need != DSM_WRITE) mapping.level &= DSM_READ; /* the log needs the line that writes */
  /* Call mprotect even if the applied level is right: after a change that failed halfway, the kernel may allow less. */
  if (dsm_change_access(region, mapping.first, mapping.end, mapping.level, -1) < 0) return NO_MAPS;
  dsm_timer_mapped(mapping.first, mapping.end);
  dsm_prepare_neighbours(region, &mapping);
  return MAPPED;
}

SIGNAL_SAFE static enum outcome map_page(struct dsm_region *region, uint64_t page, uint32_t need) {
  dsm_maps_check();
  for (uint32_t attempt = 0; attempt < DSM_MAP_ATTEMPTS; attempt++) {
    if (!dsm_region_enter(region, DSM_OPEN)) return CLOSED;
    enum outcome outcome = map_entered(region, page, need);
    dsm_region_leave(region);
    if (outcome != NO_MAPS) return outcome;
    dsm_maps_free(attempt);
  }
  return NO_MAPS;
}

SIGNAL_SAFE static void fail(const struct fault *fault, uint32_t need, uint32_t status, uint32_t peer) {
  abandon_copy();
  dsm_poison(fault->region, fault->address, need, status, peer, fault->context);
}

SIGNAL_SAFE static void finish(const struct fault *fault, enum outcome outcome) {
  if (outcome == RETIRED) fail(fault, fault->need, DSM_STATUS_CLOSED, 0);
  if (outcome == CLOSED) fail(fault, fault->need, load_relaxed(&fault->region->status), 0);
  /* The kernel refused to map the page, although its applied byte may claim that it is mapped.  DSM_NONE poisons the
   * page in any case. */
  if (outcome == NO_MAPS) fail(fault, DSM_NONE, DSM_STATUS_LIMIT, 0);
}

/* ---- asking for the page ---- */

#define BRIEF_NS 10000000 /* shorter faults pay nothing for Ctrl-C (interrupt.c) */

SIGNAL_SAFE static void count_fault(uint32_t need, uint64_t ns) {
  struct dsm_worker_control_block *control_block = dsm_worker.control_block;
  uint32_t bucket = 63u - (uint32_t)__builtin_clzll(ns | 1);
  add_relaxed(need == DSM_WRITE ? &control_block->faults_write : &control_block->faults_read, 1);
  add_relaxed(&control_block->fault_ns, ns);
  add_relaxed(&control_block->latency_sum_ns, ns);
  add_relaxed(&control_block->latency[bucket < DSM_BUCKETS ? bucket : DSM_BUCKETS - 1], 1);
}

SIGNAL_SAFE static void ask_manager(const struct fault *fault) {
  uint32_t peer = 0, error = dsm_thread_error(&peer);
  if (error) { /* this thread has an exception pending, so its results are void: do not fetch pages for it */
    fail(fault, fault->need, error, peer);
    return;
  }
  uint64_t start = dsm_now(), result;
  uint32_t generation = load_ordered(&dsm_worker.generation);
  uint32_t status = load_ordered(&dsm_worker.lost) ? DSM_STATUS_NODE_LOST : 0;
  int slot = status ? -1 : dsm_slot_take(&status);
  if (slot < 0) {
    fail(fault, fault->need, status, 0);
    return;
  }
  const uint64_t abc[3] = {fault->page, (uint64_t)&escape, fault->address}; /* the second identifies the thread */
  uint32_t op = fault->need == DSM_WRITE ? DSM_OP_FAULT_WRITE : DSM_OP_FAULT_READ;
  dsm_slot_post((uint32_t)slot, op, fault->region->number, abc, fault->ip);
  if (start < load_relaxed(&dsm_worker.control_block->sample_until)) {
    dsm_sample_fault(fault->region->number, fault->page, fault->need == DSM_WRITE, start);
  }
  dsm_timer_asked();
  if (!dsm_slot_wait((uint32_t)slot, generation, BRIEF_NS, false, &status, &result))
    dsm_wait_interruptibly((uint32_t)slot, generation, fault->mask, &status, &result);
  enum outcome outcome = MAPPED;
  if (status == 0) outcome = map_page(fault->region, fault->page, fault->need);
  /* The manager has revoked the page again since it answered.  DSM_NONE maps whatever is wanted now, and the
   * instruction faults again. */
  if (outcome == NOT_WANTED) outcome = map_page(fault->region, fault->page, DSM_NONE);
  /* After a restart of the worker, the slot belongs to another thread.  Otherwise free it, but only after the page is
   * mapped: the manager calls dsm_unapplied to learn whether the thread has its page. */
  if (load_ordered(&dsm_worker.generation) == generation) {
    uint64_t end = dsm_now();
    store_relaxed(&dsm_worker.control_block->slots[slot].mapped_at, end);
    dsm_slot_free((uint32_t)slot);
    count_fault(fault->need, end - start);
    dsm_report_use(fault->region, fault->page, fault->page + 1, fault->need == DSM_WRITE);
  }
  if (status) {
    fail(fault, fault->need, status, (uint32_t)result);
  } else {
    finish(fault, outcome);
  }
}

/* ---- the handler ---- */

SIGNAL_SAFE static void serve_fault(const struct fault *fault) {
  uint32_t refusal = fault->need == DSM_WRITE ? load_relaxed(&fault->region->refusal) : 0;
  if (refusal) { /* the level may be DSM_WRITE because of another worker, so DSM_NONE forces the poison */
    fail(fault, DSM_NONE, refusal, 0);
    return;
  }
  enum outcome outcome = map_page(fault->region, fault->page, fault->need);
  if (outcome == NOT_WANTED) {
    ask_manager(fault);
    return;
  }
  if (outcome == MAPPED) add_relaxed(&dsm_worker.control_block->faults_local, 1);
  finish(fault, outcome);
}

SIGNAL_SAFE static bool serve_if_ours(const siginfo_t *info, ucontext_t *context) {
  if (info->si_code <= 0) return false; /* sent by a process, not caused by a fault */
  uint64_t address = (uint64_t)info->si_addr;
  struct dsm_region *region = dsm_registry_find(address);
  if (!region) return false;
  struct fault fault = {.region = region, .address = address, .ip = dsm_instruction(context), .context = context};
  fault.page = (address - region->address) >> region->page_shift;
  enum access access = dsm_access_of(context);
  if (access == ACCESS_UNKNOWN) access = infer_access(&fault);
  if (access == ACCESS_EXECUTE) return false;
  fault.need = access == ACCESS_WRITE ? DSM_WRITE : DSM_READ;
  fault.mask = escape ? NULL : &context->uc_sigmask; /* an abandoned copy raises nothing, so it would lose Ctrl-C */
  bool is_timed = dsm_is_timing() && dsm_time_access(DSM_WAIT_ACCESS, region, address, access == ACCESS_WRITE);
  uint64_t sampled_since = dsm_is_armed(region) ? dsm_now() : 0;
  serve_fault(&fault);
  if (sampled_since) {
    uint32_t reported = dsm_access_of(context) == ACCESS_UNKNOWN ? DSM_NONE : fault.need;
    dsm_sample_access(region, address, reported, context, sampled_since);
  }
  if (is_timed) dsm_timer_stop();
  return true;
}

SIGNAL_SAFE void dsm_handle_fault(int signal, siginfo_t *info, void *context) {
  int saved = errno;
  dsm_wait_while_poisoned();
  if (!dsm_take_suspension(info) && !serve_if_ours(info, context)) {
    if (info->si_code > 0) abandon_copy();
    dsm_chain_call(signal, info, context);
  }
  errno = saved;
}
