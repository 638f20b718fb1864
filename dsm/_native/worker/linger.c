/* Delaying the exit of a rank, so that Slurm does not kill a node whose pages other hosts still need.
 *
 * Python's exit functions cannot do this: they run before MPI_Finalize, and they do not know the exit status.
 * dsm/manager/workers/job_host.py is the other side.  The race check may then replace the status.
 */
#include "worker/worker.h"

#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/stat.h>

static struct {
  pid_t pid;
  int fd;
  ino_t inode; /* the program may close the descriptor and reuse its number */
} lingering;

static struct {
  pid_t pid;
  int status;
} failing;

static void linger(void) {
  struct stat file;
  char byte = 0;
  if (getpid() != lingering.pid || fstat(lingering.fd, &file) || file.st_ino != lingering.inode) return;
  fflush(stdout);
  if (send(lingering.fd, &byte, 1, MSG_NOSIGNAL) == 1)
    while (recv(lingering.fd, &byte, 1, 0) < 0 && errno == EINTR) continue;
}

static void before_exit(int status, void *argument __attribute__((unused))) {
  if (status != 0) return;
  linger();
  if (getpid() == failing.pid) exit(failing.status); /* glibc continues with the remaining handlers */
}

static bool watch_exit(void) { return lingering.pid || failing.pid || on_exit(before_exit, NULL) == 0; }

int dsm_fail_at_exit(int status) {
  if (!watch_exit()) return -ENOMEM;
  failing.pid = getpid();
  failing.status = status;
  return 0;
}

int dsm_linger_at_exit(int fd) {
  struct stat file;
  if (fstat(fd, &file)) return -errno;
  if (!watch_exit()) return -ENOMEM;
  lingering.pid = getpid();
  lingering.fd = fd;
  lingering.inode = file.st_ino;
  return 0;
}
