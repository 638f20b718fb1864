/* Lets managers and service threads preempt the workers that compute on their processor.
 *
 * The kernel lets a running thread finish its time slice, which takes as long as dozens of messages.  A thread that
 * wakes up preempts it only if it has a shorter slice, and has not recently used more than its share of the processor
 * (sched-eevdf in the kernel's documentation).  Any thread may shorten its slice, but a larger share needs a privilege.
 *
 * With a short slice or a larger share, the manager also keeps the processor when it yields.  That slows down workers
 * that only wait for it.  So it raises its priority only while it has long pauses, in which workers probably compute,
 * or while its node has its own processors (manager.c).
 */
#include "common/priority.h"
#include "common/signal_safe/os.h"

#include <fcntl.h>
#include <stdio.h>
#include <sys/socket.h>
#include <sys/syscall.h>

#define LONG_PAUSE_NS 200000
#define LONG_PAUSES 4         /* this many raise the priority; fewer also occur before a burst of calls */
#define CLOSE_PAUSES 4        /* ... if at most this many short ones separate them */
#define SHORT_PAUSES 24       /* so many in a row restore the priority */
#define SHORT_SLICE_NS 100000 /* the kernel's minimum */
#define RAISED_NICE (-15)
#define RESET_ON_FORK 1
#define KEEP_POLICY 8

/* struct sched_attr, which older C libraries lack. */
struct attributes {
  uint32_t size, policy;
  uint64_t flags;
  int32_t nice;
  uint32_t priority;
  uint64_t slice_ns, deadline_ns, period_ns;
};

/* False unless this thread has the ordinary scheduling policy. */
static bool get_attributes(struct attributes *out) {
  return syscall(SYS_sched_getattr, 0, out, sizeof *out, 0) == 0 && out->policy == SCHED_OTHER;
}

/* Set this thread's slice (0: the default).  If `old_nice` and `new_nice` differ, also change its nice value, but fail
 * unless the current one is `old_nice`. */
static bool change(uint64_t slice_ns, int old_nice, int new_nice) {
  struct attributes attributes;
  if (!get_attributes(&attributes) || (old_nice != new_nice && attributes.nice != old_nice)) return false;
  attributes.nice += new_nice - old_nice;
  attributes.slice_ns = slice_ns;
  attributes.flags |= RESET_ON_FORK;
  return syscall(SYS_sched_setattr, 0, &attributes, 0) == 0;
}

/* The kernel may divide the processors among sessions first ("autogroup" in sched(7)). */
static void set_session_nice(int nice) {
  int fd = getsid(0) == getpid() ? open("/proc/self/autogroup", O_WRONLY | O_CLOEXEC) : -1;
  if (fd < 0) return;
  dprintf(fd, "%d", nice);
  close(fd);
}

bool dsm_arrives_elsewhere(int socket_fd) {
  int processor;
  cpu_set_t own;
  if (getsockopt(socket_fd, SOL_SOCKET, SO_INCOMING_CPU, &processor, &(socklen_t){sizeof processor})) return false;
  return processor >= 0 && !sched_getaffinity(0, sizeof own, &own) && !CPU_ISSET(processor, &own);
}

void dsm_priority_raise(struct dsm_priority *priority) {
  priority->countdown = SHORT_PAUSES;
  if (priority->is_raised) return;
  priority->is_raised = true;
  priority->has_nice = change(SHORT_SLICE_NS, 0, RAISED_NICE);
  if (priority->has_nice) {
    set_session_nice(RAISED_NICE);
  } else {
    change(SHORT_SLICE_NS, 0, 0);
  }
}

void dsm_priority_restore(struct dsm_priority *priority) {
  if (!priority->is_raised) return;
  if (priority->has_nice) set_session_nice(0);
  if (!priority->has_nice || !change(0, RAISED_NICE, 0)) change(0, 0, 0);
  *priority = (struct dsm_priority){0};
}

void dsm_priority_paused(struct dsm_priority *priority, uint64_t pause_ns) {
  if (pause_ns >= LONG_PAUSE_NS) {
    if (SHORT_PAUSES - priority->countdown > CLOSE_PAUSES) priority->long_pauses = 0;
    if (++priority->long_pauses == LONG_PAUSES) dsm_priority_raise(priority);
    priority->countdown = SHORT_PAUSES;
  } else if (priority->countdown && !--priority->countdown) {
    dsm_priority_restore(priority);
  }
}

/* ---- the service thread ---- */

/* Another thread may be giving this one a real-time policy (expiry.c).  This function must not undo that, nor set
 * RESET_ON_FORK, which that thread could clear only with CAP_SYS_NICE. */
bool dsm_shorten_slice(void) {
  struct attributes attributes;
  if (!get_attributes(&attributes)) return false;
  attributes.slice_ns = SHORT_SLICE_NS;
  attributes.flags |= KEEP_POLICY;
  if (syscall(SYS_sched_setattr, 0, &attributes, 0)) return false;
  return get_attributes(&attributes) && attributes.slice_ns == SHORT_SLICE_NS;
}
