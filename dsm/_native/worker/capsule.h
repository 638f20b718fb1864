/* See capsule.c.  Python calls these functions like those in shim.h. */
#ifndef DSM_CAPSULE_H
#define DSM_CAPSULE_H

struct dsm_capsule_abi {
  void *(*pointer_of)(void *, const char *);    /* PyCapsule_GetPointer */
  void (*fetch)(void **, void **, void **);     /* PyErr_Fetch */
  void (*normalize)(void **, void **, void **); /* PyErr_NormalizeException */
  void (*restore)(void *, void *, void *);      /* PyErr_Restore */
  void *(*call)(void *, ...);                   /* PyObject_CallFunctionObjArgs */
  unsigned long (*thread)(void);                /* PyThread_get_thread_ident */
  int (*make_pending)(unsigned long, void *);   /* PyThreadState_SetAsyncExc */
  void (*release)(void *);                      /* Py_DecRef */
  void *none;
};

void dsm_capsule_hook(const struct dsm_capsule_abi *found);
/* Call the function that a capsule owns with the exception in flight or None, and keep that exception.  If the function
 * returns a class, make it pending. */
void dsm_capsule_freed(void *capsule);

#endif
