/* Makes the shim deterministic, and shows ASan where a message ends.  The linker's --wrap diverts the calls here. */
#include "common/shared.h"
#include "manager/links.h"
#include "manager/member.h"

#include <assert.h>
#include <sanitizer/asan_interface.h>
#include <sys/epoll.h>
#include <sys/stat.h>
#include <sys/timerfd.h>

uint64_t test_time = UINT64_C(1000000000000);
void (*test_sleep)(void);
char test_features[64];

int test_allows(const char *feature) { return strstr(test_features, feature) != NULL; }

void __gcov_dump(void);
void test_save_coverage(void) { __gcov_dump(); }

/* ---- time ---- */

int __wrap_clock_gettime(clockid_t clock, struct timespec *now) {
  *now = dsm_timespec(test_time);
  return 0;
}

int __wrap_timerfd_settime(int fd, int flags, const struct itimerspec *value, struct itimerspec *old) { return 0; }

bool __wrap_dsm_poll_again(uint64_t *now, uint64_t until) { return false; }

/* The wait treats an empty result as the end of a timer, and reads the clock again. */
int __real_epoll_wait(int fd, struct epoll_event *events, int room, int timeout);
int __wrap_epoll_wait(int fd, struct epoll_event *events, int room, int timeout) {
  int count = __real_epoll_wait(fd, events, room, 0);
  if (!count && timeout && test_sleep) test_sleep();
  return count;
}

/* ---- bounds that ASan cannot see ---- */

/* A link's buffer is far larger than most messages, so reading beyond one would otherwise go unnoticed. */
uint32_t __real_dsm_link_transfer(struct dsm_link *link, uint32_t events);
uint32_t __wrap_dsm_link_transfer(struct dsm_link *link, uint32_t events) {
  ASAN_UNPOISON_MEMORY_REGION(link->buffer, link->capacity);
  uint32_t news = __real_dsm_link_transfer(link, events);
  ASAN_POISON_MEMORY_REGION(link->buffer + link->end, link->capacity - link->end);
  return news;
}

/* A write beyond the frames would only make their file longer. */
ssize_t __real_pwrite(int fd, const void *data, size_t bytes, off_t offset);
ssize_t __wrap_pwrite(int fd, const void *data, size_t bytes, off_t offset) {
  struct stat file;
  assert(fstat(fd, &file) == 0);
  assert(offset >= 0 && bytes <= (size_t)file.st_size && offset <= file.st_size - (off_t)bytes);
  return __real_pwrite(fd, data, bytes, offset);
}

/* ---- workers ---- */

static struct dsm_worker_control_block *block_of(struct dsm_control_block *block, uint32_t worker) {
  return dsm_control_block_member(block, worker)->control_block;
}

void test_post(struct dsm_control_block *block, uint32_t worker, uint32_t slot, uint32_t op, uint32_t object,
               uint64_t a, uint64_t b, uint64_t c) {
  struct dsm_worker_control_block *own = block_of(block, worker);
  struct dsm_node_control_block *node = dsm_control_block_node(block);
  own->slots[slot] = (struct dsm_slot){DSM_SLOT_POSTED, 0, op, object, a, b, c, .ip = op, .thread = slot, .since = 1};
  uint16_t waiter = (uint16_t)(worker * DSM_SLOTS + slot);
  int arrival = op != DSM_OP_BARRIER_WAIT ? -ENOENT
                                          : dsm_local_barrier_arrive(&node->local_barriers, waiter, object, a, b,
                                                                     test_time, c == DSM_WITH_VALUE);
  if (arrival > 0) test_post(block, worker, DSM_SLOTS - 1, DSM_OP_GATHERED, object, a, b, c);
  if (arrival < 0) own->pending[slot / 64] |= UINT64_C(1) << slot % 64;
  node->doorbell++;
}

int test_status(struct dsm_control_block *block, uint32_t worker, uint32_t slot) {
  struct dsm_slot *own = &block_of(block, worker)->slots[slot];
  if (own->state == DSM_SLOT_POSTED) return -1;
  own->state = DSM_SLOT_FREE;
  return (int)own->status;
}

void test_set_announced(struct dsm_control_block *block, uint32_t worker, uint32_t index, uint64_t page, uint64_t end) {
  block_of(block, worker)->announced[index] = (struct dsm_page_run){page, end};
}

bool test_finish_commands(struct dsm_control_block *block, uint32_t worker) {
  struct dsm_worker_control_block *own = block_of(block, worker);
  if (own->commands_done == own->commands_posted) return false;
  own->commands_done = own->commands_posted;
  dsm_control_block_node(block)->doorbell++;
  return true;
}

struct dsm_local_barriers *test_local_barriers(struct dsm_control_block *block) {
  return &dsm_control_block_node(block)->local_barriers;
}
