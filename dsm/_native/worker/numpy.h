/* numpy's allocator hook (numpy.c).  build_shim.py passes these declarations to cffi. */
#ifndef DSM_NUMPY_H
#define DSM_NUMPY_H

#include "shim.h"

struct dsm_numpy_abi {
  uint64_t object_bytes;        /* size of a Python object's header */
  uint64_t flags_offset;        /* where a dtype has its flags */
  uint64_t small_bytes;         /* largest block in a block cache */
  const uint8_t *class_of_step; /* as in dsm_cache_new; must stay valid */
};

struct dsm_numpy_job {
  uint64_t address; /* the block to free; 0 asks for a new one */
  uint64_t nbytes;
  uint64_t forks; /* how often the process had forked when the block was allocated */
  int zeroed;     /* the new block is known to contain zeros */
};

/* Wrap two slots of ndarray's type, once, and return the PyDataMem_Handler. */
void *dsm_numpy_install(const struct dsm_numpy_abi *abi, void **tp_alloc, void **tp_dealloc);
/* Allocate from the heap with this cache; NULL: from private memory. */
void dsm_numpy_use(struct dsm_cache *cache);
/* 1 with the next job, 0 after the timeout or a fork, -ESRCH if no job is left and no heap is in use. */
int dsm_numpy_next(struct dsm_numpy_job **job, int seconds);
/* Finish a job.  An allocation has failed if its address is still 0. */
void dsm_numpy_allocated(struct dsm_numpy_job *job);
void dsm_numpy_freed(struct dsm_numpy_job *job);
/* Never free the block that contains `address`, if there is one. */
void dsm_numpy_keep(uint64_t address);
/* Wake the allocator thread after a fork, and return the number of forks. */
uint64_t dsm_numpy_forked(void);

#endif
