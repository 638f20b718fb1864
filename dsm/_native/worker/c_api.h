/* CPython's functions.  The shim does not link to Python and needs none of its headers.
 *
 * dsm/worker/compat/c_api.py looks each function up by the name of its field.  It does so when it is imported, and thus
 * before any hook is installed.
 */
#ifndef DSM_C_API_H
#define DSM_C_API_H

#include <stdint.h>

struct dsm_python {
  int (*Py_AddPendingCall)(int (*)(void *), void *);
  void (*Py_DecRef)(void *);
  int (*Py_IsFinalizing)(void);
  int (*PyBytes_AsStringAndSize)(void *, uint8_t **, intptr_t *);
  void *(*PyCapsule_GetPointer)(void *, const char *);
  int (*PyCode_Addr2Line)(void *, int);
  void (*PyErr_Clear)(void);
  void (*PyErr_Fetch)(void **, void **, void **);
  void (*PyErr_NormalizeException)(void **, void **, void **);
  void (*PyErr_Restore)(void *, void *, void *);
  void (*PyEval_RestoreThread)(void *);
  void *(*PyEval_SaveThread)(void);
  int (*PyGILState_Ensure)(void);
  void *(*PyGILState_GetThisThreadState)(void);
  void (*PyGILState_Release)(int);
  void *(*PyObject_Call)(void *, void *, void *);
  void *(*PyObject_CallFunctionObjArgs)(void *, ...);
  void *(*PyObject_CallNoArgs)(void *);
  void *(*PyObject_GetAttrString)(void *, const char *);
  unsigned long (*PyThread_get_thread_ident)(void);
  void *(*PyThreadState_GetUnchecked)(void);
  int (*PyThreadState_SetAsyncExc)(unsigned long, void *);
  void *(*PyTuple_GetItem)(void *, intptr_t);
  intptr_t (*PyUnicode_GetLength)(void *);
  uint32_t (*PyUnicode_ReadChar)(void *, intptr_t);
  void *none;
};
extern struct dsm_python dsm_python;

#endif
