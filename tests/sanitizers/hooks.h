/* What hooks.c adds to the sanitized shim.  build.py includes this in every file, and cffi reads it. */
#ifndef DSM_TEST_HOOKS_H
#define DSM_TEST_HOOKS_H

#include <stdint.h>

struct dsm_control_block;
struct dsm_local_barriers;

/* The monotonic time in nanoseconds.  Only the test advances it. */
extern uint64_t test_time;
/* Called instead of sleeping in a manager's wait. */
extern void (*test_sleep)(void);

/* The processor seems to have only the features whose names are in this text. */
extern char test_features[64];
int test_allows(const char *feature);
#define __builtin_cpu_supports(feature) (test_allows(feature) && __builtin_cpu_supports(feature))

/* What a worker does (slots.c, service.c).  A call with DSM_OP_NO_REPLY has ended when its slot is free again. */
void test_post(struct dsm_control_block *block, uint32_t worker, uint32_t slot, uint32_t op, uint32_t object,
               uint64_t a, uint64_t b, uint64_t c);
/* Free the slot of a call that has ended, and return its status; otherwise -1. */
int test_status(struct dsm_control_block *block, uint32_t worker, uint32_t slot);
void test_set_announced(struct dsm_control_block *block, uint32_t worker, uint32_t index, uint64_t page, uint64_t end);
struct dsm_local_barriers *test_local_barriers(struct dsm_control_block *block);
/* Report all commands as done.  Returns whether there were any. */
_Bool test_finish_commands(struct dsm_control_block *block, uint32_t worker);

/* Write the coverage, which os._exit would lose. */
void test_save_coverage(void);

#endif
