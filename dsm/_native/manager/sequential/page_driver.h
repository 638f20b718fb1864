/* The hooks of sequential.h in the manager's wait.  build_shim.py passes these declarations to cffi. */
#ifndef DSM_PAGE_DRIVER_H
#define DSM_PAGE_DRIVER_H

#include <stdbool.h>
#include <stdint.h>

struct dsm_predictor;
struct dsm_awaited_commands;
struct dsm_control_block;
struct dsm_sequential;

/* The I/O that C has begun during a wait.  Python continues it when the wait returns (ordering rule 40). */
struct dsm_page_records {
  /* Set by Python: */
  struct dsm_awaited_commands *commands;
  uint64_t reclaim_bytes; /* it must see an entry of `discards` that has this size */
  /* Reset by Python: */
  uint32_t payloads; /* long ones that are arriving */
  /* Obsolete frames.  Each region has one entry: its number, the page of its first discard, and the total count. */
  uint32_t discard_count;
  uint64_t discards[64][3];
  /* Statistics: */
  uint64_t faults, requests_served;
};

/* Start the hold times of the pages that woken threads have mapped.  Both drivers call this. */
void dsm_start_holds(struct dsm_sequential *protocol, struct dsm_control_block *control_block);

struct dsm_page_driver; /* starts with a struct dsm_path */

/* From now on, the protocol's `perform` gets only the effects that C leaves to it.  NULL if there is no memory. */
struct dsm_page_driver *dsm_page_driver_new(struct dsm_predictor *predictor, struct dsm_page_records *records);
void dsm_page_driver_free(struct dsm_page_driver *driver);
/* Call this when the wait has returned. */
void dsm_page_driver_stop(struct dsm_page_driver *driver);

#endif
