/* The byte that a node has for each page, and its owner's entry (dsm/protocol/coherence/page_table explains both). */
#ifndef DSM_PAGE_STATES_H
#define DSM_PAGE_STATES_H

enum state {
  INVALID,
  SHARED,
  EXCLUSIVE,
  READING,
  WRITING,
  UPGRADING,
  READING_AHEAD,
  DOWNGRADING,
  INVALIDATING,
  DORMANT,
  LEAVING = INVALIDATING /* in the update protocol */
};

#define LOST_WITH (1u << 14) /* plus the node with which the page was lost */

#endif
