/* Inline functions for the types of node_sets.h, which cffi must be able to read. */
#ifndef DSM_NODES_H
#define DSM_NODES_H

#include "manager/node_sets.h"

#include <stdbool.h>
#include <string.h>

#define DSM_NODES (64 * DSM_NODE_WORDS)

typedef struct dsm_nodes nodes_t;

static inline bool has_node(const nodes_t *set, uint32_t node) { return set->words[node / 64] >> node % 64 & 1; }
static inline void add_node(nodes_t *set, uint32_t node) { set->words[node / 64] |= UINT64_C(1) << node % 64; }
static inline void remove_node(nodes_t *set, uint32_t node) { set->words[node / 64] &= ~(UINT64_C(1) << node % 64); }
static inline bool same_nodes(const nodes_t *a, const nodes_t *b) { return !memcmp(a, b, sizeof *a); }

static inline void add_nodes(nodes_t *set, const nodes_t *others) {
  for (uint32_t i = 0; i < DSM_NODE_WORDS; i++) set->words[i] |= others->words[i];
}

static inline void remove_nodes(nodes_t *set, const nodes_t *others) {
  for (uint32_t i = 0; i < DSM_NODE_WORDS; i++) set->words[i] &= ~others->words[i];
}

/* The lowest node that is not below `node`, or DSM_NODES. */
static inline uint32_t next_node(const nodes_t *set, uint32_t node) {
  for (; node < DSM_NODES; node = (node | 63) + 1) {
    uint64_t rest = set->words[node / 64] >> node % 64;
    if (rest) return node + (uint32_t)__builtin_ctzll(rest);
  }
  return DSM_NODES;
}

#define EACH_NODE(node, set) for (uint32_t node = next_node(set, 0); node < DSM_NODES; node = next_node(set, node + 1))

static inline bool is_empty(const nodes_t *set) { return next_node(set, 0) == DSM_NODES; }

static inline nodes_t set_at(const struct dsm_page_sets *sets, uint64_t page) {
  nodes_t set = {0};
  for (uint32_t i = 0; i < sets->count; i++) set.words[i] = sets->planes[i] ? sets->planes[i][page] : 0;
  return set;
}

static inline bool same_sets(const struct dsm_page_sets *sets, uint64_t page, uint64_t other) {
  for (uint32_t i = 0; i < sets->count; i++) {
    if (sets->planes[i] && sets->planes[i][page] != sets->planes[i][other]) return false;
  }
  return true;
}

#endif
