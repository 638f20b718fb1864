/* Recognizes the faults that need Python: those that may start a pattern for read-ahead, and those of an instruction
 * that cannot get all its pages at the same time.  Nothing here changes the protocol's state.
 */
#include "manager/fast_path/roles.h"

#define MUTED_FAULTS 4 /* after a worker has lost a page that it was using */
#define MOST_CYCLES 8  /* ordinary programs also return to a page now and then */

static void push(uint64_t *newest_first, size_t count, uint64_t value) {
  memmove(newest_first + 1, newest_first, (count - 1) * sizeof value);
  newest_first[0] = value;
}

enum lead dsm_follow_trail(struct dsm_trail *trail, uint64_t key, bool write) {
  const uint64_t *faults = trail->faults, fault = key << 1 | write;
  const size_t count = LENGTH(trail->faults);
  bool continues = false;
  for (size_t i = 0; i < count; i++) {
    uint64_t step = fault - faults[i];
    /* Another node is working on these pages too, so fetching more of them would only take them away from it. */
    if (!step) trail->muted = MUTED_FAULTS + 1;
    continues |= step == 2 || step == (uint64_t)-2;
    for (size_t older = i + 1; older < count; older++) continues |= faults[i] - faults[older] == step;
  }
  push(trail->faults, count, fault);
  if (trail->muted && --trail->muted) return NO_LEAD;
  return continues ? STRONG_LEAD : WEAK_LEAD;
}

bool dsm_is_cycling(struct dsm_fast *path, uint64_t worker, uint64_t ip, uint64_t key) {
  struct dsm_instruction *all = path->instructions, *last = all + LENGTH(path->instructions) - 1, *found = all;
  while (found < last && (found->worker != worker || found->ip != ip)) found++;
  struct dsm_instruction it = *found;
  uint32_t calls = path->trails[worker].calls;
  if (it.worker != worker || it.ip != ip || it.calls != calls) {
    it = (struct dsm_instruction){.worker = worker, .ip = ip, .calls = calls};
  }
  size_t age = 0;
  while (age < LENGTH(it.pages) - 1 && it.pages[age] != key) age++;
  if (age) it.cycles = it.pages[age] == key ? it.cycles + 1 : 0;
  push(it.pages, age + 1, key);
  memmove(all + 1, all, (size_t)(found - all) * sizeof it);
  all[0] = it;
  return age && it.cycles > MOST_CYCLES;
}
