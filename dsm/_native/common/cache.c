/* The block cache of a worker: free small blocks of a heap, in a memory file.
 *
 * Most allocations of a small block pop one from a stack in the memory file, and most frees push one, without asking
 * the manager.  The manager maps the file too.  When the worker dies, the manager reads which blocks the worker kept
 * and returns them to the pool.  Only this source file knows the layout of the memory file; Python uses it through
 * `dsm._native.caches`.  A file of zeros is an empty cache.
 *
 * Blocks move between cache and pool in numbered batches.  A batch from the pool is pushed on a stack (`fill`).  When a
 * stack is full, a batch moves to the outbox (`spill`), from where it is sent to the pool.  A block of another node
 * that was freed here waits in the return ring until the manager sends it home.
 *
 * A worker may die between any two stores.  Their order ensures that no block is ever handed out twice, and that at
 * most one is lost:
 *
 *   take    counts, lowers the stack, returns.  Before the stack is lowered, the block is still in the cache and the
 *           program does not have it.  From then until take returns, a death loses that one block.
 *   put     stores the block, raises the stack, counts.  Before the stack is raised, a death loses that one block.
 *   fill    stores the batch, raises the stack, stores the batch's number in `filled`.  The manager remembers a batch
 *           until it sees that number.  After a death in between, it takes back both that batch and what is on the
 *           stacks, each block once.
 *   spill   copies the batch to the outbox, stores `leaving`, lowers the stack.  A block that is in both places counts
 *           once.  The manager knows the number of the last batch it received and ignores an outbox with that number.
 *
 * So a counter is wrong by at most one operation, the one that the death interrupted.
 *
 * All threads of a process share the cache under a spin lock, which is held for a few instructions.  It must not be a
 * Python lock: a Python signal handler could interrupt the thread that holds the lock and then wait for it forever.
 */
#include <stdlib.h>

#include "common/signal_safe/os.h"
#include "shim.h"

#define STEP_SHIFT 4  /* size classes are multiples of 16 bytes */
#define NODE_SHIFT 48 /* in the ring, the upper bits of a block's address hold its node */

/* The memory file.  The manager writes `returns_taken`, the worker everything else. */
struct file {
  _Atomic uint64_t allocations, frees; /* blocks that this worker allocated and freed, with and without the cache */
  _Atomic uint64_t bytes_allocated, bytes_freed; /* their bytes, as the program requested them */
  _Atomic uint64_t filled;                       /* number of the last batch that came from the pool */
  _Atomic uint64_t leaving;                      /* the batch in the outbox: its number << 16 | its blocks */
  _Atomic uint64_t returns_taken, returns_put;   /* how many entries were ever taken from and put into the ring */
  struct {
    _Atomic uint64_t place, nbytes;
  } returns[DSM_RETURN_SLOTS];
  _Atomic uint64_t words[]; /* the number of blocks on each class's stack; the outbox; the stacks */
};

struct size_class {
  uint32_t stack;    /* where its stack begins in `words` */
  uint32_t capacity; /* the most blocks that `put` keeps; there is room for another batch */
  uint32_t batch;
};

struct dsm_cache {
  struct file *file;
  _Atomic uint32_t locked;
  uint32_t classes;
  uint32_t steps;         /* entries of class_of_step */
  uint8_t *class_of_step; /* follows by_class */
  struct size_class by_class[];
};

static uint32_t outbox_blocks(const uint32_t *batches, uint32_t classes) {
  uint32_t most = 0;
  for (uint32_t cls = 0; cls < classes; cls++) most = batches[cls] > most ? batches[cls] : most;
  return most;
}

uint64_t dsm_cache_bytes(const uint32_t *capacities, const uint32_t *batches, uint32_t classes) {
  uint64_t words = classes + outbox_blocks(batches, classes);
  for (uint32_t cls = 0; cls < classes; cls++) words += capacities[cls] + batches[cls];
  return sizeof(struct file) + words * sizeof(uint64_t);
}

struct dsm_cache *dsm_cache_new(void *file, const uint8_t *class_of_step, uint32_t steps, const uint32_t *capacities,
                                const uint32_t *batches, uint32_t classes) {
  struct dsm_cache *cache = malloc(sizeof *cache + classes * sizeof(struct size_class) + steps);
  if (!cache) return NULL;
  *cache = (struct dsm_cache){.file = file, .classes = classes, .steps = steps};
  cache->class_of_step = memcpy(cache->by_class + classes, class_of_step, steps);
  for (uint32_t cls = 0, next = classes + outbox_blocks(batches, classes); cls < classes; cls++) {
    cache->by_class[cls] = (struct size_class){next, capacities[cls], batches[cls]};
    next += capacities[cls] + batches[cls];
  }
  return cache;
}

void dsm_cache_free(struct dsm_cache *cache) { free(cache); }

static _Atomic uint64_t *outbox(struct dsm_cache *cache) { return cache->file->words + cache->classes; }

/* Call this under the lock.  No other process writes the counters. */
static void add(_Atomic uint64_t *counter, uint64_t more) { store_relaxed(counter, load_relaxed(counter) + more); }

/* ---- allocating and freeing ---- */

uint64_t dsm_cache_take(struct dsm_cache *cache, uint64_t nbytes, int zero) {
  uint64_t step = (nbytes + 15) >> STEP_SHIFT;
  if (step >= cache->steps || nbytes + 15 < nbytes) return 0;
  return dsm_cache_take_class(cache, cache->class_of_step[step], nbytes, zero);
}

uint64_t dsm_cache_take_class(struct dsm_cache *cache, uint32_t cls, uint64_t nbytes, int zero) {
  if (cls >= cache->classes) return 0;
  uint64_t address = 0;
  dsm_spin_lock(&cache->locked);
  struct file *file = cache->file;
  uint64_t blocks = load_relaxed(&file->words[cls]);
  if (blocks) {
    address = load_relaxed(&file->words[cache->by_class[cls].stack + blocks - 1]);
    add(&file->allocations, 1);
    add(&file->bytes_allocated, nbytes);
    store_release(&file->words[cls], blocks - 1);
  }
  dsm_spin_unlock(&cache->locked);
  if (address && zero) memset((void *)address, 0, nbytes);
  return address;
}

int dsm_cache_put(struct dsm_cache *cache, uint64_t address, uint64_t nbytes, uint32_t cls) {
  if (cls >= cache->classes) return 0;
  dsm_spin_lock(&cache->locked);
  struct file *file = cache->file;
  uint64_t blocks = load_relaxed(&file->words[cls]);
  int fits = blocks < cache->by_class[cls].capacity;
  if (fits) {
    store_relaxed(&file->words[cache->by_class[cls].stack + blocks], address);
    store_release(&file->words[cls], blocks + 1);
    add(&file->frees, 1);
    add(&file->bytes_freed, nbytes);
  }
  dsm_spin_unlock(&cache->locked);
  return fits;
}

void dsm_cache_count(struct dsm_cache *cache, uint64_t allocations, uint64_t frees, uint64_t bytes_allocated,
                     uint64_t bytes_freed) {
  dsm_spin_lock(&cache->locked);
  struct file *file = cache->file;
  add(&file->allocations, allocations);
  add(&file->frees, frees);
  add(&file->bytes_allocated, bytes_allocated);
  add(&file->bytes_freed, bytes_freed);
  dsm_spin_unlock(&cache->locked);
}

/* ---- batches between the cache and the pool ---- */

int dsm_cache_fill(struct dsm_cache *cache, uint32_t cls, const uint64_t *addresses, uint32_t n, uint64_t number) {
  if (cls >= cache->classes) return 0;
  dsm_spin_lock(&cache->locked);
  struct file *file = cache->file;
  /* A caller that was interrupted repeats the call.  Push the batch only once. */
  int done = number <= load_relaxed(&file->filled);
  uint64_t blocks = load_relaxed(&file->words[cls]);
  if (!done && blocks + n <= cache->by_class[cls].capacity + cache->by_class[cls].batch) {
    _Atomic uint64_t *top = &file->words[cache->by_class[cls].stack + blocks];
    for (uint32_t i = 0; i < n; i++) store_relaxed(&top[i], addresses[i]);
    store_release(&file->words[cls], blocks + n);
    store_release(&file->filled, number);
    done = 1;
  }
  dsm_spin_unlock(&cache->locked);
  return done;
}

uint32_t dsm_cache_spill(struct dsm_cache *cache, uint32_t cls) {
  if (cls >= cache->classes) return 0;
  dsm_spin_lock(&cache->locked);
  struct file *file = cache->file;
  uint64_t leaving = load_relaxed(&file->leaving), blocks = load_relaxed(&file->words[cls]);
  uint32_t n = blocks < cache->by_class[cls].batch ? (uint32_t)blocks : cache->by_class[cls].batch;
  if (leaving & 0xffff) n = 0; /* the outbox is occupied */
  if (n) {
    const _Atomic uint64_t *top = &file->words[cache->by_class[cls].stack + blocks];
    for (uint32_t i = 0; i < n; i++) store_relaxed(&outbox(cache)[i], load_relaxed(top - 1 - i));
    /* The manager accepts each number once.  Choose it under the lock, so that no two callers choose the same one. */
    store_release(&file->leaving, ((leaving >> 16) + 1) << 16 | n);
    store_release(&file->words[cls], blocks - n);
  }
  dsm_spin_unlock(&cache->locked);
  return n;
}

void dsm_cache_sent(struct dsm_cache *cache, uint64_t number) {
  dsm_spin_lock(&cache->locked);
  _Atomic uint64_t *leaving = &cache->file->leaving;
  if (load_relaxed(leaving) >> 16 == number)
    store_release(leaving, number << 16); /* otherwise it holds a later batch */
  dsm_spin_unlock(&cache->locked);
}

/* ---- the return ring: one thread of the worker puts, the manager takes ---- */

int dsm_cache_return(struct dsm_cache *cache, uint32_t node, uint64_t address, uint64_t nbytes) {
  struct file *file = cache->file;
  uint64_t put = load_relaxed(&file->returns_put);
  if (put - load_acquire(&file->returns_taken) >= DSM_RETURN_SLOTS) return 0;
  store_relaxed(&file->returns[put % DSM_RETURN_SLOTS].place, (uint64_t)node << NODE_SHIFT | address);
  store_relaxed(&file->returns[put % DSM_RETURN_SLOTS].nbytes, nbytes);
  store_release(&file->returns_put, put + 1);
  return 1;
}

uint64_t dsm_cache_returning(struct dsm_cache *cache) {
  return load_relaxed(&cache->file->returns_put) - load_acquire(&cache->file->returns_taken);
}

int dsm_cache_take_returns(struct dsm_cache *cache, uint64_t *out) {
  struct file *file = cache->file;
  uint64_t taken = load_relaxed(&file->returns_taken), put = load_acquire(&file->returns_put);
  if (put - taken > DSM_RETURN_SLOTS) return -EBADMSG;
  for (uint64_t i = taken; i != put; i++) {
    uint64_t place = load_relaxed(&file->returns[i % DSM_RETURN_SLOTS].place);
    *out++ = place >> NODE_SHIFT;
    *out++ = place & ((UINT64_C(1) << NODE_SHIFT) - 1);
    *out++ = load_relaxed(&file->returns[i % DSM_RETURN_SLOTS].nbytes);
  }
  store_release(&file->returns_taken, put);
  return (int)(put - taken);
}

/* ---- reading a cache, even after its worker died or overwrote it ---- */

void dsm_cache_counters(struct dsm_cache *cache, uint64_t *out) {
  const struct file *file = cache->file;
  out[0] = load_relaxed(&file->allocations);
  out[1] = load_relaxed(&file->frees);
  out[2] = load_relaxed(&file->bytes_allocated);
  out[3] = load_relaxed(&file->bytes_freed);
  out[4] = load_acquire(&file->filled);
}

int dsm_cache_stack(struct dsm_cache *cache, uint32_t cls, uint64_t *out) {
  uint64_t blocks = load_acquire(&cache->file->words[cls]);
  if (blocks > cache->by_class[cls].capacity + cache->by_class[cls].batch) return -EBADMSG;
  for (uint64_t i = 0; i < blocks; i++) out[i] = load_relaxed(&cache->file->words[cache->by_class[cls].stack + i]);
  return (int)blocks;
}

int dsm_cache_outbox(struct dsm_cache *cache, uint64_t *number, uint64_t *out) {
  uint64_t leaving = load_acquire(&cache->file->leaving), blocks = leaving & 0xffff;
  *number = leaving >> 16;
  if (blocks > cache->by_class[0].stack - cache->classes) return -EBADMSG;
  for (uint64_t i = 0; i < blocks; i++) out[i] = load_relaxed(&outbox(cache)[i]);
  return (int)blocks;
}
