/* The destructor of the capsules in dsm/worker/compat/unwinding.py.  It runs under the interpreter's lock.
 *
 * Python passes in the addresses of the interpreter's functions, so this file needs no headers of Python.
 */
#include "worker/capsule.h"

#include <stddef.h>

static struct dsm_capsule_abi abi;

void dsm_capsule_hook(const struct dsm_capsule_abi *found) { abi = *found; }

void dsm_capsule_freed(void *capsule) {
  void *type, *exception, *traceback;
  abi.fetch(&type, &exception, &traceback);
  if (type) abi.normalize(&type, &exception, &traceback);
  void *function = abi.pointer_of(capsule, NULL), *error = abi.call(function, type ? exception : abi.none, NULL);
  abi.release(function);
  if (error && error != abi.none) abi.make_pending(abi.thread(), error);
  abi.release(error);
  abi.restore(type, exception, traceback);
}
