/* The minimum costs with which `dsm bench` compares dsm: of a page fault, and of a request over a socket.
 *
 * The probes of faults install their own SIGSEGV handler while they run, so they need a process without a worker.
 */
#include "worker/signal_safe/access.h"
#include "worker/worker.h"

#include <sys/mman.h>
#include <sys/socket.h>

static uint64_t probe_low, probe_high, probe_page;
static struct sigaction probe_before;
static volatile sig_atomic_t probe_access;

SIGNAL_SAFE static void probe_handler(int signal, siginfo_t *info, void *context) {
  probe_access = dsm_access_of(context);
  uint64_t address = (uint64_t)info->si_addr;
  if (address < probe_low || address >= probe_high) { /* let the fault repeat without this handler */
    sigaction(signal, &probe_before, NULL);
    return;
  }
  mprotect((void *)(address & ~(probe_page - 1)), probe_page, PROT_READ | PROT_WRITE);
}

static int cause_faults(uint32_t count, uint64_t *samples_ns, bool writes) {
  if (load_ordered(&dsm_worker.started)) return -EBUSY;
  probe_page = (uint64_t)sysconf(_SC_PAGESIZE);
  uint64_t stride = 2 * probe_page, bytes = count * stride; /* so that each fault splits a map, as in a region */
  uint8_t *map = mmap(NULL, bytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (map == MAP_FAILED) return -errno;
  probe_low = (uint64_t)map;
  probe_high = probe_low + bytes;
  struct sigaction action = {.sa_sigaction = probe_handler, .sa_flags = SA_SIGINFO | SA_ONSTACK};
  sigfillset(&action.sa_mask);
  int result = sigaction(SIGSEGV, &action, &probe_before) == 0 ? 0 : -errno;
  for (uint32_t i = 0; i < count && result == 0; i++) {
    uint64_t start = dsm_now();
    volatile uint8_t *byte = map + i * stride;
    if (writes) *byte = 1;
    *byte;
    samples_ns[i] = dsm_now() - start;
  }
  if (result == 0) sigaction(SIGSEGV, &probe_before, NULL);
  munmap(map, bytes);
  return result;
}

int dsm_probe_fault(uint32_t count, uint64_t *samples_ns) { return cause_faults(count, samples_ns, false); }

int dsm_probe_write(void) {
  int result = cause_faults(1, &(uint64_t){0}, true);
  return result < 0 ? result : probe_access;
}

static int move_all(int fd, char *buffer, uint32_t bytes, bool out) {
  for (uint32_t done = 0; done < bytes;) {
    ssize_t part = out ? send(fd, buffer + done, bytes - done, MSG_NOSIGNAL) : recv(fd, buffer + done, bytes - done, 0);
    if (part < 0 && errno == EINTR) continue;
    if (part < 0) return -errno;
    if (part == 0) return -ECONNRESET;
    done += (uint32_t)part;
  }
  return 0;
}

int dsm_probe_ask(int fd, char *buffer, uint32_t count, uint32_t request, uint32_t reply, uint64_t *samples_ns) {
  int result = 0;
  for (uint32_t i = 0; i < count && result == 0; i++) {
    uint64_t start = dsm_now();
    result = move_all(fd, buffer, request, true);
    if (result == 0) result = move_all(fd, buffer, reply, false);
    samples_ns[i] = dsm_now() - start;
  }
  return result;
}

int dsm_probe_answer(int fd, char *buffer, uint32_t request, uint32_t reply) {
  int result = 0;
  while (result == 0) {
    result = move_all(fd, buffer, request, false);
    if (result == 0) result = move_all(fd, buffer, reply, true);
  }
  return result == -ECONNRESET || result == -EPIPE ? 0 : result;
}
