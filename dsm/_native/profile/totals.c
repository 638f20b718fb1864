/* The samples in the totals of a site.  Workers add single waits to them, and the manager adds whole totals.
 *
 * Each key has one place.  In `pages` and `rounds`, the key with the lowest hash keeps the place, so ranks choose the
 * same keys without communicating.  Written pages come first, because plans hide most write faults.  In `hot_pages`, a
 * key keeps its place while it has cost more than its rivals together (the majority vote of Boyer and Moore).
 */
#include "profile/timer.h"

#define HOT_FAULTS 16

SIGNAL_SAFE static bool displaces(uint64_t key, uint64_t old) { return key && (!old || dsm_mix(key) < dsm_mix(old)); }

SIGNAL_SAFE static void merge_page(struct dsm_page_sample *to, const struct dsm_page_sample *from) {
  if (from->writes && (!to->writes || from->first_written < to->first_written)) to->first_written = from->first_written;
  to->ns += from->ns;
  to->faults += from->faults;
  to->writes += from->writes;
}

SIGNAL_SAFE static void sample_page(struct dsm_totals *totals, const struct dsm_page_sample *page) {
  struct dsm_page_sample *place = &totals->pages[page->key % DSM_SITE_SAMPLES];
  if (place->key == page->key) {
    merge_page(place, page);
  } else if (!page->writes == !place->writes ? displaces(page->key, place->key) : page->writes != 0) {
    *place = *page;
  }
}

SIGNAL_SAFE static void vote_for_page(struct dsm_totals *totals, const struct dsm_page_sample *page) {
  struct dsm_page_sample *place = &totals->hot_pages[page->key % DSM_SITE_SAMPLES];
  uint64_t lead = place->ns;
  if (place->key == page->key) {
    merge_page(place, page);
  } else if (page->ns > lead) {
    *place = *page;
    place->ns -= lead;
  } else {
    place->ns -= page->ns;
  }
}

SIGNAL_SAFE void dsm_totals_add_page(struct dsm_totals *totals, const struct dsm_page_sample *page) {
  sample_page(totals, page);
  vote_for_page(totals, page);
}

SIGNAL_SAFE void dsm_totals_add_round(struct dsm_totals *totals, const struct dsm_round_sample *round) {
  struct dsm_round_sample *place = &totals->rounds[round->key % DSM_SITE_SAMPLES];
  if (displaces(round->key, place->key)) *place = *round;
}

void dsm_totals_add(struct dsm_totals *to, const struct dsm_totals *from) {
  to->ns += from->ns;
  to->count += from->count;
  to->write_ns += from->write_ns;
  to->indexed_ns += from->indexed_ns;
  to->planned_ns += from->planned_ns;
  to->jump_ns += from->jump_ns;
  to->backward_ns += from->backward_ns;
  for (uint32_t i = 0; i < DSM_SITE_SAMPLES; i++) {
    sample_page(to, &from->pages[i]);
    vote_for_page(to, &from->hot_pages[i]);
    dsm_totals_add_round(to, &from->rounds[i]);
  }
}

uint64_t dsm_totals_hot_ns(const struct dsm_totals *totals) {
  uint64_t ns = 0;
  for (uint32_t i = 0; i < DSM_SITE_SAMPLES; i++) {
    if (totals->hot_pages[i].faults >= HOT_FAULTS) ns += totals->hot_pages[i].ns;
  }
  return ns > totals->planned_ns ? ns : totals->planned_ns;
}
