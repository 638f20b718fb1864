/* The hooks of sequential.h in the manager's wait.  build_shim.py passes these declarations to cffi. */
#ifndef DSM_PAGE_DRIVER_H
#define DSM_PAGE_DRIVER_H

#include <stdbool.h>
#include <stdint.h>

struct dsm_predictor;

/* A command that a worker has yet to acknowledge. */
struct dsm_awaited_command {
  uint64_t token, worker, sequence;
};

/* The I/O that C has begun during a wait.  Python continues it when the wait returns (ordering rule 40). */
struct dsm_page_records {
  /* Set by Python: */
  bool python_lowers;     /* it is waiting for an acknowledgement from a worker */
  uint64_t reclaim_bytes; /* it must see an entry of `discards` that has this size */
  /* Reset by Python: */
  uint32_t payloads; /* long ones that are arriving */
  struct {
    struct dsm_awaited_command *at;
    uint32_t count, room;
  } commands;
  /* Obsolete frames.  Each region has one entry: its number, the page of its first discard, and the total count. */
  uint32_t discard_count;
  uint64_t discards[64][3];
  /* Statistics: */
  uint64_t faults, requests_served, pages_in, pages_out, bytes_in, bytes_out;
};

/* A page up to this size is sent without the blocks of zeros at its end, which are most of a small array's page. */
enum { DSM_MAX_TRIMMED_BYTES = 16 << 10 };
uint32_t dsm_trimmed_length(const uint8_t *page, uint32_t length);

struct dsm_page_driver; /* starts with a struct dsm_path */

/* From now on, the protocol's `perform` gets only the effects that C leaves to it.  NULL if there is no memory. */
struct dsm_page_driver *dsm_page_driver_new(struct dsm_predictor *predictor, struct dsm_page_records *records);
void dsm_page_driver_free(struct dsm_page_driver *driver);
/* Call this when the wait has returned. */
void dsm_page_driver_stop(struct dsm_page_driver *driver);

#endif
