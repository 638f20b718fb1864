/* Forecasts: after which barriers will this node lose a page (docs/internals/plans.md)?
 *
 * An *interval* lasts from one arrival of the node at a tree barrier until the next.  For the pages of short runs, the
 * manager records which access it revoked in each recent interval.  If that history is periodic, a worker can keep a
 * page mapped until the last barrier before its revocation (hints.c).  A race can only spoil a guess.
 */
#ifndef DSM_FORECAST_H
#define DSM_FORECAST_H

#include "common/signal_safe/os.h"

#define DSM_FAST_RUN 16 /* pages */
#define DSM_HISTORIES 256

struct dsm_forecasts {
  _Alignas(64) _Atomic uint32_t arrivals; /* the number of the current interval */
  struct dsm_history {
    _Atomic uint32_t key;      /* a hash of the region and the page */
    _Atomic uint32_t interval; /* of the latest loss */
    _Atomic uint64_t losses;   /* the lost bits of DSM_LEVEL in that interval and in earlier ones, lowest first */
  } histories[DSM_HISTORIES];
};

/* The manager has lowered these pages to `level`. */
void dsm_record_loss(struct dsm_forecasts *all, uint32_t region, uint64_t page, uint64_t count, uint32_t level);
/* The highest level that a page can probably keep for the rest of this interval, or for the whole next one.
 * -ENOENT if its history is not periodic. */
SIGNAL_SAFE int dsm_forecast(struct dsm_forecasts *all, uint32_t region, uint64_t page, bool is_next);

#endif
