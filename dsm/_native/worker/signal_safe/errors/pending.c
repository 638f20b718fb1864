/* Making the exception of a failed access pending in a Python thread.
 *
 * Python checks for a pending exception after calls and in loops, but not when a function returns.  The error of a
 * last statement would be raised in the code that ran the function, such as a thread pool or the interpreter's
 * shutdown, which would lose it or hang.  So while an exception is pending, every return calls an empty Python
 * function, which raises it.  This uses sys.monitoring.
 *
 * Python does not check after a call with keywords either, until it has specialized that call.  So the instruction
 * after such a call raises the exception in the same way.
 *
 * Most signal handlers must not call Python's functions.  Ours may: it runs only for an access to a region, and the
 * interpreter never accesses a region while it holds its allocator or its list of threads.  None of these calls runs
 * Python code in the handler.
 */
#include "worker/worker.h"

static struct dsm_error_objects hook; /* all NULL until dsm_error_hook */

void dsm_error_hook(const struct dsm_error_objects *objects) { hook = *objects; }

struct bytes {
  void *object;
  uint8_t *data;
  intptr_t length;
};

/* Returns a new reference.  The length is 0 after an error. */
static struct bytes attribute_of(void *code, const char *name) {
  struct bytes found = {.object = dsm_python.PyObject_GetAttrString(code, name)};
  if (found.object) dsm_python.PyBytes_AsStringAndSize(found.object, &found.data, &found.length);
  return found;
}

/* Instructions have two bytes.  Zeros follow them in the place of their caches. */
static bool follows_keyword_call(struct bytes instructions, long offset) {
  if (offset > instructions.length) return false;
  for (offset -= 2; offset > 0 && !instructions.data[offset];) offset -= 2;
  return offset >= 0 && instructions.data[offset] == hook.keyword_call;
}

/* Each entry of an exception table has four numbers, of which the first two are the start and length of a range of
 * instructions.  A byte holds six bits of a number, and bit 6 is set if more follow. */
static bool ends_protected_range(struct bytes table, long offset) {
  long field[4] = {0};
  for (intptr_t at = 0, index = 0; at < table.length; at++) {
    field[index] = field[index] << 6 | (table.data[at] & 0x3f);
    if (table.data[at] & 0x40 || ++index < 4) continue;
    if (2 * (field[0] + field[1]) == offset) return true;
    index = field[0] = field[1] = field[2] = field[3] = 0;
  }
  return false;
}

/* In `return f(x=1)`, the next instruction is already outside of any `with` or `try` around the call.  An exception
 * there would skip `__exit__` or the `finally` clause, so the return raises it instead. */
void dsm_raise_after_call(void *code, long offset) {
  struct bytes instructions = attribute_of(code, "co_code");
  if (follows_keyword_call(instructions, offset)) {
    struct bytes table = attribute_of(code, "co_exceptiontable");
    if (table.object && !ends_protected_range(table, offset))
      dsm_python.Py_DecRef(dsm_python.PyObject_CallNoArgs(hook.safe_point));
    dsm_python.Py_DecRef(table.object);
  }
  dsm_python.Py_DecRef(instructions.object);
}

SIGNAL_SAFE void dsm_add_safe_points(bool on) {
  if (!hook.set_events || dsm_python.Py_IsFinalizing()) return;
  void *arguments[] = {hook.tool, on ? hook.events : hook.no_events};
  /* The result is None, which is immortal. */
  if (!hook.set_events(hook.monitoring, arguments, 2)) dsm_python.PyErr_Clear();
}

SIGNAL_SAFE int dsm_make_pending(unsigned long ident) {
  dsm_add_safe_points(true);
  return dsm_python.PyThreadState_SetAsyncExc(ident, hook.exception);
}

/* PyGILState_Check cannot tell whether the thread holds the lock: it is always true once a subinterpreter has
 * existed. */
SIGNAL_SAFE bool dsm_make_pending_here(void) {
  void *own = hook.exception ? dsm_python.PyGILState_GetThisThreadState() : NULL;
  if (!own) return false;
  bool is_last = dsm_python.Py_IsFinalizing() && dsm_thread_id() == (uint64_t)getpid();
  if (own != dsm_python.PyThreadState_GetUnchecked() && !is_last) return false;
  int before = dsm_python.PyGILState_Ensure(); /* does not wait in either case */
  int threads = dsm_make_pending((unsigned long)pthread_self());
  dsm_python.PyGILState_Release(before);
  return threads == 1;
}

SIGNAL_SAFE bool dsm_has_no_receiver(void) {
  return hook.exception && dsm_python.Py_IsFinalizing() && !dsm_python.PyGILState_GetThisThreadState();
}

SIGNAL_SAFE bool dsm_returns_to_python(void) {
  return hook.exception && !dsm_python.Py_IsFinalizing() && dsm_python.PyGILState_GetThisThreadState();
}

static int run_check(void *check) {
  void *result = dsm_python.PyObject_CallNoArgs(check);
  dsm_python.Py_DecRef(result);
  return result ? 0 : -1;
}

/* Ignore a full queue of calls: the daemon thread or the check at exit also delivers the error. */
SIGNAL_SAFE void dsm_check_in_main_thread(void) {
  if (hook.check && !dsm_python.Py_IsFinalizing()) dsm_python.Py_AddPendingCall(run_check, hook.check);
}
