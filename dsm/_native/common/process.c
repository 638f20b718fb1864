/* Reports the exit of a process through a socket, where pidfds (Linux 5.3) are missing or forbidden.
 *
 * A thread holds the other end of the socket.  It waits for a child without reaping it, and polls any other process.
 * An open file in /proc keeps referring to its process, so a new process with the same id cannot hide the exit.
 */
#include "common/process.h"
#include "common/signal_safe/os.h"

#include <poll.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/wait.h>

#define STACK_BYTES (512 * 1024) /* includes the thread-local data of all libraries */
#define POLL_MS 50

struct watch {
  int pid, stat_fd, socket_fd;
};

int dsm_start_thread(void *(*run)(void *), void *argument) {
  pthread_attr_t attributes;
  pthread_attr_init(&attributes);
  pthread_attr_setstacksize(&attributes, STACK_BYTES);
  pthread_attr_setdetachstate(&attributes, PTHREAD_CREATE_DETACHED);
  pthread_t thread;
  sigset_t old;
  dsm_block_signals(&old);
  int error = pthread_create(&thread, &attributes, run, argument);
  dsm_restore_signals(&old);
  pthread_attr_destroy(&attributes);
  return -error;
}

char dsm_process_state(int stat_fd) {
  char text[512] = "", letter = '?';
  if (pread(stat_fd, text, sizeof text - 1, 0) < 0 && errno == ESRCH) return 0;
  const char *fields = strrchr(text, ')'); /* the program's name can contain anything */
  int threads = 0;
  if (fields) sscanf(fields, ") %c %*s%*s%*s%*s %*s%*s%*s%*s %*s%*s%*s%*s %*s%*s%*s%*s %d", &letter, &threads);
  return (letter == 'Z' || letter == 'X') && threads <= 1 ? 0 : letter; /* the letter is that of the first thread */
}

static bool has_exited(const struct watch *watch) {
  return (watch->stat_fd >= 0 && !dsm_process_state(watch->stat_fd)) || (kill(watch->pid, 0) != 0 && errno == ESRCH);
}

static void *await_exit(void *argument) {
  struct watch *watch = argument;
  siginfo_t info;
  if (waitid(P_PID, (id_t)watch->pid, &info, WEXITED | WNOWAIT) != 0) {
    struct pollfd closed = {.fd = watch->socket_fd, .events = POLLIN};
    while (!has_exited(watch) && poll(&closed, 1, POLL_MS) <= 0) continue;
  }
  if (watch->stat_fd >= 0) close(watch->stat_fd);
  shutdown(watch->socket_fd, SHUT_RDWR); /* a forked child may have a copy */
  close(watch->socket_fd);
  free(watch);
  return NULL;
}

int dsm_watch_exit(int pid, int stat_fd) {
  int ends[2];
  if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends) != 0) return -errno;
  struct watch *watch = malloc(sizeof *watch);
  if (watch) *watch = (struct watch){pid, stat_fd, ends[1]};
  int result = watch ? dsm_start_thread(await_exit, watch) : -ENOMEM;
  if (result == 0) return ends[0];
  free(watch);
  close(ends[0]);
  close(ends[1]);
  return result;
}
