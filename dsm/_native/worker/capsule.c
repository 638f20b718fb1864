/* Passes exceptions to Python code that could not catch them: unwinding.py and cleanup.py in dsm/worker/compat/.
 * These functions run under the interpreter's lock. */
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

void *dsm_call_cleanup(void *functions, void *arguments, void *keywords) {
  void *result = dsm_python.PyObject_CallNoArgs(dsm_python.PyTuple_GetItem(functions, 0));
  if (result) {
    dsm_python.Py_DecRef(result);
    return dsm_python.PyObject_Call(dsm_python.PyTuple_GetItem(functions, 1), arguments, keywords);
  }
  void *type, *exception, *traceback;
  dsm_python.PyErr_Fetch(&type, &exception, &traceback);
  dsm_python.PyErr_NormalizeException(&type, &exception, &traceback);
  result = dsm_python.PyObject_CallFunctionObjArgs(dsm_python.PyTuple_GetItem(functions, 2), exception, arguments,
                                                   keywords ? keywords : dsm_python.none, NULL);
  dsm_python.Py_DecRef(type);
  dsm_python.Py_DecRef(exception);
  dsm_python.Py_DecRef(traceback);
  return result;
}
