/* See totals.c. */
#ifndef DSM_TOTALS_H
#define DSM_TOTALS_H

#include "common/shared.h"

SIGNAL_SAFE static inline uint64_t dsm_mix(uint64_t value) {
  value *= UINT64_C(0x9e3779b97f4a7c15);
  return (value ^ value >> 32) * UINT64_C(0x9e3779b97f4a7c15);
}

SIGNAL_SAFE void dsm_totals_add_page(struct dsm_totals *totals, const struct dsm_page_sample *page);
SIGNAL_SAFE void dsm_totals_add_round(struct dsm_totals *totals, const struct dsm_round_sample *round);

#endif
