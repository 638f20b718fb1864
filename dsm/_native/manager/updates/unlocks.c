/* Keeps a lock on its node while the lock's thread returns sooner than another node could get it.
 *
 * Passing a lock on takes two round trips: one for the changes, and one through the lock's home.  So the node *defers*
 * an unlock for that long.  If the thread asks for the lock again meanwhile, the two calls cancel out.  They need no
 * message and no release, and the home sees one long critical section.  A wrong guess at most doubles a handover.
 *
 * A deferred unlock is a parked event (paths.h), so Python gets it whenever the wait returns.  Only acquires of other
 * locks overtake it.  Any other call ends all deferrals and follows them, so a thread cannot announce an unlock early.
 */
#include "manager/updates/unlocks.h"

#define UNLOCK (DSM_OP_LOCK_RELEASE | DSM_OP_NO_REPLY)
#define HANDOVER_TRIPS 3            /* of the quickest kind; they equal two ordinary ones and the wake-up of a thread */
#define LONGEST_HANDOVER_NS 1000000 /* so that a slow network does not make locks unfair */
#define TENURE_HANDOVERS 16         /* the longest tenure; passing the lock on then takes about 6 % of the time */
#define FREE_FAILURES 2             /* a few long tasks among short ones do not end the attempts */
#define MOST_FAILURES (FREE_FAILURES + 6) /* only one unlock in 64 is then deferred */

#define EACH_DEFERRED(it, unlocks)                                                                                   \
  for (struct dsm_event *it = dsm_path_parked((unlocks)->path, NULL); it; it = dsm_path_parked((unlocks)->path, it)) \
    if (it->op == UNLOCK && it->ip & DSM_IS_DEFERRED)

static uint64_t handover_ns(const struct unlocks *unlocks) {
  return least(HANDOVER_TRIPS * unlocks->trip_ns, LONGEST_HANDOVER_NS);
}

/* A low estimate, because a release may also wait for a busy receiver. */
static void measure_trip(struct unlocks *unlocks, uint64_t now) {
  bool waits = !is_empty(&unlocks->updates->status.awaited);
  if (waits == (unlocks->sent_at != 0)) return;
  uint64_t most = unlocks->trip_ns ? unlocks->trip_ns + unlocks->trip_ns / 8 : UINT64_MAX;
  if (!waits) unlocks->trip_ns = least(now - unlocks->sent_at, most);
  unlocks->sent_at = waits ? now : 0;
}

static struct tenure *tenure_of(struct unlocks *unlocks, const struct dsm_event *call) {
  return &unlocks->tenures[(call->object + 8 * call->worker) % (sizeof unlocks->tenures / sizeof *unlocks->tenures)];
}

/* From here on, they are ordinary calls that wait for a release. */
static void end_deferrals(struct unlocks *unlocks) {
  EACH_DEFERRED(it, unlocks) {
    it->ip = dsm_release(unlocks->updates);
    unlocks->failures += unlocks->failures < MOST_FAILURES;
    if (unlocks->failures > FREE_FAILURES) unlocks->skips = (1u << (unlocks->failures - FREE_FAILURES)) - 1;
    dsm_path_ask_pass(unlocks->path);
  }
}

bool dsm_takes_lock_back(struct unlocks *unlocks, const struct dsm_event *call) {
  if (call->op != DSM_OP_LOCK_ACQUIRE) return false;
  EACH_DEFERRED(it, unlocks) {
    if (it->object != call->object || it->worker != call->worker || it->a != call->a) continue;
    dsm_path_drop_parked(unlocks->path, it);
    unlocks->failures = unlocks->skips = 0;
    return true;
  }
  *tenure_of(unlocks, call) = (struct tenure){call->object, call->worker, call->a, 0};
  return false;
}

/* Nodes that kept one lock each while they waited for the other would only delay each other.  So locks have an order.
 */
static bool may_overtake(struct unlocks *unlocks, const struct dsm_event *acquire) {
  EACH_DEFERRED(it, unlocks) {
    if (it->object >= acquire->object) return false;
  }
  return true;
}

/* A thread that changes nothing may be polling, so it needs another thread to get the lock. */
static bool is_worth_deferring(struct unlocks *unlocks, const struct dsm_event *unlock, uint64_t now) {
  struct tenure *tenure = tenure_of(unlocks, unlock);
  if (tenure->lock != unlock->object || tenure->worker != unlock->worker || tenure->token != unlock->a) return false;
  if (!tenure->until) tenure->until = now + TENURE_HANDOVERS * handover_ns(unlocks);
  if (now >= tenure->until) return false;
  EACH_DEFERRED(it, unlocks) return true; /* sending it would end the earlier deferrals */
  if (!unlocks->skips) return dsm_has_changes(unlocks->updates);
  unlocks->skips--;
  return false;
}

/* An unlock with operand b reports inconsistent data. */
bool dsm_defers_call(struct unlocks *unlocks, struct dsm_event *call, uint64_t now) {
  if (call->op == UNLOCK && !call->b && is_worth_deferring(unlocks, call, now)) {
    call->ip = DSM_IS_DEFERRED | (now + handover_ns(unlocks));
    return true;
  }
  if (call->op != DSM_OP_LOCK_ACQUIRE || !may_overtake(unlocks, call)) end_deferrals(unlocks);
  return false;
}

uint64_t dsm_advance_unlocks(struct unlocks *unlocks, uint64_t now) {
  measure_trip(unlocks, now);
  EACH_DEFERRED(oldest, unlocks) {
    uint64_t deadline = oldest->ip & ~DSM_IS_DEFERRED;
    if (now < deadline) return deadline;
    end_deferrals(unlocks);
  }
  return 0;
}
