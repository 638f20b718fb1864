/* dsm's processes and sockets without its protocol: the best times that this topology allows.
 *
 *     topology fault|mapped|lock|barrier POLL_NS COUNT      prints the microseconds that one operation takes
 *
 *     worker 0 <-- shared memory --> manager 0 <-- TCP --> manager 1 <-- shared memory --> worker 1
 *
 *   fault     worker 0 reads an absent page, and manager 1 sends it (median)
 *   mapped    the same, but worker 1 must first write-protect the page (median)
 *   lock      the workers take turns; each hand-over is one message (mean)
 *   barrier   each manager reports its worker's arrival to the other (mean)
 *
 * A waiting process polls with sched_yield for POLL_NS and then sleeps: a worker on a futex, a manager in epoll.
 * topology.py compiles and runs this program.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <linux/futex.h>
#include <netinet/tcp.h>
#include <sched.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define HEADER_BYTES 64
#define STRIDE 16 /* use every 16th page, as the row `fault` does */

enum operation { FAULT, MAPPED, LOCK, BARRIER, OPERATIONS };
static const char *const NAMES[OPERATIONS] = {"fault", "mapped", "lock", "barrier"};

/* What a worker and its manager share. */
struct node {
  _Alignas(64) _Atomic uint32_t posts, manager_sleeps;
  _Alignas(64) _Atomic uint32_t answers, worker_sleeps;
  uint64_t offset; /* of the page in question */
  int doorbell, frames, link;
};

static struct {
  enum operation operation;
  uint64_t poll_ns, count, page, bytes;
  struct node *nodes;
  char *region;  /* a worker's map of its node's frames */
  char *message; /* a manager's buffer */
} run;

static void require(bool success, const char *what) {
  if (success) return;
  perror(what);
  _exit(1);
}

static uint64_t now(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return (uint64_t)time.tv_sec * 1000000000 + (uint64_t)time.tv_nsec;
}

static void map_frames(struct node *node, int protection) {
  run.region = mmap(NULL, run.bytes, protection, MAP_SHARED, node->frames, 0);
  require(run.region != MAP_FAILED, "mmap");
}

/* ---- workers ---- */

static void post(struct node *node) {
  node->posts++;
  if (atomic_exchange(&node->manager_sleeps, 0)) eventfd_write(node->doorbell, 1);
}

static void await_answer(struct node *node, uint32_t earlier) {
  for (uint64_t start = now(); node->answers == earlier && now() - start < run.poll_ns;) sched_yield();
  while (node->answers == earlier) {
    node->worker_sleeps = 1;
    syscall(SYS_futex, &node->answers, FUTEX_WAIT, earlier, NULL, NULL, 0);
    node->worker_sleeps = 0;
  }
}

static void call(struct node *node) {
  uint32_t earlier = node->answers;
  post(node);
  await_answer(node, earlier);
}

static void handle_fault(int signal, siginfo_t *info, void *context) {
  run.nodes->offset = (uint64_t)((char *)info->si_addr - run.region);
  call(run.nodes);
  require(mprotect(info->si_addr, run.page, PROT_READ) == 0, "mprotect");
}

static int compare(const void *a, const void *b) {
  return (*(const uint64_t *)a > *(const uint64_t *)b) - (*(const uint64_t *)a < *(const uint64_t *)b);
}

static double time_faults(void) {
  map_frames(run.nodes, PROT_NONE);
  struct sigaction action = {.sa_sigaction = handle_fault, .sa_flags = SA_SIGINFO};
  sigfillset(&action.sa_mask);
  sigaction(SIGSEGV, &action, NULL);
  uint64_t *times = calloc(run.count, sizeof *times);
  require(times, "calloc");
  for (uint64_t i = 0; i < run.count; i++) {
    uint64_t page = i * 2654435761 % run.count * STRIDE, start = now(); /* a prime: each page comes once */
    require(*(volatile char *)(run.region + page * run.page) == 1, "wrong contents");
    times[i] = now() - start;
  }
  qsort(times, run.count, sizeof *times, compare);
  return (double)times[run.count / 2];
}

static double time_calls(void) {
  call(run.nodes);
  uint64_t start = now();
  for (uint64_t i = 0; i < run.count; i++) call(run.nodes);
  return (double)(now() - start) / (double)run.count / (run.operation == LOCK ? 2 : 1);
}

static void second_worker(struct node *node) {
  if (run.operation == MAPPED) {
    map_frames(node, PROT_READ | PROT_WRITE);
    memset(run.region, 1, run.bytes);
  }
  if (run.operation == BARRIER) post(node);
  for (uint32_t answers = 0;; answers++) {
    await_answer(node, answers);
    if (run.operation == MAPPED) require(mprotect(run.region + node->offset, run.page, PROT_READ) == 0, "mprotect");
    post(node);
  }
}

/* ---- managers ---- */

static void answer(struct node *node) {
  node->answers++;
  if (node->worker_sleeps) syscall(SYS_futex, &node->answers, FUTEX_WAKE, 1, NULL, NULL, 0);
}

static void send_message(struct node *node, bool with_page) {
  memcpy(run.message, &node->offset, sizeof node->offset);
  /* pread and pwrite cost less than the page fault that a map of the frames would cause. */
  if (with_page) require(pread(node->frames, run.message + HEADER_BYTES, run.page, (off_t)node->offset) > 0, "pread");
  require(send(node->link, run.message, HEADER_BYTES + (with_page ? run.page : 0), 0) > 0, "send");
}

/* Returns true when a message has arrived, and false when the worker has posted. */
static bool await_event(struct node *node, int epoll, uint32_t posts) {
  for (uint64_t start = now(); node->posts == posts;) {
    bool sleeps = now() - start >= run.poll_ns;
    if (sleeps) node->manager_sleeps = 1;
    if (!sleeps) sched_yield();
    struct epoll_event event;
    int ready = node->posts == posts ? epoll_wait(epoll, &event, 1, sleeps ? -1 : 0) : 0;
    if (sleeps) node->manager_sleeps = 0;
    if (ready == 1 && event.data.fd == node->link) return true;
  }
  return false;
}

static void manager(struct node *node) {
  bool pages = run.operation <= MAPPED, fetches = pages && node == run.nodes, owns = pages && !fetches;
  size_t length = HEADER_BYTES + (fetches ? run.page : 0);
  char *message = run.message = calloc(1, HEADER_BYTES + run.page);
  int epoll = epoll_create1(0);
  require(message && epoll >= 0, "start a manager");
  epoll_ctl(epoll, EPOLL_CTL_ADD, node->link, &(struct epoll_event){EPOLLIN, {.fd = node->link}});
  epoll_ctl(epoll, EPOLL_CTL_ADD, node->doorbell, &(struct epoll_event){EPOLLIN | EPOLLET, {.fd = node->doorbell}});
  for (uint32_t posts = 0, messages = 0;;) {
    if (await_event(node, epoll, posts)) {
      require(recv(node->link, message, length, MSG_WAITALL) == (ssize_t)length, "recv");
      messages++;
      memcpy(&node->offset, message, sizeof node->offset);
      if (fetches) require(pwrite(node->frames, message + HEADER_BYTES, run.page, (off_t)node->offset) > 0, "pwrite");
      if (owns && run.operation == FAULT) {
        send_message(node, true);
      } else if (run.operation != BARRIER) {
        answer(node);
      }
    } else {
      posts++;
      send_message(node, owns);
    }
    if (run.operation == BARRIER && posts > node->answers && messages > node->answers) answer(node);
  }
}

/* ---- starting ---- */

static void create_nodes(void) {
  run.nodes = mmap(NULL, 2 * sizeof *run.nodes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
  require(run.nodes != MAP_FAILED, "mmap");
  struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
  socklen_t size = sizeof address;
  int listener = socket(AF_INET, SOCK_STREAM, 0);
  require(bind(listener, (void *)&address, size) == 0 && listen(listener, 1) == 0, "listen");
  getsockname(listener, (void *)&address, &size);
  run.nodes[0].link = socket(AF_INET, SOCK_STREAM, 0);
  require(connect(run.nodes[0].link, (void *)&address, size) == 0, "connect");
  run.nodes[1].link = accept(listener, NULL, NULL);
  close(listener);
  for (struct node *node = run.nodes; node < run.nodes + 2; node++) {
    require(setsockopt(node->link, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int)) == 0, "setsockopt");
    node->doorbell = eventfd(0, 0);
    node->frames = memfd_create("frames", 0);
    require(node->doorbell >= 0 && ftruncate(node->frames, (off_t)run.bytes) == 0, "create a node");
  }
  if (run.operation > MAPPED) return;
  map_frames(run.nodes + 1, PROT_READ | PROT_WRITE);
  memset(run.region, 1, run.bytes);
  munmap(run.region, run.bytes);
}

static pid_t start(void (*role)(struct node *), struct node *node) {
  pid_t parent = getpid(), child = fork();
  require(child >= 0, "fork");
  if (child) return child;
  prctl(PR_SET_PDEATHSIG, SIGKILL);
  if (getppid() == parent) role(node);
  _exit(1);
}

int main(int count, char **words) {
  while (count == 4 && run.operation < OPERATIONS && strcmp(words[1], NAMES[run.operation])) run.operation++;
  if (count != 4 || run.operation == OPERATIONS || atol(words[3]) <= 0) {
    fputs("usage: topology fault|mapped|lock|barrier POLL_NS COUNT\n", stderr);
    return 2;
  }
  run.poll_ns = (uint64_t)atol(words[2]);
  run.count = (uint64_t)atol(words[3]);
  run.page = (uint64_t)sysconf(_SC_PAGESIZE);
  run.bytes = run.count * STRIDE * run.page;
  create_nodes();
  pid_t others[3] = {start(manager, run.nodes), start(manager, run.nodes + 1), start(second_worker, run.nodes + 1)};
  printf("%.2f\n", (run.operation <= MAPPED ? time_faults() : time_calls()) / 1000);
  for (int i = 0; i < 3; i++) {
    kill(others[i], SIGKILL);
    waitpid(others[i], NULL, 0);
  }
  return 0;
}
