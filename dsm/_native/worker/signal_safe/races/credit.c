/* The time that a rank may spend on sampling.
 *
 * Each nanosecond of the program's own processor time earns 1.5, and allows a debt of 0.5 more.  So sampling makes a
 * long program at most three times slower.  A rank with `release` memory soon earns only a third of that, because the
 * write check costs time too.  Its first steps are too fast to earn enough, so it starts with more credit.
 */
#include "worker/signal_safe/races/sampler.h"

#define LEAST_RANGE_NS INT64_C(100000000)
#define MOST_EARLIER_NS INT64_C(500000000) /* the most processor time before the start that earns credit */
#define RELEASE_CREDIT_NS INT64_C(900000000)
#define FULL_EARNING_NS INT64_C(2000000000)
#define EARNING_PERIOD_NS 1000000 /* reading the processor time is a system call */

static struct {
  /* Processor time of the program, and the costs of sampling: all, of this segment, and of the costliest one. */
  _Atomic int64_t own_ns, spent_ns, segment_ns, costliest_ns;
  _Atomic int64_t ignored_ns;
  _Atomic uint64_t earned_at;
  _Atomic int64_t cpu_ns; /* the processor time without all costs, at that time */
} account;

/* The initial credit pays for the first phases, whatever their numbers. */
SIGNAL_SAFE static int64_t credit(void) {
  int64_t initial = dsm_worker_logs_writes() ? RELEASE_CREDIT_NS : LEAST_RANGE_NS;
  return initial + load_relaxed(&account.own_ns) * 3 / 2 - load_relaxed(&account.spent_ns);
}

SIGNAL_SAFE static int64_t most_debt(void) { return 2 * LEAST_RANGE_NS + load_relaxed(&account.own_ns) / 2; }

SIGNAL_SAFE void dsm_credit_earn(uint64_t now) {
  uint64_t last = load_relaxed(&account.earned_at);
  if (now < last + EARNING_PERIOD_NS || !atomic_compare_exchange_strong(&account.earned_at, &last, now)) return;
  struct timespec cpu;
  clock_gettime(CLOCK_PROCESS_CPUTIME_ID, &cpu);
  int64_t cpu_ns = (int64_t)cpu.tv_sec * 1000000000 + cpu.tv_nsec;
  cpu_ns -= load_relaxed(&account.spent_ns) + load_relaxed(&account.ignored_ns);
  int64_t gained = cpu_ns - atomic_exchange(&account.cpu_ns, cpu_ns); /* costs include waits, so it can be negative */
  if (dsm_worker_logs_writes() && load_relaxed(&account.own_ns) > FULL_EARNING_NS) gained /= 3;
  if (gained > 0) add_relaxed(&account.own_ns, last || gained < MOST_EARLIER_NS ? gained : MOST_EARLIER_NS);
}

SIGNAL_SAFE void dsm_credit_ignore(uint64_t ns) { add_relaxed(&account.ignored_ns, (int64_t)ns); }

void dsm_credit_begin_segment(void) { store_relaxed(&account.segment_ns, 0); }

/* A segment is finished on debt if possible, because a race may be anywhere in it. */
SIGNAL_SAFE bool dsm_credit_spend(uint64_t ns, uint64_t now) {
  add_relaxed(&account.spent_ns, (int64_t)ns);
  int64_t segment_ns = add_relaxed(&account.segment_ns, (int64_t)ns);
  if (segment_ns > load_relaxed(&account.costliest_ns)) store_relaxed(&account.costliest_ns, segment_ns);
  dsm_credit_earn(now);
  return credit() >= -most_debt();
}

/* Ranks must sample the same phases, without communicating.  So each phase needs a credit that follows from its number.
 * The range of these credits is several segments wide, so that small differences between ranks rarely matter. */
bool dsm_can_afford_phase(uint64_t phase) {
  dsm_credit_earn(dsm_now());
  int64_t range = 4 * load_relaxed(&account.costliest_ns), debt = most_debt();
  range = range < LEAST_RANGE_NS ? LEAST_RANGE_NS : range > debt ? debt : range;
  uint64_t hash = phase * UINT64_C(0x9e3779b97f4a7c15);
  hash = (hash ^ hash >> 29) * UINT64_C(0xbf58476d1ce4e5b9);
  return credit() >= range / 256 * (int64_t)(hash >> 56) - range / 2;
}

bool dsm_can_afford_more(void) {
  dsm_credit_earn(dsm_now());
  return credit() > load_relaxed(&account.costliest_ns) + LEAST_RANGE_NS;
}
