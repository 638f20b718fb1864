/* Exchanges in C: the data that exchange.c shares with dsm/manager/sync/steady_releases.py.  build_shim.py passes these
 * declarations to cffi.
 */
#ifndef DSM_EXCHANGE_H
#define DSM_EXCHANGE_H

#include "manager/fast_path/fast.h"

struct dsm_path;
struct dsm_header;

/* A region with carried pages.  All pointers refer to Python's arrays, which have one element for each page. */
struct dsm_carried_region {
  struct dsm_fast_region *table;
  uint64_t twins;
  const uint8_t *twin_states;
  uint16_t *sources;
  uint8_t *streaks;
  /* The log, which Python reads and clears: */
  uint8_t *sent, *received; /* the number of changes */
  uint64_t *changed;        /* the pages with a count that is not zero */
  uint64_t changed_count;
  uint32_t rounds;
  /* Python takes over when these two are equal: */
  uint32_t idle_rounds, max_idle_rounds; /* since this node last changed a page */
};

/* Ascending pages with the same partner. */
struct dsm_exchange_group {
  struct dsm_carried_region *region;
  uint32_t partner;
  const uint64_t *pages;
  uint64_t count;
};

/* An EXCHANGE that has not been answered. */
struct dsm_exchange {
  struct dsm_carried_region *region;
  uint32_t partner, request, page_count, length;
  uint64_t first, end; /* its range of pages */
};

/* Starts as zeros. */
struct dsm_exchanges {
  /* Set by Python: */
  struct dsm_fast *fast_path;
  _Bool is_checked; /* for races */
  uint32_t group_count;
  struct dsm_exchange_group *groups; /* those of one region are adjacent */
  uint64_t review_period;            /* Python runs the rounds whose numbers are multiples of this; 0: none */
  /* The release in progress: */
  struct dsm_tree *tree; /* whose threads are waiting for it; otherwise NULL */
  uint32_t next_group;
  uint64_t next_index;
  uint32_t in_flight; /* a bit for each element of `window` */
  struct dsm_exchange window[32];
  uint8_t payloads[32][65536];
};

/* True if C can perform the memory release of this round of a barrier, at which all threads have arrived. */
bool dsm_exchange_is_ready(const struct dsm_exchanges *all, uint64_t round);
void dsm_exchange_begin(struct dsm_exchanges *all, struct dsm_tree *tree);
/* True if dsm_exchange_advance has more to send now. */
bool dsm_exchange_can_send(const struct dsm_exchanges *all);
/* Send the next message, if there is one.  Returns true when the release is complete. */
bool dsm_exchange_advance(struct dsm_exchanges *all, struct dsm_path *path);
/* Handle a coherence message, like the `message` hook of a path. */
bool dsm_exchange_receive(struct dsm_exchanges *all, struct dsm_path *path, uint32_t sender,
                          const struct dsm_header *header, const uint8_t *payload);

#endif
