/* Starting and stopping the worker of this process, and what happens to it in a forked child. */
#include "worker/worker.h"

#include <sys/mman.h>
#include <sys/stat.h>

#define LEAST_MAP_LIMIT 32  /* an instruction may need several pages at the same time */
#define LEAVE_NS 300000000u /* how long a stop waits for threads to leave the control blocks */

/* ---- control blocks ---- */

/* Map a control block's file, or empty memory if `fd` is -1.  The first call chooses the address, and later ones
 * reuse it. */
static int place_control_block(void **control_block, uint64_t bytes, int fd) {
  int flags = fd < 0 ? MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE : MAP_SHARED;
  struct stat file;
  if (fd >= 0) {
    if (fstat(fd, &file) != 0) return -errno;
    if ((uint64_t)file.st_size < bytes) return -EINVAL;
  }
  void *map = mmap(*control_block, bytes, PROT_READ | PROT_WRITE, flags | (*control_block ? MAP_FIXED : 0), fd, 0);
  if (map == MAP_FAILED) return -errno;
  *control_block = map;
  if (fd >= 0) madvise(map, bytes, MADV_DONTFORK);
  return 0;
}

static void empty_control_blocks(void) {
  if (dsm_worker.node) place_control_block((void **)&dsm_worker.node, sizeof(struct dsm_node_control_block), -1);
  if (dsm_worker.control_block)
    place_control_block((void **)&dsm_worker.control_block, sizeof(struct dsm_worker_control_block), -1);
}

/* ---- fork ---- */

/* A forked child must not access shared pages without faults.  So it does not inherit the maps of control blocks,
 * tables and frames (MADV_DONTFORK), and all its regions are closed.  Their addresses stay reserved: the child may
 * start its own worker and map the regions again, and then existing arrays work again. */

static void before_fork(void) { pthread_mutex_lock(&dsm_worker.mutex); }
static void after_fork(void) { pthread_mutex_unlock(&dsm_worker.mutex); }

static void close_in_child(struct dsm_region *region) {
  store_ordered(&region->busy, 0);
  store_ordered(&region->unrestored, 0);
  if (load_relaxed(&region->state) != DSM_CLOSED) { /* a region that the parent had closed keeps its status */
    store_ordered(&region->status, DSM_STATUS_NODE_LOST);
  }
  store_ordered(&region->state, DSM_CLOSED);
  region->expiries = NULL;
  region->wanted = region->applied = region->guards = NULL; /* not inherited, so there is nothing to unmap */
  region->shadow = region->spill_shadow = 0;
  region->has_tail = false;
  dsm_reserve(region->address, region->end - region->address, true);
}

/* Reset the locks as well: other threads of the parent may have held them. */
static void in_child(void) {
  pthread_mutex_init(&dsm_worker.mutex, NULL);
  dsm_chain_reset();
  if (!dsm_worker.control_block) return;
  store_ordered(&dsm_worker.forked, 1);
  store_ordered(&dsm_worker.ended, 1);
  store_ordered(&dsm_worker.started, 0);
  store_ordered(&dsm_worker.maps, 0);
  store_ordered(&dsm_worker.merging, 0);
  store_ordered(&dsm_worker.drop_count, 0);
  store_ordered(&dsm_worker.drops_locked, 0);
  dsm_worker.options.doorbell_fd = dsm_worker.options.nudge_fd = -1; /* they belong to the parent */
  dsm_worker.options.error_fd = dsm_worker.options.manager_pidfd = -1;
  dsm_worker.service_runs = false;
  empty_control_blocks();
  dsm_poison_reset();
  dsm_sampler_stop();
  for (struct dsm_region *region = dsm_registry_next(0); region; region = dsm_registry_next(region->end)) {
    close_in_child(region);
  }
}

static int prepare_fork(void) {
  static bool prepared; /* children inherit it */
  if (prepared) return 0;
  int result = pthread_atfork(before_fork, after_fork, in_child);
  prepared = result == 0;
  return -result;
}

/* ---- start ---- */

static int start_locked(const struct dsm_worker_options *options) {
  if (load_ordered(&dsm_worker.started)) return -EBUSY;
  dsm_worker.os_page = (uint64_t)sysconf(_SC_PAGESIZE);
  int result = place_control_block((void **)&dsm_worker.node, sizeof(struct dsm_node_control_block), options->node_fd);
  if (result == 0) {
    result = place_control_block((void **)&dsm_worker.control_block, sizeof(struct dsm_worker_control_block),
                                 options->worker_fd);
  }
  if (result == 0) result = dsm_maps_reserve();
  if (result == 0) result = prepare_fork();
  if (result < 0) {
    empty_control_blocks();
    return result;
  }
  dsm_worker.options = *options;
  if (dsm_worker.options.map_limit < LEAST_MAP_LIMIT) dsm_worker.options.map_limit = LEAST_MAP_LIMIT;
  store_ordered(&dsm_worker.lost, 0);
  store_ordered(&dsm_worker.ended, 0);
  atomic_fetch_add(&dsm_worker.generation, 1);
  dsm_chain_check();
  result = dsm_service_start();
  if (result < 0) {
    store_ordered(&dsm_worker.ended, 1);
    empty_control_blocks();
    return result;
  }
  store_ordered(&dsm_worker.forked, 0);
  store_ordered(&dsm_worker.started, 1);
  return 0;
}

/* These changes last as long as the process, because it can still access closed regions after a stop. */
static void take_over_signals(void) {
  struct sigaction fault = {.sa_sigaction = dsm_handle_fault, .sa_flags = SA_SIGINFO | SA_ONSTACK | SA_RESTART};
  struct sigaction trap = {.sa_sigaction = dsm_handle_trap, .sa_flags = SA_SIGINFO | SA_NODEFER};
  sigfillset(&fault.sa_mask);
  dsm_chain_install(SIGSEGV, &fault);
  dsm_chain_install(SIGSYS, &trap);
  dsm_redirect(dsm_libc_replacements);
  dsm_unblock_threads();
}

int dsm_worker_start(const struct dsm_worker_options *options) {
  static pthread_once_t once = PTHREAD_ONCE_INIT;
  pthread_once(&once, take_over_signals);
  sigset_t old;
  dsm_lock(&old);
  int result = start_locked(options);
  dsm_unlock(&old);
  return result;
}

/* ---- stop ---- */

/* Return whether a thread uses a slot.  Slots of questions without an answer do not count: the manager frees them. */
static bool slots_in_use(void) {
  struct dsm_worker_control_block *control_block = dsm_worker.control_block;
  for (uint32_t i = 0; i < DSM_SLOTS; i++) {
    bool used = load_ordered(&control_block->used[i / 64]) >> i % 64 & 1;
    uint32_t op = control_block->slots[i].op;
    if (used && op != DSM_OP_GATHERED && !(op & DSM_OP_NO_REPLY)) return true;
  }
  return false;
}

static void wait_until_slots_free(void) {
  uint64_t start = dsm_now();
  while (slots_in_use() && dsm_now() - start < LEAVE_NS) {
    dsm_slots_wake();
    sched_yield();
  }
}

int dsm_worker_stop(void) {
  sigset_t old;
  dsm_lock(&old);
  if (!dsm_worker_runs()) {
    dsm_unlock(&old);
    return -ESRCH;
  }
  dsm_close_all(DSM_STATUS_CLOSED);
  store_ordered(&dsm_worker.ended,
                1); /* `started` stays set, so that no other thread starts a worker before this one is done */
  dsm_unlock(&old);
  dsm_service_stop(); /* without the mutex, because the service thread takes it */
  dsm_lock(&old);
  wait_until_slots_free();
  empty_control_blocks();
  /* The caller will close them.  A thread still in the handler must not write to a new file with the same number. */
  dsm_worker.options.doorbell_fd = dsm_worker.options.nudge_fd = dsm_worker.options.manager_pidfd = -1;
  store_ordered(&dsm_worker.started, 0);
  dsm_unlock(&old);
  return 0;
}

/* ---- status ---- */

const char *dsm_worker_refusal(uint32_t number) {
  return dsm_worker_runs() ? dsm_worker.node->refusals[number % DSM_REFUSALS] : "";
}

int dsm_worker_replicated(void) {
  return load_ordered(&dsm_worker.started) && load_ordered(&dsm_worker.node->replicated);
}

uint32_t dsm_worker_destructions(uint32_t object) {
  return load_ordered(&dsm_worker.started) ? load_ordered(&dsm_worker.node->destructions[object % DSM_CELLS]) : 0;
}

int dsm_worker_lost(void) {
  if (load_ordered(&dsm_worker.started)) dsm_check_manager();
  return load_ordered(&dsm_worker.lost);
}

void dsm_publish_step(int64_t step) {
  if (!dsm_worker.control_block) return;
  store_relaxed(&dsm_worker.control_block->step, step);
  store_release(&dsm_worker.control_block->has_step, true);
}
