/* Samples the accesses of a rank for the race check (docs/internals/races.md).
 *
 * To sample a segment, the rank *arms* its arrays: it makes their pages inaccessible, without telling the manager.  A
 * fault then maps only its own page, with only the access that it needs.  So the first read and the first write of
 * each page are recorded.  On a page that the checker suspects, the thread executes one instruction and the page
 * closes again, so all accesses are recorded.
 *
 * Both are paid from a credit of time (credit.c).
 */
#include "worker/signal_safe/races/sampler.h"

#define SEGMENT_NS 100000 /* the checker's time for a segment */
/* Entering and leaving a handler cannot be timed, and is slow in some virtual machines.  So the time since the thread's
 * previous signal counts as such, up to this limit. */
#define LONGEST_SIGNAL_NS 20000
#define LONGEST_FAULT_NS 100000 /* the program would have had a longer wait without the sampler, too */

/* A short program would end before the checker names suspects.  So its first accesses all count as suspicious. */
#define FIRST_SINGLE_STEPS 8192
#define FIRST_SINGLE_STEPS_OF_SEGMENT 512
/* A suspect with a stride has many pages, on which random reads could spend all credit before the next write. */
#define STRIDED_READS 2048

#define STEPPED_PAGES 4 /* of one instruction; further ones stay open */

bool dsm_is_sampling;

static struct {
  uint64_t main_thread;
  _Atomic uint32_t job_barrier; /* its number; 0: not open yet */
  _Atomic bool is_armed;
  _Atomic bool lacks_kinds;                     /* the kernel does not tell reads from writes, as under gVisor */
  _Atomic int32_t first_steps, first_steps_end; /* their count, and its limit in this segment */
  _Atomic uint32_t strided_reads;               /* since the last write, or the start of the segment */
  /* A thread may read a suspect while it changes, and then steps on a harmless page. */
  struct dsm_suspect suspects[DSM_SUSPECTS];
} sampler;

/* The addresses that the thread's current instruction has opened. */
THREAD_LOCAL struct {
  uint64_t addresses[STEPPED_PAGES];
  uint32_t count;
  uint64_t left_at; /* when the thread last left a handler of the sampler */
} single_step;

SIGNAL_SAFE static void spend(uint64_t ns, uint64_t now) {
  if (!dsm_credit_spend(ns, now)) store_relaxed(&sampler.is_armed, false);
}

/* ---- arming ---- */

SIGNAL_SAFE bool dsm_is_armed(const struct dsm_region *region) {
  return region->is_sampled && load_relaxed(&sampler.is_armed);
}

SIGNAL_SAFE static void close_page_at(uint64_t address) {
  struct dsm_region *region = dsm_registry_find(address);
  if (!region || !dsm_region_enter(region, DSM_OPEN)) return;
  uint64_t page = (address - region->address) >> region->page_shift;
  if (region->is_sampled) dsm_close_pages(region, page, page + 1, DSM_NONE);
  dsm_region_leave(region);
}

static void allow_first_steps(void) {
  int32_t end = load_relaxed(&sampler.first_steps) + FIRST_SINGLE_STEPS_OF_SEGMENT;
  store_relaxed(&sampler.first_steps_end, end < FIRST_SINGLE_STEPS ? end : FIRST_SINGLE_STEPS);
}

static void arm(void) {
  uint64_t start = dsm_now();
  dsm_credit_begin_segment();
  store_relaxed(&sampler.strided_reads, 0);
  allow_first_steps();
  store_relaxed(&sampler.is_armed, true);
  for (struct dsm_region *region = dsm_registry_next(0); region; region = dsm_registry_next(region->end)) {
    if (!region->is_sampled || !dsm_region_enter(region, DSM_OPEN)) continue;
    dsm_close_pages(region, 0, region->pages, DSM_NONE);
    dsm_region_leave(region);
  }
  uint64_t now = dsm_now();
  spend(now - start + SEGMENT_NS, now);
}

static void begin_segment(void) {
  if (dsm_can_afford_phase(dsm_phase())) {
    dsm_segment_name_start();
    arm();
  } else {
    store_relaxed(&sampler.is_armed, false);
  }
}

/* ---- single steps ---- */

SIGNAL_SAFE static void handle_trap(int signal, siginfo_t *info, void *context) {
  int saved = errno;
  if (single_step.count || info->si_code == TRAP_TRACE) {
    dsm_set_single_step(context, false);
    while (single_step.count) close_page_at(single_step.addresses[--single_step.count]);
    uint64_t now = dsm_now();
    spend(now - single_step.left_at, now);
    single_step.left_at = now;
  } else {
    sigaction(signal, &(struct sigaction){.sa_handler = SIG_DFL}, NULL);
    raise(signal);
  }
  errno = saved;
}

SIGNAL_SAFE static bool has_trap_handler(void) {
  struct sigaction action;
  return sigaction(SIGTRAP, NULL, &action) == 0 && action.sa_sigaction == handle_trap;
}

SIGNAL_SAFE static bool is_suspect(uint64_t start, uint64_t end) {
  for (uint32_t i = 0; i < DSM_SUSPECTS; i++) {
    const struct dsm_suspect it = ((volatile struct dsm_suspect *)sampler.suspects)[i];
    uint64_t skipped = it.stride && it.address < start ? (start - it.address + it.stride - 1) / it.stride : 0;
    uint64_t address = it.address + skipped * it.stride;
    if (address < start || address >= end || address >= it.end) continue;
    if (!it.stride || add_relaxed(&sampler.strided_reads, 1) < STRIDED_READS) return true;
  }
  if (load_relaxed(&sampler.first_steps) >= load_relaxed(&sampler.first_steps_end)) return false;
  add_relaxed(&sampler.first_steps, 1);
  return true;
}

/* Close the page again after the faulting instruction.  Without our handler, the trap would end the process. */
SIGNAL_SAFE static bool try_single_step(uint64_t address, ucontext_t *context) {
  if (single_step.count == STEPPED_PAGES || sigismember(&context->uc_sigmask, SIGTRAP) || !has_trap_handler())
    return false;
  if (!dsm_set_single_step(context, true)) return false;
  single_step.addresses[single_step.count++] = address;
  return true;
}

/* ---- faults ---- */

/* False if the fault has failed, or the page was revoked again. */
SIGNAL_SAFE static bool is_granted(struct dsm_region *region, uint64_t page, uint32_t need) {
  if ((need == DSM_WRITE && load_relaxed(&region->refusal)) || !dsm_region_enter(region, DSM_OPEN)) return false;
  uint8_t applied = load_relaxed(&region->applied[page]);
  dsm_region_leave(region);
  return (applied & need) == need && !(applied & DSM_POISONED);
}

SIGNAL_SAFE void dsm_sample_access(struct dsm_region *region, uint64_t address, uint32_t need, ucontext_t *context,
                                   uint64_t start) {
  uint64_t page = (address - region->address) >> region->page_shift;
  uint64_t low = region->address + (page << region->page_shift), high = low + (UINT64_C(1) << region->page_shift);
  bool is_stepping = false;
  if (need == DSM_NONE) {
    store_relaxed(&sampler.lacks_kinds, true);
    store_relaxed(&sampler.is_armed, false);
  } else if (is_granted(region, page, need)) {
    struct dsm_operand operand = dsm_operand_of(context, address, need == DSM_WRITE);
    uint64_t first = dsm_max(operand.address, low), end = dsm_min(operand.address + operand.bytes, high);
    const struct dsm_access access = {.address = end > first ? first : address,
                                      .bytes = end > first ? (uint32_t)(end - first) : 0,
                                      .region = region->number,
                                      .is_write = need == DSM_WRITE,
                                      .page_shift = (uint16_t)region->page_shift};
    if (!dsm_segment_add(access)) store_relaxed(&sampler.is_armed, false);
    if (access.is_write) store_relaxed(&sampler.strided_reads, 0);
    is_stepping = !operand.is_string && is_suspect(low, high) && try_single_step(address, context);
  }
  uint64_t now = dsm_now(), ns = now - start, charged = is_stepping ? ns : dsm_min(ns, LONGEST_FAULT_NS);
  dsm_credit_ignore(ns - charged);
  spend(charged + dsm_min(start - single_step.left_at, LONGEST_SIGNAL_NS), now);
  single_step.left_at = now;
}

/* ---- synchronization ---- */

static bool is_job_barrier(uint32_t op, uint32_t object) {
  return op == DSM_OP_BARRIER_WAIT && object == load_relaxed(&sampler.job_barrier);
}

void dsm_sampler_before_call(uint32_t op, uint32_t object, uint64_t c) {
  if (!dsm_call_releases(op, c)) return;
  sigset_t mask;
  dsm_block_signals(&mask);
  if (is_job_barrier(op, object)) {
    dsm_segment_arrive();
  } else {
    dsm_segment_release();
  }
  dsm_restore_signals(&mask);
}

void dsm_sampler_after_call(uint32_t op, uint32_t object, uint64_t c, bool has_succeeded) {
  if (!dsm_call_releases(op, c) && !dsm_call_acquires(op, c)) return;
  sigset_t mask;
  dsm_block_signals(&mask);
  if (is_job_barrier(op, object)) {
    dsm_segment_depart(has_succeeded && dsm_thread_id() == sampler.main_thread);
  } else if (dsm_call_acquires(op, c)) {
    dsm_segment_acquire();
  }
  begin_segment();
  dsm_restore_signals(&mask);
}

/* ---- for Python ---- */

int dsm_sampler_start(void) {
  int result = dsm_segments_open();
  if (result < 0) return result;
  struct sigaction action;
  sigaction(SIGTRAP, NULL, &action);
  if (action.sa_handler == SIG_DFL && dsm_set_single_step(&(ucontext_t){0}, false)) {
    action = (struct sigaction){.sa_sigaction = handle_trap, .sa_flags = SA_SIGINFO | SA_ONSTACK | SA_RESTART};
    sigfillset(&action.sa_mask);
    sigaction(SIGTRAP, &action, NULL);
  }
  sampler.main_thread = (uint64_t)getpid();
  memset(sampler.suspects, 0, sizeof sampler.suspects);
  store_relaxed(&sampler.job_barrier, 0);
  store_relaxed(&sampler.is_armed, true);
  allow_first_steps();
  dsm_credit_earn(dsm_now());
  dsm_is_sampling = true;
  return 0;
}

void dsm_sampler_stop(void) {
  dsm_is_sampling = false;
  store_relaxed(&sampler.is_armed, false);
}

void dsm_sampler_job_barrier(uint32_t object) { store_relaxed(&sampler.job_barrier, object); }

void dsm_region_sample(uint32_t number) {
  sigset_t old;
  dsm_lock(&old);
  struct dsm_region *region = dsm_registry_number(number);
  if (region) region->is_sampled = true;
  dsm_unlock(&old);
}

uint32_t dsm_sampler_take(struct dsm_access_log *out) {
  sigset_t mask;
  dsm_block_signals(&mask);
  uint32_t count = dsm_segments_take(out);
  dsm_restore_signals(&mask);
  if (!has_trap_handler()) out->gaps |= DSM_GAP_SINGLE_STEP;
  if (load_relaxed(&sampler.lacks_kinds)) out->gaps |= DSM_GAP_KINDS;
  return count;
}

void dsm_sampler_suspect(const struct dsm_suspect *suspects, uint32_t count) {
  sigset_t mask;
  dsm_block_signals(&mask);
  for (uint32_t i = 0; i < DSM_SUSPECTS; i++) sampler.suspects[i] = i < count ? suspects[i] : (struct dsm_suspect){0};
  if (load_relaxed(&sampler.is_armed)) {
    for (uint32_t i = 0; i < count; i++) close_page_at(suspects[i].address);
  } else if (dsm_is_sampling && dsm_can_afford_more()) { /* in a long segment */
    arm();
  }
  dsm_restore_signals(&mask);
}
