/* Guard regions (Linux 6.15 and later): markers in the kernel's page table that make pages inaccessible without
 * splitting their memory map (docs/internals/fault.md).
 *
 * `region->guards` has a byte for each page, under the page's lock.  It is 0 if the page has no guard.  Otherwise it is
 * the level of the map below the guard, or UNCERTAIN after a failed system call.
 */
#include "worker/worker.h"

#include <sys/mman.h>
#include <sys/syscall.h>

#ifndef MADV_GUARD_INSTALL
#define MADV_GUARD_INSTALL 102
#define MADV_GUARD_REMOVE 103
#endif

#define UNCERTAIN 2       /* equals no level */
#define FEWEST_PAGES 8192 /* smaller regions cannot use many maps */
#define LARGEST_SHIFT 16  /* a guard needs an entry in the page table for each OS page */

/* Emulators ignore unknown advice, so check that a guard stops an access. */
static bool guards_work(void) {
  uint64_t bytes = dsm_worker.os_page;
  void *page = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
  if (page == MAP_FAILED) return false;
  bool works = !madvise(page, bytes, MADV_GUARD_INSTALL) && syscall(SYS_uname, page) && errno == EFAULT &&
               !madvise(page, bytes, MADV_GUARD_REMOVE) && !syscall(SYS_uname, page);
  munmap(page, bytes);
  return works;
}

SIGNAL_SAFE static int advise(const struct dsm_region *region, uint64_t page, uint64_t end, int advice) {
  void *start = (void *)(region->address + (page << region->page_shift));
  return madvise(start, (end - page) << region->page_shift, advice) ? -errno : 0;
}

SIGNAL_SAFE static void record(struct dsm_region *region, uint64_t page, uint64_t end, uint8_t value) {
  for (; page < end; page++) store_relaxed(&region->guards[page], value);
}

void dsm_guards_open(struct dsm_region *region) {
  bool is_suitable = region->pages >= FEWEST_PAGES && region->page_shift <= LARGEST_SHIFT;
  if (!is_suitable || region->expiries || !guards_work()) return;
  int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
  void *guards = mmap(NULL, region->pages, PROT_READ | PROT_WRITE, flags, -1, 0);
  if (guards == MAP_FAILED) return;
  dsm_exclude(guards, region->pages);
  region->guards = guards;
  /* Before Linux 6.19, the first guard gives a map an anon_vma.  Parts that got different ones could never merge. */
  dsm_guards_install(region, 0, 1, DSM_NONE);
  store_relaxed(&region->has_guards, dsm_guards_remove(region, 0, 1) != 0);
}

SIGNAL_SAFE int dsm_guards_install(struct dsm_region *region, uint64_t page, uint64_t end, uint8_t level) {
  store_relaxed(&region->has_guards, true);
  /* The kernel may lift a guard for a moment if it is installed twice. */
  int result = load_relaxed(&region->guards[page]) ? 0 : advise(region, page, end, MADV_GUARD_INSTALL);
  record(region, page, end, result == 0 && level ? level : UNCERTAIN);
  return result;
}

SIGNAL_SAFE int dsm_guards_remove(struct dsm_region *region, uint64_t page, uint64_t end) {
  if (!load_relaxed(&region->has_guards)) return 0;
  while (page < end && !load_relaxed(&region->guards[page])) page++;
  while (page < end && !load_relaxed(&region->guards[end - 1])) end--;
  if (page == end) return 0;
  int result = advise(region, page, end, MADV_GUARD_REMOVE);
  record(region, page, end, result == 0 ? 0 : UNCERTAIN);
  return result;
}

SIGNAL_SAFE void dsm_guards_distrust(struct dsm_region *region, uint64_t page, uint64_t end) {
  for (; load_relaxed(&region->has_guards) && page < end; page++) {
    if (load_relaxed(&region->guards[page])) store_relaxed(&region->guards[page], UNCERTAIN);
  }
}
