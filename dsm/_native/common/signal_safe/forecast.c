/* Recording and predicting the losses of pages.  forecast.h explains their purpose. */
#include "common/shared.h"

#define BITS 2           /* for each interval */
#define LONGEST_PERIOD 8 /* as for plans; also the number of intervals that must match */
#define RECENT ((UINT64_C(1) << BITS * LONGEST_PERIOD) - 1)

/* The hash keeps pages that are a multiple of DSM_HISTORIES apart from always sharing a history. */
SIGNAL_SAFE static uint32_t key_of(uint32_t region, uint64_t page) {
  return (uint32_t)(page + ((page / DSM_HISTORIES + ((uint64_t)region << 20)) * UINT64_C(0x9E3779B97F4A7C15) >> 32));
}

/* The losses of a page in `interval` and before it. */
SIGNAL_SAFE static uint64_t losses_until(struct dsm_forecasts *all, uint32_t key, uint32_t interval) {
  struct dsm_history *history = &all->histories[key % DSM_HISTORIES];
  uint32_t age = interval - load_relaxed(&history->interval);
  return load_relaxed(&history->key) == key && age < 64 / BITS ? load_relaxed(&history->losses) << BITS * age : 0;
}

void dsm_record_loss(struct dsm_forecasts *all, uint32_t region, uint64_t page, uint64_t count, uint32_t level) {
  if (count > DSM_FAST_RUN) return;
  uint32_t interval = load_relaxed(&all->arrivals);
  for (uint64_t end = page + count; page < end; page++) {
    uint32_t key = key_of(region, page);
    struct dsm_history *history = &all->histories[key % DSM_HISTORIES];
    store_relaxed(&history->losses, losses_until(all, key, interval) | (DSM_LEVEL & ~level));
    store_relaxed(&history->interval, interval);
    store_relaxed(&history->key, key);
  }
}

SIGNAL_SAFE int dsm_forecast(struct dsm_forecasts *all, uint32_t region, uint64_t page, bool is_next) {
  uint64_t losses = losses_until(all, key_of(region, page), load_relaxed(&all->arrivals) + is_next);
  uint64_t past = losses >> BITS;
  for (uint32_t period = 1; past & RECENT && period <= LONGEST_PERIOD; period++) {
    if ((past ^ past >> BITS * period) & RECENT) continue;
    uint64_t expected = losses >> BITS * period & DSM_LEVEL;
    bool is_pending = expected & ~losses;
    return (int)(is_pending ? DSM_LEVEL & ~expected : DSM_WRITE);
  }
  return -ENOENT;
}
