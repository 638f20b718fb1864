/* The manager's side of the shared memory: waiting for questions and answering them.
 *
 * dsm_control_block_wait returns what the workers have posted and which sockets are ready.  Before the manager sleeps,
 * it stores `sleeping` and then loads the doorbell once more.  A worker posts, increments the doorbell and then loads
 * `sleeping`.  All of this is sequentially consistent, so either the manager sees the doorbell or the worker wakes the
 * manager.
 *
 * A worker may post a question and then write to a socket.  The manager must not see the socket first.  So whenever a
 * socket is ready, the slots are collected again, as far as there is room.
 *
 * The wait also serves the links to other nodes (links.c) and offers all work to the fast paths first (paths.h).
 */
#include "common/priority.h"
#include "common/shared.h"
#include "common/signal_safe/os.h"
#include "manager/links.h"
#include "manager/member.h"
#include "shim.h"

#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/timerfd.h>

/* The wait's latest work.  The time until the next work depends mostly on this. */
enum work { GOT_MESSAGE, GOT_EVENT, WOKE_THREAD, KINDS_OF_WORK };

struct dsm_control_block {
  struct dsm_node_control_block *node;
  int doorbell_fd; /* wakes the manager */
  int timer_fd;    /* ends its sleep at `timer_at` */
  int epoll_fd;    /* where both are registered */
  uint64_t timer_at;
  uint32_t doorbell_seen;
  uint32_t sync_count; /* counts the workers' synchronization calls */
  bool unfinished;     /* the last collection ran out of room */
  uint32_t unpolled;   /* passes since all sockets were last polled */
  uint32_t first;      /* the worker with which the next collection begins */
  uint32_t count;
  uint32_t numbers[DSM_WORKERS]; /* the first `count`: workers that are attached */
  struct dsm_member members[DSM_WORKERS];
  uint64_t spin_ns, end; /* of the current wait */
  enum work last_work;
  uint8_t long_pauses[KINDS_OF_WORK]; /* after each kind of work: how often polling has recently been in vain */
  uint64_t idle_since;                /* when the wait ran out of work; 0: it has just had some */
  uint64_t affinity_checked;          /* when `has_own_processors` was last updated */
  bool has_own_processors;            /* all peers run on processors that this node may not use */
  struct dsm_priority priority;
  struct dsm_links links;
  struct dsm_paths paths;
};

/* ---- control blocks ---- */

uint64_t dsm_node_control_block_bytes(void) { return sizeof(struct dsm_node_control_block); }
uint64_t dsm_worker_control_block_bytes(void) { return sizeof(struct dsm_worker_control_block); }

struct dsm_control_block *dsm_control_block_new(int node_fd, int doorbell_fd) {
  struct dsm_control_block *control_block = calloc(1, sizeof *control_block);
  if (!control_block) return NULL;
  control_block->timer_fd = timerfd_create(CLOCK_MONOTONIC, TFD_CLOEXEC);
  if (control_block->timer_fd >= 0) control_block->node = dsm_map_file(node_fd, sizeof *control_block->node, true);
  if (!control_block->node) {
    if (control_block->timer_fd >= 0) close(control_block->timer_fd);
    free(control_block);
    return NULL;
  }
  control_block->doorbell_fd = doorbell_fd;
  control_block->epoll_fd = -1;
  control_block->links.write_events = &control_block->node->write_events;
  control_block->paths.links = &control_block->links;
  return control_block;
}

void dsm_control_block_free(struct dsm_control_block *control_block) {
  if (!control_block) return;
  while (control_block->count) dsm_control_block_remove(control_block, control_block->numbers[0]);
  munmap(control_block->node, sizeof *control_block->node);
  close(control_block->timer_fd);
  dsm_links_clear(&control_block->links);
  dsm_priority_restore(&control_block->priority);
  free(control_block);
}

void dsm_control_block_set_replicated(struct dsm_control_block *control_block) {
  store_ordered(&control_block->node->replicated, 1);
}

uint32_t dsm_control_block_destructions(struct dsm_control_block *control_block, uint32_t object, uint32_t more) {
  return atomic_fetch_add(&control_block->node->destructions[object % DSM_CELLS], more) + more;
}

void dsm_control_block_set_vector_times(struct dsm_control_block *control_block, int exist) {
  store_relaxed(&control_block->node->has_vector_times, exist);
}

int dsm_control_block_add(struct dsm_control_block *control_block, uint32_t worker, int worker_fd, int nudge_fd) {
  if (worker >= DSM_WORKERS) return -EINVAL;
  struct dsm_member *member = &control_block->members[worker];
  if (member->control_block) return -EEXIST;
  member->control_block = dsm_map_file(worker_fd, sizeof *member->control_block, true);
  if (!member->control_block) return -errno;
  store_ordered(&member->control_block->identity, worker + 1);
  member->nudge_fd = nudge_fd;
  member->uses_seen = 0;
  member->done_seen = load_ordered(&member->control_block->commands_done);
  control_block->numbers[control_block->count++] = worker;
  control_block->unfinished = true;
  return 0;
}

int dsm_control_block_remove(struct dsm_control_block *control_block, uint32_t worker) {
  if (worker >= DSM_WORKERS || !control_block->members[worker].control_block) return -ENOENT;
  store_ordered(&control_block->members[worker].control_block->identity, 0);
  munmap(control_block->members[worker].control_block, sizeof(struct dsm_worker_control_block));
  control_block->members[worker].control_block = NULL;
  for (uint32_t i = 0; i < control_block->count; i++) {
    if (control_block->numbers[i] == worker) control_block->numbers[i] = control_block->numbers[--control_block->count];
  }
  return 0;
}

struct dsm_links *dsm_control_block_links(struct dsm_control_block *control_block) { return &control_block->links; }

uint32_t *dsm_control_block_sync_count(struct dsm_control_block *control_block) { return &control_block->sync_count; }

int dsm_control_block_add_path(struct dsm_control_block *control_block, void *state) {
  if (control_block->paths.count == DSM_PATHS) return -ENOSPC;
  struct dsm_path *path = state;
  path->control_block = control_block;
  path->paths = &control_block->paths;
  control_block->paths.added[control_block->paths.count++] = path;
  return 0;
}

struct dsm_member *dsm_control_block_member(struct dsm_control_block *control_block, uint32_t worker) {
  return &control_block->members[worker];
}

struct dsm_worker_control_block *dsm_control_block_worker(struct dsm_control_block *control_block, uint32_t worker) {
  return worker < DSM_WORKERS ? control_block->members[worker].control_block : NULL;
}

struct dsm_node_control_block *dsm_control_block_node(struct dsm_control_block *control_block) {
  return control_block->node;
}

struct dsm_row_area *dsm_row_area(struct dsm_control_block *control_block, uint32_t worker) {
  struct dsm_worker_control_block *block = dsm_control_block_worker(control_block, worker);
  return block ? &block->rows : NULL;
}

struct dsm_write_log *dsm_write_log_open(struct dsm_control_block *control_block, uint32_t worker) {
  struct dsm_write_log *log = &control_block->members[worker].control_block->writes;
  log->is_on = true;
  return log;
}

/* ---- waiting ---- */

/* Report one slot, and free it if no thread waits for an answer. */
static struct dsm_event report_slot(struct dsm_worker_control_block *control_block, uint32_t worker, uint32_t slot) {
  const struct dsm_slot *from = &control_block->slots[slot];
  const struct dsm_event event = {worker, slot, from->op, from->object, from->a, from->b, from->c, from->ip};
  if (from->op == DSM_OP_GATHERED || from->op & DSM_OP_NO_REPLY) dsm_free_slot_of(control_block, slot);
  return event;
}

static uint32_t collect_worker(struct dsm_member *member, uint32_t worker, struct dsm_event *events, uint32_t room) {
  struct dsm_worker_control_block *control_block = member->control_block;
  uint32_t found = 0;
  uint64_t done = load_acquire(&control_block->commands_done);
  if (done != member->done_seen && found < room) {
    events[found++] = (struct dsm_event){.worker = worker, .op = DSM_OP_DONE, .a = done};
    member->done_seen = done;
  }
  for (uint32_t word = 0; word < DSM_SLOTS / 64; word++) {
    uint64_t bits = load_acquire(&control_block->pending[word]);
    while (bits && found < room) {
      uint32_t bit = (uint32_t)__builtin_ctzll(bits);
      bits &= bits - 1;
      atomic_fetch_and(&control_block->pending[word], ~(UINT64_C(1) << bit));
      events[found++] = report_slot(control_block, worker, word * 64 + bit);
    }
  }
  return found;
}

/* Report what was posted since the last call.  Events that do not fit are reported by the next call. */
static uint32_t collect(struct dsm_control_block *control_block, struct dsm_event *events, uint32_t room) {
  uint32_t doorbell = load_ordered(&control_block->node->doorbell);
  if (doorbell == control_block->doorbell_seen && !control_block->unfinished) return 0;
  control_block->doorbell_seen = doorbell;
  uint32_t found = 0;
  for (uint32_t i = 0; i < control_block->count && found < room; i++) {
    uint32_t worker = control_block->numbers[(control_block->first + i) % control_block->count];
    found += collect_worker(&control_block->members[worker], worker, events + found, room - found);
  }
  for (uint32_t i = 0; i < found; i++)
    control_block->sync_count += events[i].op == DSM_OP_GATHERED || events[i].op >= DSM_OP_SYNC;
  control_block->first++; /* so that no worker is always the last one */
  control_block->unfinished = found == room;
  return found;
}

#define MOST_READY 63
#define WAITING_SPIN_NS 500000 /* how long the manager polls while all its workers wait */
#define RECHECK_NS 5000000
#define POLL_EVERY 8 /* poll all sockets at least in every eighth pass, even if questions keep coming */
#define OWN_FDS 2    /* the doorbell and the timer */

/* The doorbell and the timer are edge-triggered, so they need not be read, which saves a system call. */
static int use_epoll(struct dsm_control_block *control_block, int epoll_fd) {
  if (control_block->epoll_fd == epoll_fd) return 0;
  const int fds[OWN_FDS] = {control_block->doorbell_fd, control_block->timer_fd};
  for (int i = 0; i < OWN_FDS; i++) {
    struct epoll_event event = {.events = EPOLLIN | EPOLLET, .data.fd = fds[i]};
    if (epoll_ctl(epoll_fd, EPOLL_CTL_ADD, fds[i], &event) != 0 && errno != EEXIST) return -errno;
  }
  control_block->epoll_fd = epoll_fd;
  return 0;
}

/* Make the next sleep end at `until`. */
static void set_timer(struct dsm_control_block *control_block, uint64_t until) {
  if (control_block->timer_at == until) return;
  control_block->timer_at = until;
  struct itimerspec timer = {0};
  if (until != UINT64_MAX) timer.it_value = dsm_timespec(until);
  timerfd_settime(control_block->timer_fd, TFD_TIMER_ABSTIME, &timer, NULL);
}

/* Poll the sockets, or sleep until one is ready, a worker rings or the timer expires.  Returns the number of sockets or
 * a negative errno. */
static int poll_ready(struct dsm_control_block *control_block, struct epoll_event *ready, uint32_t room, bool sleeps) {
  bool rung = false;
  if (sleeps) {
    store_ordered(&control_block->node->sleeping, 1);
    fence_ordered();
    rung = load_ordered(&control_block->node->doorbell) != control_block->doorbell_seen;
  }
  if (room > MOST_READY) room = MOST_READY;
  int count = epoll_wait(control_block->epoll_fd, ready, (int)room + OWN_FDS, sleeps && !rung ? -1 : 0);
  if (sleeps) store_ordered(&control_block->node->sleeping, 0);
  if (count < 0) return -errno;
  uint32_t kept = 0;
  for (int i = 0; i < count && kept < room; i++) { /* level-triggered: the rest will be reported again */
    if (ready[i].data.fd != control_block->doorbell_fd && ready[i].data.fd != control_block->timer_fd)
      ready[kept++] = ready[i];
  }
  return (int)kept;
}

static struct dsm_link *link_of(struct dsm_control_block *control_block, int fd) {
  return (uint32_t)fd < control_block->links.fds ? control_block->links.by_fd[fd] : NULL;
}

/* Receive from the links that are ready.  Returns the number of sockets or a negative errno. */
static int transfer_ready(struct dsm_control_block *control_block, struct epoll_event *ready, uint32_t room,
                          bool sleeps) {
  control_block->unpolled = 0;
  int count = poll_ready(control_block, ready, room, sleeps);
  for (int i = 0; i < count; i++) {
    struct dsm_link *link = link_of(control_block, ready[i].data.fd);
    if (link) ready[i].events = dsm_link_transfer(link, ready[i].events);
  }
  return count;
}

/* Acknowledgements over loopback arrive on this processor, so one sample does not show that the peer runs here. */
static bool runs_elsewhere(struct dsm_link *link) {
  link->samples = (uint8_t)(link->samples << 1 | dsm_arrives_elsewhere(link->fd));
  return link->samples;
}

static bool has_own_processors(struct dsm_control_block *control_block, uint64_t now) {
  if (now < control_block->affinity_checked + RECHECK_NS) return control_block->has_own_processors;
  control_block->affinity_checked = now;
  control_block->has_own_processors = false;
  for (uint32_t node = 0; node < control_block->links.limits.nodes; node++) {
    struct dsm_link *link = control_block->links.by_node[node];
    if (link && !(control_block->has_own_processors = runs_elsewhere(link))) break;
  }
  return control_block->has_own_processors;
}

/* Polling takes the processor from a worker that computes, and if the manager yields to it, no message can wake the
 * manager.  So the wait polls only after the kinds of work that were recently followed by more.  With a raised
 * priority, it would not even yield to a worker on the same processor.  all_are_waiting is the exception. */
static bool polling_pays(struct dsm_control_block *control_block) {
  int processor = sched_getcpu();
  for (uint32_t i = 0; control_block->priority.is_raised && i < control_block->count; i++) {
    if (load_relaxed(&control_block->members[control_block->numbers[i]].control_block->processor) == processor)
      return false;
  }
  return control_block->long_pauses[control_block->last_work] < 2;
}

/* True if this worker has no commands to run, and its first slots all have threads that have recently begun to wait.
 * Its other threads may still compute. */
static bool is_waiting(const struct dsm_worker_control_block *worker, uint64_t now) {
  if (load_relaxed(&worker->commands_posted) != load_relaxed(&worker->commands_done)) return false;
  bool has_waiter = false;
  for (uint64_t used = load_relaxed(&worker->used[0]); used; used &= used - 1) {
    const struct dsm_slot *slot = &worker->slots[__builtin_ctzll(used)];
    uint64_t since = load_relaxed(&slot->since);
    if (load_relaxed(&slot->state) != DSM_SLOT_POSTED || (since && since + WAITING_SPIN_NS < now)) return false;
    has_waiter |= !load_relaxed(&slot->is_early);
  }
  return has_waiter;
}

/* While all workers wait for other nodes, the manager may keep the processor.  A message then needs no wake-up. */
static bool all_are_waiting(struct dsm_control_block *control_block, uint64_t now) {
  if (!control_block->priority.is_raised || !control_block->spin_ns ||
      now - control_block->idle_since >= WAITING_SPIN_NS)
    return false;
  for (uint32_t i = 0; i < control_block->count; i++) {
    if (!is_waiting(control_block->members[control_block->numbers[i]].control_block, now)) return false;
  }
  return control_block->count && has_own_processors(control_block, now);
}

/* On its own processors, the manager competes only with its workers, and all_are_waiting replaces its polling. */
static void adjust_priority(struct dsm_control_block *control_block, uint64_t pause_ns) {
  if (has_own_processors(control_block, control_block->idle_since + pause_ns)) {
    dsm_priority_raise(&control_block->priority);
  } else {
    dsm_priority_paused(&control_block->priority, pause_ns);
  }
}

static void end_pause(struct dsm_control_block *control_block, enum work work) {
  uint8_t *count = &control_block->long_pauses[control_block->last_work];
  if (control_block->idle_since) {
    uint64_t pause_ns = dsm_now() - control_block->idle_since;
    *count = (uint8_t)(pause_ns > control_block->spin_ns ? *count + (*count < 3) : *count - (*count > 0));
    if (control_block->links.fds) adjust_priority(control_block, pause_ns);
  }
  control_block->idle_since = 0;
  control_block->last_work = work;
}

/* Gather events and messages once, and offer them to the fast paths.  Returns the number of events for Python. */
static int serve(struct dsm_control_block *control_block, struct dsm_wait *wait, bool sleeps) {
  struct epoll_event ready[MOST_READY + OWN_FDS];
  int count = 0;
  uint32_t room = wait->max_events - control_block->paths.parked_count;
  uint32_t found = collect(control_block, wait->events, room);
  bool is_due = ++control_block->unpolled == POLL_EVERY;
  if (!found || is_due) { /* usually, no system call delays a fault */
    count = transfer_ready(control_block, ready, wait->max_ready, sleeps && !found);
    if (count < 0 && !found) return count;
    found += collect(control_block, (struct dsm_event *)wait->events + found, room - found);
  }
  if (found || count > 0) end_pause(control_block, found ? GOT_EVENT : GOT_MESSAGE);
  found = dsm_offer_events(&control_block->paths, wait->events, found);
  for (int i = 0; i < count; i++) {
    struct dsm_link *link = link_of(control_block, ready[i].data.fd);
    if (link) ready[i].events |= dsm_offer_messages(&control_block->paths, link);
    if (!ready[i].events) continue;
    control_block->paths.to_python = true;
    wait->ready[2 * wait->ready_count] = (uint32_t)ready[i].data.fd;
    wait->ready[2 * wait->ready_count++ + 1] = ready[i].events;
  }
  return (int)found;
}

static int serve_until_end(struct dsm_control_block *control_block, struct dsm_wait *wait) {
  struct dsm_paths *paths = &control_block->paths;
  for (bool is_first = true;; is_first = false) {
    uint64_t deadline = dsm_offer_pass(paths);
    if (paths->to_python) return 0;
    deadline = dsm_earlier(deadline, dsm_links_flush_urgent(&control_block->links, dsm_now()));
    uint64_t now = dsm_now(), end = control_block->end;
    if (!is_first && now >= end) return 0;
    if (paths->wants_advice) {
      wait->wants_advice = true;
      return 0;
    }
    if (!control_block->idle_since) control_block->idle_since = now;
    bool may_rest = !is_first && !(deadline && deadline <= now), sleeps = false;
    bool is_polling =
        may_rest &&
        (all_are_waiting(control_block, now) ||
         (polling_pays(control_block) && dsm_poll_again(&now, control_block->idle_since + control_block->spin_ns)));
    if (may_rest && !is_polling) {
      uint64_t until = deadline && deadline < end ? deadline : end;
      sleeps = until > now;
      if (sleeps) set_timer(control_block, until);
    }
    int found = serve(control_block, wait, sleeps);
    if (found < 0 || paths->to_python) return found;
  }
}

int dsm_control_block_continue(struct dsm_control_block *control_block, struct dsm_wait *wait) {
  wait->wants_advice = control_block->paths.wants_advice = false;
  control_block->paths.is_in_wait = true;
  int result = serve_until_end(control_block, wait);
  control_block->paths.is_in_wait = false;
  dsm_links_flush(&control_block->links);
  wait->has_records = control_block->paths.has_records;
  control_block->paths.has_records &= wait->wants_advice;
  control_block->paths.to_python = false;
  if (result < 0 && result != -EINTR) return result;
  return (int)dsm_unpark(&control_block->paths, wait->events, result < 0 ? 0 : (uint32_t)result);
}

int dsm_control_block_wait(struct dsm_control_block *control_block, struct dsm_wait *wait, int epoll_fd,
                           int64_t spin_ns, int64_t timeout_ns) {
  control_block->paths.waits++;
  wait->ready_count = 0;
  wait->has_records = wait->wants_advice = false;
  if (epoll_fd < 0) {
    static struct dsm_paths none = {.to_python = true};
    uint32_t found = collect(control_block, wait->events, wait->max_events);
    return (int)dsm_offer_events(&none, wait->events, found);
  }
  int result = use_epoll(control_block, epoll_fd);
  if (result < 0) return result;
  if (control_block->links.fds && !load_relaxed(&control_block->node->has_peers))
    store_relaxed(&control_block->node->has_peers, 1);
  control_block->spin_ns = (uint64_t)spin_ns;
  control_block->end = timeout_ns < 0 ? UINT64_MAX : dsm_now() + (uint64_t)timeout_ns;
  return dsm_control_block_continue(control_block, wait);
}

/* ---- answering ---- */

static struct dsm_slot *slot_of(struct dsm_control_block *control_block, uint32_t worker, uint32_t slot) {
  struct dsm_worker_control_block *block = dsm_control_block_worker(control_block, worker);
  return block && slot < DSM_SLOTS ? &block->slots[slot] : NULL;
}

static void wake(struct dsm_control_block *control_block, struct dsm_slot *slot) {
  control_block->last_work = WOKE_THREAD;
  store_ordered(&slot->state, DSM_SLOT_DONE);
  fence_ordered(); /* see dsm_slot_wait in slots.c */
  if (load_ordered(&slot->sleeping)) dsm_futex_wake(&slot->state);
}

void dsm_complete(struct dsm_control_block *control_block, uint32_t worker, uint32_t slot, uint32_t status,
                  uint64_t result) {
  struct dsm_slot *to = slot_of(control_block, worker, slot);
  if (!to || load_acquire(&to->state) != DSM_SLOT_POSTED || to->is_withheld) return;
  if (to->op != DSM_OP_LOAD_ROWS) add_relaxed(&control_block->node->write_events, 1);
  to->status = status;
  to->result = result;
  bool may_acquire = to->op >= DSM_OP_SYNC && to->op != DSM_OP_CANCEL && status != DSM_STATUS_CANCELLED;
  if ((to->is_withheld = may_acquire && dsm_offer_answer(&control_block->paths, worker, slot))) return;
  if (!status && dsm_call_blocks(to->op)) dsm_offer_acquire(&control_block->paths, to->object);
  wake(control_block, to);
}

void dsm_answer_again(struct dsm_control_block *control_block, uint32_t worker, uint32_t slot) {
  struct dsm_slot *to = slot_of(control_block, worker, slot);
  if (!to || !to->is_withheld) return;
  to->is_withheld = false;
  dsm_complete(control_block, worker, slot, to->status, to->result);
}

void dsm_set_refusal(struct dsm_control_block *control_block, uint32_t number, const char *text) {
  strncpy(control_block->node->refusals[number % DSM_REFUSALS], text, sizeof control_block->node->refusals[0] - 1);
}

int dsm_unapplied(struct dsm_control_block *control_block, uint32_t worker, uint32_t slot) {
  struct dsm_slot *found = slot_of(control_block, worker, slot);
  return found && load_ordered(&found->state) == DSM_SLOT_DONE;
}

uint64_t dsm_mapped_at(struct dsm_control_block *control_block, uint32_t worker, uint32_t slot) {
  struct dsm_slot *found = slot_of(control_block, worker, slot);
  if (dsm_unapplied(control_block, worker, slot)) return 0;
  uint64_t now = dsm_now(), time = found ? load_relaxed(&found->mapped_at) : now;
  return time && time < now ? time : now;
}

void dsm_take_uses(struct dsm_control_block *control_block, void (*found)(void *, uint32_t, uint64_t, uint32_t, bool),
                   void *context) {
  for (uint32_t i = 0; i < control_block->count; i++) {
    struct dsm_member *member = &control_block->members[control_block->numbers[i]];
    uint64_t posted = load_acquire(&member->control_block->uses_posted);
    if (posted - member->uses_seen > DSM_USES) member->uses_seen = posted - DSM_USES;
    for (; member->uses_seen != posted; member->uses_seen++) {
      struct dsm_use *use = &member->control_block->uses[member->uses_seen % DSM_USES];
      uint32_t count = load_acquire(&use->count);
      found(context, load_relaxed(&use->region), load_relaxed(&use->page), count >> 1, count & 1);
    }
  }
}

/* ---- status ---- */

int dsm_worker_statistics(struct dsm_control_block *control_block, uint32_t worker, uint64_t *out, uint32_t max) {
  struct dsm_worker_control_block *from = dsm_control_block_worker(control_block, worker);
  if (!from) return -ENOENT;
  _Atomic uint64_t *const counters[] = {&from->faults_read,     &from->faults_write, &from->faults_local,
                                        &from->mprotects,       &from->merges,       &from->poisoned,
                                        &from->expired_late_ns, &from->fault_ns,     &from->latency_sum_ns};
  const uint32_t named = LENGTH(counters);
  uint32_t count = 0;
  for (; count < named && count < max; count++) out[count] = load_relaxed(counters[count]);
  for (; count < named + DSM_BUCKETS && count < max; count++) out[count] = load_relaxed(&from->latency[count - named]);
  return (int)count;
}

int dsm_worker_waits(struct dsm_control_block *control_block, uint32_t worker, uint64_t *out, uint32_t max_slots) {
  struct dsm_worker_control_block *from = dsm_control_block_worker(control_block, worker);
  if (!from) return -ENOENT;
  uint32_t found = 0;
  for (uint32_t i = 0; i < DSM_SLOTS && found < max_slots; i++) {
    struct dsm_slot *slot = &from->slots[i];
    if (load_acquire(&slot->state) != DSM_SLOT_POSTED || slot->op & DSM_OP_NO_REPLY) continue;
    if (slot->op == DSM_OP_GATHERED || load_relaxed(&slot->is_early)) continue;
    const uint64_t values[8] = {i,       slot->op, slot->object, slot->a,
                                slot->b, slot->c,  slot->thread, load_relaxed(&slot->since)};
    memcpy(out + 8 * (size_t)found++, values, sizeof values);
  }
  return (int)found;
}
