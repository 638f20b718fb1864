/* Samples of page faults with their Python source lines, for the dashboard.  The wait log uses the same stacks.
 *
 * While a dashboard is watching, the worker keeps a uniform sample of its faults in its control block (reservoir
 * sampling: Vitter, 1985).  The manager empties the sample each time it answers the dashboard.
 *
 * The handler cannot run Python code or wait for the interpreter's lock, so it reads the frames of its own thread
 * directly.  They cannot change while the thread is in the handler, and they keep their code objects alive.  Python
 * provides the offsets (dsm/worker/compat/source_lines.py).  The functions used here neither allocate nor lock.
 */
#include "worker/worker.h"

#define MAX_DEPTH 128
#define TAG_BITS ((uintptr_t)3) /* Python keeps flags in the low bits of a frame's references */

static struct dsm_frame_layout layout; /* all zero until dsm_samples_hook */

void dsm_samples_hook(const struct dsm_frame_layout *found) { layout = *found; }

SIGNAL_SAFE static char *innermost_frame(void) {
  char *at = layout.code_type && !dsm_python.Py_IsFinalizing() ? dsm_python.PyGILState_GetThisThreadState() : NULL;
  return at ? word_at(at, layout.frame) : NULL;
}

SIGNAL_SAFE static bool contains(const uint32_t *text, uint32_t length, const char *part) {
  for (uint32_t start = 0; start < length; start++) {
    uint32_t i = 0;
    while (part[i] && start + i < length && text[start + i] == (uint32_t)part[i]) i++;
    if (!part[i]) return true;
  }
  return false;
}

/* dsm/profiling/frames.py chooses among the recorded frames, and has the exact rule. */
SIGNAL_SAFE static bool is_library(const uint32_t *file, uint32_t length) {
  return contains(file, length, "-packages/") || contains(file, length, "/lib/python3") ||
         contains(file, length, "/lib64/python3") || contains(file, length, "<frozen");
}

/* Libraries may fill only half of the sample, so that the program's frame fits below any number of theirs. */
SIGNAL_SAFE void dsm_record_stack(struct dsm_sample *sample) {
  uint32_t used = 0;
  char *frame = innermost_frame(), *inner_file = NULL;
  for (uint32_t depth = 0; frame && depth < MAX_DEPTH; depth++, frame = word_at(frame, layout.previous)) {
    char *code = (char *)((uintptr_t)word_at(frame, layout.code) & ~TAG_BITS);
    if (!code || word_at(code, layout.type) != layout.code_type) continue; /* marks a call from C */
    char *file = word_at(code, layout.file);
    if (file == inner_file) continue; /* only the innermost line of a file is ever chosen */
    int offset = (int)((char *)word_at(frame, layout.instruction) - (code + layout.bytecode));
    int line = dsm_python.PyCode_Addr2Line(code, offset);
    if (line <= 0) continue; /* no source line, as in the "<shim>" frame with which Python marks a call from C */
    inner_file = file;
    intptr_t length = dsm_python.PyUnicode_GetLength(file);
    if (used + 2 + length > DSM_STACK_WORDS) break;
    uint32_t *name = sample->stack + used + 2;
    for (intptr_t i = 0; i < length; i++) name[i] = dsm_python.PyUnicode_ReadChar(file, i);
    if (used && used + length > DSM_STACK_WORDS / 2 && is_library(name, (uint32_t)length)) continue;
    sample->stack[used++] = (uint32_t)line;
    sample->stack[used++] = (uint32_t)length;
    used += (uint32_t)length;
  }
  sample->words = used;
}

SIGNAL_SAFE uint64_t dsm_hash_sample(const struct dsm_sample *sample) {
  uint64_t hash = 1;
  for (uint32_t i = 0; i < sample->words; i++) hash = (hash + sample->stack[i]) * UINT64_C(0x9e3779b97f4a7c15);
  return hash | 1;
}

SIGNAL_SAFE uint64_t dsm_hash_stack(void) {
  uint64_t hash = 0;
  char *frame = innermost_frame();
  for (uint32_t depth = 0; frame && depth < MAX_DEPTH; depth++, frame = word_at(frame, layout.previous)) {
    hash = (hash + (uintptr_t)word_at(frame, layout.instruction)) * UINT64_C(0x9e3779b97f4a7c15);
  }
  return hash;
}

SIGNAL_SAFE void dsm_sample_fault(uint32_t region, uint64_t page, bool is_write, uint64_t now) {
  struct dsm_worker_control_block *control_block = dsm_worker.control_block;
  if (atomic_exchange(&control_block->samples_locked, 1)) return;
  uint64_t place = control_block->samples_seen++;
  if (place >= DSM_SAMPLES) place = (now * UINT64_C(0x9e3779b97f4a7c15) >> 32) % (place + 1);
  if (place < DSM_SAMPLES) {
    struct dsm_sample *sample = &control_block->samples[place];
    sample->page = page;
    sample->region = region;
    sample->is_write = is_write;
    dsm_record_stack(sample);
  }
  store_release(&control_block->samples_locked, 0);
}
