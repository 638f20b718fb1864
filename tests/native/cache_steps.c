/* Run operations on a block cache and print each store to its file, in order.
 *
 * A worker that is killed leaves the file as it was after its last store.  So a test that knows all stores can check
 * the file for a death at any point.
 *
 *     cache_steps FD BYTES < script
 *
 * The script begins with the tables of dsm_cache_new, followed by one operation in each line.  The output has a line
 * when an operation begins, one for each store (offset in words, value), and one with the result when it ends.
 *
 * If it is compiled with SOURCE_ORDER, the program reports the stores in the order of the source code.  Otherwise it
 * runs each operation in a traced child, one machine instruction at a time, which shows the order that the compiler
 * chose.
 */
#include "common/signal_safe/os.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/ptrace.h>
#include <sys/wait.h>

static uint64_t *file, *seen; /* `seen`: the file when it was last printed */
static size_t file_bytes;

static void print_stores(void) {
  for (size_t at = 0; memcmp(seen, file, file_bytes);) {
    while (seen[at] == file[at]) at++;
    seen[at] = file[at];
    printf("store %zu %" PRIu64 "\n", at, seen[at]);
  }
}

#ifdef SOURCE_ORDER
#undef store_relaxed
#undef store_release
#define store_relaxed(p, v) (atomic_store_explicit((p), (v), memory_order_relaxed), print_stores())
#define store_release(p, v) (atomic_store_explicit((p), (v), memory_order_release), print_stores())
#endif
#include "common/cache.c"

void dsm_pause(void) {} /* the lock is always free */

enum { MOST = 64 };

struct result {
  uint64_t count, values[MOST];
};

static uint64_t number(void) {
  uint64_t value;
  if (scanf("%" SCNu64, &value) != 1) exit(2);
  return value;
}

static void operate(struct dsm_cache *cache, const char *name, const uint64_t *arguments, struct result *result) {
  result->count = 1;
  if (!strcmp(name, "take")) {
    result->values[0] = dsm_cache_take(cache, arguments[0], 0);
  } else if (!strcmp(name, "put")) {
    result->values[0] = (uint64_t)dsm_cache_put(cache, arguments[0], arguments[1], (uint32_t)arguments[2]);
  } else if (!strcmp(name, "fill")) {
    result->values[0] =
        (uint64_t)dsm_cache_fill(cache, (uint32_t)arguments[0], arguments + 3, (uint32_t)arguments[2], arguments[1]);
  } else if (!strcmp(name, "spill")) {
    uint64_t unused;
    dsm_cache_spill(cache, (uint32_t)arguments[0]);
    result->count = (uint64_t)dsm_cache_outbox(cache, &unused, result->values);
  } else if (!strcmp(name, "sent")) {
    result->count = 0;
    dsm_cache_sent(cache, arguments[0]);
  } else {
    exit(3);
  }
}

/* Returns the number of instructions. */
static uint64_t run(struct dsm_cache *cache, const char *name, const uint64_t *arguments, struct result *result) {
#ifdef SOURCE_ORDER
  operate(cache, name, arguments, result);
  return 0;
#else
  /* Only the file and `result` outlive the child. */
  pid_t child = fork();
  if (child < 0) exit(2);
  if (child == 0) {
    if (ptrace(PTRACE_TRACEME, 0, NULL, NULL)) _exit(4);
    raise(SIGSTOP);
    operate(cache, name, arguments, result);
    _exit(0);
  }
  int status;
  for (uint64_t instructions = 0;; instructions++) {
    if (waitpid(child, &status, 0) != child) exit(2);
    print_stores();
    if (WIFEXITED(status) && WEXITSTATUS(status) == 0) return instructions;
    if (!WIFSTOPPED(status)) exit(10 + WEXITSTATUS(status));
    if (ptrace(PTRACE_SINGLESTEP, child, NULL, NULL)) exit(2);
  }
#endif
}

int main(int argc, char **argv) {
  if (argc != 3) return 2;
  file_bytes = strtoull(argv[2], NULL, 10);
  file = mmap(NULL, file_bytes, PROT_READ | PROT_WRITE, MAP_SHARED, atoi(argv[1]), 0);
  struct result *result = mmap(NULL, sizeof *result, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
  seen = malloc(file_bytes);
  if (file == MAP_FAILED || result == MAP_FAILED || !seen) return 2;
  memcpy(seen, file, file_bytes);

  uint32_t steps = (uint32_t)number(), classes = (uint32_t)number();
  uint8_t *class_of_step = malloc(steps);
  uint32_t *capacities = calloc(classes, 4), *batches = calloc(classes, 4);
  if (!class_of_step || !capacities || !batches) return 2;
  for (uint32_t i = 0; i < steps; i++) class_of_step[i] = (uint8_t)number();
  for (uint32_t i = 0; i < classes; i++) capacities[i] = (uint32_t)number();
  for (uint32_t i = 0; i < classes; i++) batches[i] = (uint32_t)number();
  struct dsm_cache *cache = dsm_cache_new(file, class_of_step, steps, capacities, batches, classes);
  if (!cache) return 2;

  char name[16];
  while (scanf("%15s", name) == 1) {
    uint64_t arguments[MOST] = {0}, count = number();
    if (count > MOST) return 2;
    for (uint64_t i = 0; i < count; i++) arguments[i] = number();
    printf("begin %s", name);
    for (uint64_t i = 0; i < count; i++) printf(" %" PRIu64, arguments[i]);
    printf("\n");
    fflush(stdout);
    uint64_t instructions = run(cache, name, arguments, result);
    printf("end %" PRIu64, instructions);
    for (uint64_t i = 0; i < result->count; i++) printf(" %" PRIu64, result->values[i]);
    printf("\n");
  }
  return 0;
}
