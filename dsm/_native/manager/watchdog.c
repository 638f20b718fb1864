/* A thread that reports whether the manager's event loop is alive, and listens to the reports of other nodes.
 *
 * It needs neither the GIL nor the links, so no work of the manager delays it.  In each period, it sends one byte to
 * every peer: ON_TIME, or BUSY if the loop is late but working.  It sends nothing while the loop is late and blocked.
 * dsm/manager/peers/watchdog.py opens the connections, and heartbeats.py draws the conclusions.
 */
#include "manager/watchdog.h"
#include "common/process.h"
#include "common/signal_safe/os.h"

#include <fcntl.h>
#include <pthread.h>
#include <sys/prctl.h>
#include <sys/socket.h>

#define NODES 64 /* MAX_REPLICATED_NODES */

enum report { NO_REPORT, ON_TIME, BUSY };

struct peer {
  int fd;
  _Atomic bool is_connected, was_busy;
  _Atomic int64_t silence; /* -1 until the first report shows that the peer's thread has its socket */
};

static struct {
  uint64_t period_ns;
  _Atomic uint64_t fed_at;
  clockid_t loop_clock;      /* the processor time of the loop's thread ... */
  struct timespec loop_time; /* ... and its value in the last period */
  int stat_fd;
  pthread_mutex_t lock; /* held while using or replacing a socket */
  struct peer peers[NODES];
} watchdog = {.lock = PTHREAD_MUTEX_INITIALIZER};

/* A loop that waits for a processor (R) or a disk (D) uses no time, but is not blocked. */
static enum report examine_loop(void) {
  bool is_late = dsm_now() > load_ordered(&watchdog.fed_at) + watchdog.period_ns * 3 / 2;
  struct timespec before = watchdog.loop_time;
  clock_gettime(watchdog.loop_clock, &watchdog.loop_time);
  if (!is_late) return ON_TIME;
  if (memcmp(&before, &watchdog.loop_time, sizeof before)) return BUSY;
  char state = dsm_process_state(watchdog.stat_fd);
  return state == 'R' || state == 'D' ? BUSY : NO_REPORT;
}

static void disconnect(struct peer *peer) {
  if (atomic_exchange(&peer->is_connected, false)) close(peer->fd);
}

static void exchange_reports(struct peer *peer, uint8_t report) {
  if (report != NO_REPORT) send(peer->fd, &report, 1, MSG_DONTWAIT | MSG_NOSIGNAL); /* recv notices a failure */
  uint8_t reports[4096];
  ssize_t count = recv(peer->fd, reports, sizeof reports, MSG_DONTWAIT);
  if (count > 0) {
    store_ordered(&peer->silence, 0);
    if (memchr(reports, BUSY, (size_t)count)) store_ordered(&peer->was_busy, true);
  } else if (count < 0 && errno == EAGAIN) {
    if (load_ordered(&peer->silence) >= 0) atomic_fetch_add(&peer->silence, 1);
  } else {
    disconnect(peer);
  }
}

/* If the whole process is stopped, the pause counts as one period. */
static void *keep_watch(void *unused) {
  prctl(PR_SET_NAME, "dsm-watchdog");
  for (struct timespec period = dsm_timespec(watchdog.period_ns);; nanosleep(&period, NULL)) {
    uint8_t report = (uint8_t)examine_loop();
    pthread_mutex_lock(&watchdog.lock);
    for (struct peer *peer = watchdog.peers; peer < watchdog.peers + NODES; peer++) {
      if (load_ordered(&peer->is_connected)) exchange_reports(peer, report);
    }
    pthread_mutex_unlock(&watchdog.lock);
  }
  return unused;
}

int dsm_watchdog_start(uint64_t period_ns) {
  if (watchdog.period_ns) return -EALREADY;
  watchdog.period_ns = period_ns;
  watchdog.stat_fd = open("/proc/self/stat", O_RDONLY | O_CLOEXEC); /* without it, only the clock counts */
  int error = pthread_getcpuclockid(pthread_self(), &watchdog.loop_clock);
  return error ? -error : dsm_start_thread(keep_watch, NULL);
}

void dsm_watchdog_feed(void) { store_ordered(&watchdog.fed_at, dsm_now()); }

int dsm_watchdog_connect(uint32_t node, int fd) {
  if (node >= NODES) return -EINVAL;
  struct peer *peer = &watchdog.peers[node];
  pthread_mutex_lock(&watchdog.lock);
  disconnect(peer);
  peer->fd = fd;
  store_ordered(&peer->silence, -1);
  store_ordered(&peer->is_connected, fd >= 0);
  if (fd >= 0 && watchdog.period_ns) exchange_reports(peer, ON_TIME);
  pthread_mutex_unlock(&watchdog.lock);
  return 0;
}

bool dsm_watchdog_is_connected(uint32_t node) {
  return node < NODES && load_ordered(&watchdog.peers[node].is_connected);
}

int64_t dsm_watchdog_silence(uint32_t node) {
  return dsm_watchdog_is_connected(node) ? load_ordered(&watchdog.peers[node].silence) : -1;
}

bool dsm_watchdog_take_busy(uint32_t node) {
  return node < NODES && atomic_exchange(&watchdog.peers[node].was_busy, false);
}
