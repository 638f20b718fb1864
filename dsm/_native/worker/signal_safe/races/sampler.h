/* What the files of the access sampler share (docs/internals/races.md). */
#ifndef DSM_SAMPLER_H
#define DSM_SAMPLER_H

#include "worker/worker.h"

/* ---- instruction.c ---- */

/* The bytes that a faulting instruction certainly accesses; there may be none. */
struct dsm_operand {
  uint64_t address, bytes;
  bool is_string; /* it repeats, and would trap after each item */
};
SIGNAL_SAFE struct dsm_operand dsm_operand_of(const ucontext_t *context, uint64_t address, bool is_write);
/* Choose whether the thread gets SIGTRAP after its next instruction.  False if this processor cannot do that. */
SIGNAL_SAFE bool dsm_set_single_step(ucontext_t *context, bool on);

/* ---- segments.c: call these with all signals blocked ---- */

int dsm_segments_open(void);
/* Add an access to the current segment, and fill in its site.  False if the log is full. */
SIGNAL_SAFE bool dsm_segment_add(struct dsm_access access);
void dsm_segment_release(void);
void dsm_segment_acquire(void);
void dsm_segment_name_start(void); /* by the calling line */
/* The main thread arrives at the job's barrier, and leaves it. */
void dsm_segment_arrive(void);
void dsm_segment_depart(bool has_passed);
uint64_t dsm_phase(void); /* the number of barriers that this rank has passed */
uint32_t dsm_segments_take(struct dsm_access_log *out);

/* ---- credit.c ---- */

SIGNAL_SAFE void dsm_credit_earn(uint64_t now);
void dsm_credit_begin_segment(void);
/* This time is neither a cost nor the program's own, although the thread may have polled. */
SIGNAL_SAFE void dsm_credit_ignore(uint64_t ns);
/* False if sampling must pause. */
SIGNAL_SAFE bool dsm_credit_spend(uint64_t ns, uint64_t now);
/* Whether to sample a segment from its start, and whether to resume in the middle of one. */
bool dsm_can_afford_phase(uint64_t phase);
bool dsm_can_afford_more(void);

/* ---- sampler.c ---- */

extern bool dsm_is_sampling;

/* True if a fault in this region must map no more than its own access needs. */
SIGNAL_SAFE bool dsm_is_armed(const struct dsm_region *region);
/* Call this at the end of a fault in an armed region, which began at `start`.  `need` is DSM_NONE if the kernel
 * has not reported it. */
SIGNAL_SAFE void dsm_sample_access(struct dsm_region *region, uint64_t address, uint32_t need, ucontext_t *context,
                                   uint64_t start);
/* While dsm_is_sampling, call these around each call.  `c` is its third operand. */
void dsm_sampler_before_call(uint32_t op, uint32_t object, uint64_t c);
void dsm_sampler_after_call(uint32_t op, uint32_t object, uint64_t c, bool has_succeeded);

#endif
