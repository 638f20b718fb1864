/* Keeps a lock on its node while the lock's thread returns sooner than another node could get it.
 *
 * Passing a lock on takes two round trips: one for the changes, and one through the lock's home.  So the node *delays*
 * an unlock for that long.  If the thread asks for the lock again meanwhile, the two calls cancel out.  They need no
 * message and no release, and the home sees one long critical section.  A wrong guess at most doubles a handover.
 *
 * A delayed unlock is a parked event (paths.h), so Python gets it whenever the wait returns.  Only acquires of other
 * locks overtake it.  Any other call ends all delays, and follows those unlocks.
 *
 * The thread must really hold the lock.  But an interrupted thread can repeat an unlock, and Python can end an acquire
 * or learn of a death.  So only the first unlock after an acquire is delayed, and only if Python has not run since.
 */
#include "manager/updates/unlocks.h"

#define HANDOVER_TRIPS 3                  /* a handover takes about this many minimal round trips */
#define LONGEST_HANDOVER_NS 2000000       /* so that a slow network does not make locks unfair */
#define TENURE_HANDOVERS 8                /* the longest tenure; passing the lock on then takes a ninth of the time */
#define MOST_REPEATS 2                    /* critical sections in a row without a change; more suggest polling */
#define FREE_FAILURES 2                   /* a few long tasks among short ones do not end the attempts */
#define MOST_FAILURES (FREE_FAILURES + 6) /* only one unlock in 64 is then delayed */

#define EACH_DELAYED(it, unlocks)                                                                                    \
  for (struct dsm_event *it = dsm_path_parked((unlocks)->path, NULL); it; it = dsm_path_parked((unlocks)->path, it)) \
    if (dsm_is_call(it) && it->ip & DSM_IS_DELAYED)

/* ---- times ---- */

static uint64_t handover_ns(const struct unlocks *unlocks) {
  return dsm_min(HANDOVER_TRIPS * unlocks->trip_ns, LONGEST_HANDOVER_NS);
}

/* A low estimate, because a release may also wait for a busy receiver. */
static void measure_trip(struct unlocks *unlocks, uint64_t now) {
  bool waits = !is_empty(&unlocks->updates->status.awaited);
  if (waits == (unlocks->sent_at != 0)) return;
  uint64_t most = unlocks->trip_ns ? unlocks->trip_ns + unlocks->trip_ns / 8 : UINT64_MAX;
  if (!waits) unlocks->trip_ns = dsm_min(now - unlocks->sent_at, most);
  unlocks->sent_at = waits ? now : 0;
}

/* ---- tenures ---- */

static struct tenure *place_of(struct unlocks *unlocks, const struct dsm_event *call) {
  return &unlocks->tenures[(call->object + 8 * call->worker) % LENGTH(unlocks->tenures)];
}

/* Note an unlock.  Returns its tenure if the thread certainly holds the lock; otherwise NULL. */
static struct tenure *note_unlock(struct unlocks *unlocks, const struct dsm_event *unlock) {
  struct tenure *tenure = place_of(unlocks, unlock);
  if (tenure->lock != unlock->object || tenure->worker != unlock->worker || tenure->token != unlock->a) return NULL;
  bool was_locked = tenure->is_locked;
  tenure->is_locked = false;
  return was_locked && tenure->wait == dsm_path_wait_number(unlocks->path) ? tenure : NULL;
}

/* The home lets the threads of one node pass a lock among themselves several times, so they get short tenures. */
static uint64_t tenure_ns(const struct unlocks *unlocks, uint64_t lock) {
  for (const struct tenure *it = unlocks->tenures; it < unlocks->tenures + LENGTH(unlocks->tenures); it++) {
    if (it->lock == lock && it->is_locked) return handover_ns(unlocks) / 2;
  }
  return TENURE_HANDOVERS * handover_ns(unlocks);
}

/* ---- delays ---- */

/* From here on, the unlocks are ordinary calls that wait for a release. */
static void end_delays(struct unlocks *unlocks) {
  EACH_DELAYED(it, unlocks) {
    it->ip = dsm_release(unlocks->updates);
    unlocks->failures += unlocks->failures < MOST_FAILURES;
    if (unlocks->failures > FREE_FAILURES) unlocks->skips = (1u << (unlocks->failures - FREE_FAILURES)) - 1;
    dsm_path_ask_pass(unlocks->path);
  }
}

bool dsm_cancel_unlock(struct unlocks *unlocks, const struct dsm_event *call) {
  if (call->op != DSM_OP_LOCK_ACQUIRE) return false;
  struct tenure *tenure = place_of(unlocks, call);
  EACH_DELAYED(it, unlocks) {
    if (it->object != call->object || it->worker != call->worker || it->a != call->a) continue;
    dsm_path_drop_parked(unlocks->path, it);
    tenure->is_locked |= tenure->lock == call->object && tenure->worker == call->worker && tenure->token == call->a;
    unlocks->failures = unlocks->skips = 0;
    return true;
  }
  *tenure = (struct tenure){call->object, call->worker, call->a, dsm_path_wait_number(unlocks->path), 0, true};
  return false;
}

/* Nodes that kept one lock each while they waited for the other would only delay each other.  So locks have an order.
 */
static bool may_overtake(struct unlocks *unlocks, const struct dsm_event *acquire) {
  EACH_DELAYED(it, unlocks) {
    if (it->object >= acquire->object) return false;
  }
  return true;
}

/* A thread that changes nothing may be polling, so it needs another thread to get the lock. */
static bool note_progress(struct unlocks *unlocks) {
  uint64_t digest = dsm_digest_changes(unlocks->updates);
  unlocks->repeats = digest == unlocks->digest ? unlocks->repeats + 1 : 0;
  unlocks->digest = digest;
  return digest && unlocks->repeats <= MOST_REPEATS;
}

/* An unlock with operand b reports inconsistent data. */
static bool try_delay(struct unlocks *unlocks, struct dsm_event *unlock, uint64_t now) {
  struct tenure *tenure = note_unlock(unlocks, unlock);
  if (!tenure || !(unlock->op & DSM_OP_NO_REPLY) || unlock->b) return false;
  if (!tenure->until) tenure->until = now + tenure_ns(unlocks, unlock->object);
  if (now >= tenure->until) return false;
  if (unlocks->skips) {
    unlocks->skips--;
    return false;
  }
  if (!note_progress(unlocks)) return false;
  unlock->ip = DSM_IS_DELAYED | (now + handover_ns(unlocks));
  return true;
}

bool dsm_delay_unlock(struct unlocks *unlocks, struct dsm_event *call, uint64_t now) {
  bool is_unlock = (call->op & ~(uint64_t)DSM_OP_NO_REPLY) == DSM_OP_LOCK_RELEASE;
  if (is_unlock && try_delay(unlocks, call, now)) return true;
  if (call->op == DSM_OP_LOCK_ACQUIRE) unlocks->digest = 0; /* the next holder may make the same change again */
  if (call->op != DSM_OP_LOCK_ACQUIRE || !may_overtake(unlocks, call)) end_delays(unlocks);
  return false;
}

uint64_t dsm_advance_unlocks(struct unlocks *unlocks, uint64_t now) {
  measure_trip(unlocks, now);
  EACH_DELAYED(oldest, unlocks) {
    uint64_t deadline = oldest->ip & ~DSM_IS_DELAYED;
    if (now < deadline) return deadline;
    end_delays(unlocks);
  }
  return 0;
}
