/* What a faulting instruction did.  build_shim.py passes these declarations to cffi. */
#ifndef DSM_ACCESS_H
#define DSM_ACCESS_H

enum access { ACCESS_READ, ACCESS_WRITE, ACCESS_EXECUTE, ACCESS_UNKNOWN };

/* handler.c: the access that the kernel reports in the context of a SIGSEGV handler. */
enum access dsm_access_of(const void *context);
/* probe.c: cause a write fault, and return the reported access or a negative errno. */
int dsm_probe_write(void);

#endif
