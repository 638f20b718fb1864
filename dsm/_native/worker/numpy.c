/* numpy's allocator hook (NEP 49): puts the data of new arrays into blocks of a heap.
 *
 * numpy may call the hook without the interpreter's lock, or while an exception is set, so the hook runs no Python
 * code.  Small blocks come from the heap's block cache.  Everything else becomes a job for the allocator thread in
 * heaps/numpy_memory.py.  Only an allocation waits for its job.  The records of the blocks are in private
 * memory, so freeing an array never touches a page.
 *
 * Pointers to Python objects must stay private: a forked child would overwrite them, and a lost page would crash the
 * interpreter.  numpy does not pass the dtype to the hook.  So this file wraps ndarray's tp_alloc and tp_dealloc to
 * learn which array is being created.  All other requests go to libc.
 *
 * numpy overwrites a large operand with the result if the operand owns its data and has no other reference.  It cannot
 * see the references of other processes.  So after dsm.ref or a fork, such an array loses its OWNDATA flag until it is
 * deleted.
 *
 * Python passes in the addresses of the interpreter's functions, so this file needs no headers of Python or numpy.
 */
#include <pthread.h>
#include <search.h>
#include <semaphore.h>
#include <stdlib.h>

#include "common/signal_safe/os.h"
#include "shim.h"
#include "worker/c_api.h"
#include "worker/elements.h"
#include "worker/numpy.h"

#define TIMEOUT_S 60              /* an allocation fails if its job takes longer */
#define HAS_POINTERS 0x05         /* NPY_ITEM_REFCOUNT | NPY_ITEM_IS_POINTER */
#define OWNS_DATA 0x04            /* NPY_ARRAY_OWNDATA */
#define REUSED_BYTES (256 * 1024) /* NPY_MIN_ELIDE_BYTES: numpy never overwrites a smaller operand */

#define UNUSED __attribute__((unused))

struct block {
  struct dsm_numpy_job job;
  uint64_t generation;
  struct array_fields *array; /* the array for which it was allocated, while that exists */
  bool disowned;              /* this file has cleared the array's OWNS_DATA */
  bool kept;                  /* another process may have a reference, so it is never freed */
  bool abandoned;             /* the thread that requested it has stopped waiting */
  sem_t done;
  struct block *next; /* in the queue of jobs */
};

/* The public fields of an array that follow the header of its Python object. */
struct array_fields {
  void *data;
  int nd;
  void *dimensions, *strides, *base;
  const uint8_t *dtype;
  int flags;
};

static struct {
  struct dsm_numpy_abi abi;
  void *(*new_array)(void *type, intptr_t items);
  void (*delete_array)(void *array);
  sem_t work;              /* wakes the allocator thread */
  pthread_mutex_t mutex;   /* guards the rest; never held during a wait or an access to a page */
  struct dsm_cache *cache; /* NULL while no allocator thread takes jobs */
  uint64_t generation;     /* numbers the allocator threads; blocks from an earlier thread are not freed */
  uint64_t forks;
  void *blocks; /* search tree of the blocks that arrays use */
  struct block *first, *last;
} hook = {.mutex = PTHREAD_MUTEX_INITIALIZER};

static void lock_hook(void) { pthread_mutex_lock(&hook.mutex); }

static void unlock_hook(void) { pthread_mutex_unlock(&hook.mutex); }

/* ---- the array that is being created ---- */

static void *_Atomic newest;
static _Atomic pthread_t creator;

static void *array_created(void *type, intptr_t items) {
  void *array = hook.new_array(type, items);
  store_relaxed(&creator, pthread_self());
  store_release(&newest, array);
  return array;
}

static struct array_fields *fields_of(void *array) { return (void *)((char *)array + hook.abi.object_bytes); }

/* The array that is requesting its data, or NULL if the data must stay private.  numpy keeps the interpreter's lock
 * from the creation of an array until this request. */
static struct array_fields *array_to_share(void) {
  void *array = load_acquire(&newest);
  if (!array || !pthread_equal(load_relaxed(&creator), pthread_self())) return NULL;
  struct array_fields *fields = fields_of(array);
  return !fields->data && fields->dtype && !(fields->dtype[hook.abi.flags_offset] & HAS_POINTERS) ? fields : NULL;
}

/* ---- blocks, under the mutex ---- */

static int compare_blocks(const void *left, const void *right) {
  const struct dsm_numpy_job *a = left, *b = right;
  return a->address + a->nbytes <= b->address ? -1 : b->address + b->nbytes <= a->address;
}

static struct block *block_at(uint64_t address) {
  const struct dsm_numpy_job byte = {.address = address, .nbytes = 1};
  struct block **found = tfind(&byte, &hook.blocks, compare_blocks);
  return found ? *found : NULL;
}

static void queue_job(struct block *block) {
  block->next = NULL;
  *(hook.first ? &hook.last->next : &hook.first) = block;
  hook.last = block;
  sem_post(&hook.work);
}

static bool put_in_cache(const struct dsm_numpy_job *job) {
  if (job->forks != hook.forks || job->nbytes > hook.abi.small_bytes) return false;
  return dsm_cache_put(hook.cache, job->address, job->nbytes, hook.abi.class_of_step[(job->nbytes + 15) / 16]);
}

static void free_block(struct block *block) {
  bool ours = hook.cache && block->generation == hook.generation && !block->kept;
  if (ours && block->job.address && !put_in_cache(&block->job)) {
    queue_job(block);
  } else {
    free(block);
  }
}

static void disown(struct block *block) {
  if (block->disowned || block->job.nbytes < REUSED_BYTES || !block->array) return;
  block->disowned = block->array->flags & OWNS_DATA;
  block->array->flags &= ~OWNS_DATA;
}

/* ---- the functions that numpy calls ---- */

static void array_deleted(void *array) {
  if (load_relaxed(&newest) == array) store_relaxed(&newest, NULL);
  struct array_fields *fields = fields_of(array);
  lock_hook();
  struct block *block = block_at((uint64_t)fields->data);
  if (block && block->array == fields) {
    if (block->disowned) fields->flags |= OWNS_DATA;
    block->array = NULL;
  }
  unlock_hook();
  hook.delete_array(array);
}

static bool wait_for_post(sem_t *semaphore, int seconds) {
  struct timespec deadline;
  clock_gettime(CLOCK_REALTIME, &deadline);
  deadline.tv_sec += seconds;
  while (sem_timedwait(semaphore, &deadline) != 0) {
    if (errno != EINTR) return false;
  }
  return true;
}

/* Call this under the mutex.  The mutex is released during the wait.  False after a timeout; the job then owns the
 * block. */
static bool request_block(struct block *block) {
  sem_init(&block->done, 0, 0);
  queue_job(block);
  unlock_hook();
  /* This is the only reliable way to release a lock that this thread may not hold. */
  int state = dsm_python.PyGILState_Ensure();
  void *thread = dsm_python.PyEval_SaveThread();
  bool done = wait_for_post(&block->done, TIMEOUT_S);
  dsm_python.PyEval_RestoreThread(thread);
  dsm_python.PyGILState_Release(state);
  lock_hook();
  block->abandoned = !done && sem_trywait(&block->done) != 0;
  return !block->abandoned;
}

/* The width of a new array's elements.  Complex numbers and records count as bytes, because they have parts. */
static uint8_t width_of(const struct array_fields *array) {
  if (!array || !array->nd || !strchr("iufmM", array->dtype[hook.abi.object_bytes + sizeof(void *)])) return 1;
  const intptr_t *strides = array->strides;
  intptr_t offsets = strides[0] | strides[array->nd - 1] | 8; /* one of them is the item's size, or a multiple */
  return (uint8_t)(offsets & -offsets);
}

static void *allocate_shared(struct array_fields *array, size_t nbytes, bool zero) {
  if (!nbytes) nbytes = 1;
  lock_hook();
  if (!hook.cache) {
    unlock_hook();
    return calloc(nbytes, 1);
  }
  void *data = NULL;
  struct block *block = calloc(1, sizeof *block);
  if (block) {
    block->job = (struct dsm_numpy_job){dsm_cache_take(hook.cache, nbytes, 0), nbytes, hook.forks, 0};
    block->generation = hook.generation;
    block->array = array;
  }
  if (block && (block->job.address || request_block(block))) {
    struct block **entry = block->job.address ? tsearch(block, &hook.blocks, compare_blocks) : NULL;
    if (entry && *entry == block) {
      data = (void *)block->job.address;
    } else {
      free_block(block);
    }
  }
  unlock_hook();
  if (data) dsm_note_width((uint64_t)data, (uint64_t)data + nbytes, width_of(array));
  return data && zero && !block->job.zeroed ? memset(data, 0, nbytes) : data;
}

static void *hook_malloc(UNUSED void *context, size_t nbytes) {
  struct array_fields *array = array_to_share();
  return array ? allocate_shared(array, nbytes, false) : malloc(nbytes);
}

static void *hook_calloc(UNUSED void *context, size_t count, size_t size) {
  size_t nbytes;
  if (__builtin_mul_overflow(count, size, &nbytes)) return NULL;
  struct array_fields *array = array_to_share();
  return array ? allocate_shared(array, nbytes, true) : calloc(count, size);
}

static void hook_free(UNUSED void *context, void *data, UNUSED size_t estimated_bytes) {
  lock_hook();
  struct block *block = block_at((uint64_t)data);
  if (block) {
    tdelete(block, &hook.blocks, compare_blocks);
    free_block(block);
    data = NULL;
  }
  unlock_hook();
  free(data);
}

static void *hook_realloc(void *context, void *data, size_t nbytes) {
  lock_hook();
  struct block *block = block_at((uint64_t)data);
  unlock_hook();
  if (!block) return realloc(data, nbytes);
  void *moved = allocate_shared(block->array, nbytes, false);
  if (!moved) return NULL;
  memcpy(moved, data, nbytes < block->job.nbytes ? nbytes : block->job.nbytes);
  lock_hook();
  if (block->disowned && block->array) block->array->flags |= OWNS_DATA; /* no other process has the new block */
  block->array = NULL;
  unlock_hook();
  hook_free(context, data, 0);
  return moved;
}

/* Version 1 of numpy's PyDataMem_Handler. */
static struct {
  char name[127];
  uint8_t version;
  void *context, *functions[4];
} numpy_handler = {"dsm", 1, NULL, {hook_malloc, hook_calloc, hook_realloc, hook_free}};

/* ---- fork ---- */

static void disown_entry(const void *entry, UNUSED VISIT visit, UNUSED int depth) {
  disown(*(struct block *const *)entry);
}

static void before_fork(void) {
  lock_hook();
  twalk(hook.blocks, disown_entry);
}

static void forked_parent(void) {
  hook.forks++;
  unlock_hook();
}

static void forked_child(void) {
  hook.cache = NULL;
  hook.first = NULL;
  sem_init(&hook.work, 0, 0);
  unlock_hook();
}

/* ---- the functions that Python calls ---- */

void *dsm_numpy_install(const struct dsm_numpy_abi *abi, void **tp_alloc, void **tp_dealloc) {
  lock_hook();
  if (!hook.new_array) {
    hook.abi = *abi;
    hook.new_array = *tp_alloc;
    hook.delete_array = *tp_dealloc;
    sem_init(&hook.work, 0, 0);
    pthread_atfork(before_fork, forked_parent, forked_child);
    __atomic_store_n(tp_dealloc, array_deleted, __ATOMIC_RELEASE);
    __atomic_store_n(tp_alloc, array_created, __ATOMIC_RELEASE);
  }
  unlock_hook();
  return &numpy_handler;
}

void dsm_numpy_use(struct dsm_cache *cache) {
  lock_hook();
  hook.cache = cache;
  if (cache) hook.generation++;
  sem_post(&hook.work);
  unlock_hook();
}

int dsm_numpy_next(struct dsm_numpy_job **job, int seconds) {
  wait_for_post(&hook.work, seconds);
  lock_hook();
  int result = hook.first ? 1 : hook.cache ? 0 : -ESRCH;
  if (hook.first) {
    *job = &hook.first->job;
    hook.first = hook.first->next;
  }
  unlock_hook();
  return result;
}

void dsm_numpy_allocated(struct dsm_numpy_job *job) {
  struct block *block = (struct block *)job;
  lock_hook();
  if (block->abandoned) {
    free_block(block);
  } else {
    sem_post(&block->done);
  }
  unlock_hook();
}

void dsm_numpy_freed(struct dsm_numpy_job *job) { free(job); }

void dsm_numpy_keep(uint64_t address) {
  lock_hook();
  struct block *block = block_at(address);
  if (block) {
    block->kept = true;
    disown(block);
  }
  unlock_hook();
}

uint64_t dsm_numpy_forked(void) {
  lock_hook();
  uint64_t forks = hook.forks;
  sem_post(&hook.work);
  unlock_hook();
  return forks;
}
