/* The destructor of the capsules in dsm/worker/compat/unwinding.py.  It runs under the interpreter's lock. */
#include "worker/worker.h"

void dsm_capsule_freed(void *capsule) {
  void *type, *exception, *traceback;
  dsm_python.PyErr_Fetch(&type, &exception, &traceback);
  if (type) dsm_python.PyErr_NormalizeException(&type, &exception, &traceback);
  void *function = dsm_python.PyCapsule_GetPointer(capsule, NULL);
  void *error = dsm_python.PyObject_CallFunctionObjArgs(function, type ? exception : dsm_python.none, NULL);
  dsm_python.Py_DecRef(function);
  if (error && error != dsm_python.none)
    dsm_python.PyThreadState_SetAsyncExc(dsm_python.PyThread_get_thread_ident(), error);
  dsm_python.Py_DecRef(error);
  dsm_python.PyErr_Restore(type, exception, traceback);
}
