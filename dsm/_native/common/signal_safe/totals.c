/* The samples in the totals of a site.  Workers add single waits to them, and the manager adds whole totals.
 *
 * Each key has one bucket.  In `pages` and `rounds`, the key with the lowest hash keeps the bucket, so ranks choose the
 * same keys without communicating.  Written pages come first, because plans hide most write faults.  In `hot_pages`, a
 * key keeps its bucket while it has cost more than its other_writers together (the majority vote of Boyer and Moore).
 */
#include "common/signal_safe/totals.h"

#define HOT_FAULTS 16

SIGNAL_SAFE static bool displaces(uint64_t key, uint64_t old) { return key && (!old || dsm_mix(key) < dsm_mix(old)); }

SIGNAL_SAFE static void merge_page(struct dsm_page_sample *to, const struct dsm_page_sample *from) {
  bool has_read = to->faults > to->writes;
  if (from->faults > from->writes && (!has_read || from->first_read < to->first_read))
    to->first_read = from->first_read;
  to->ns += from->ns;
  to->faults += from->faults;
  if (!from->writes) return;
  if (!to->writes || from->last_written > to->last_written) to->last_written = from->last_written;
  if (!to->writes || from->first_written < to->first_written) {
    to->first_written = from->first_written;
    to->first_writes = 0;
  }
  if (from->first_written == to->first_written) to->first_writes += from->first_writes;
  to->writes += from->writes;
}

SIGNAL_SAFE static void sample_page(struct dsm_totals *totals, const struct dsm_page_sample *page) {
  struct dsm_page_sample *bucket = &totals->pages[page->key % DSM_SITE_SAMPLES];
  if (bucket->key == page->key) {
    merge_page(bucket, page);
  } else if (!page->writes == !bucket->writes ? displaces(page->key, bucket->key) : page->writes != 0) {
    *bucket = *page;
  }
}

SIGNAL_SAFE static void vote_for_page(struct dsm_totals *totals, const struct dsm_page_sample *page) {
  struct dsm_page_sample *bucket = &totals->hot_pages[page->key % DSM_SITE_SAMPLES];
  uint64_t lead = bucket->ns;
  if (bucket->key == page->key) {
    merge_page(bucket, page);
  } else if (page->ns > lead) {
    *bucket = *page;
    bucket->ns -= lead;
  } else {
    bucket->ns -= page->ns;
  }
}

SIGNAL_SAFE void dsm_totals_add_page(struct dsm_totals *totals, const struct dsm_page_sample *page) {
  sample_page(totals, page);
  vote_for_page(totals, page);
}

SIGNAL_SAFE void dsm_totals_add_round(struct dsm_totals *totals, const struct dsm_round_sample *round) {
  struct dsm_round_sample *bucket = &totals->rounds[round->key % DSM_SITE_SAMPLES];
  if (displaces(round->key, bucket->key)) *bucket = *round;
}

void dsm_totals_add(struct dsm_totals *to, const struct dsm_totals *from) {
  to->ns += from->ns;
  to->count += from->count;
  to->bytes += from->bytes;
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
