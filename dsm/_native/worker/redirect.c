/* Redirecting calls of libc's functions to the shim, as LD_PRELOAD would if the process had been started with it.
 *
 * A library calls libc through an entry of its global offset table (GOT), which the dynamic linker fills from libc's
 * symbol table.  Both are data, so no code has to be modified:
 *
 *   1  The function's symbols get the address of the replacement.  This covers libraries that are loaded later, entries
 *      that are filled at their first call, and dlsym.
 *   2  GOT entries and static function pointers that already contain the function's address get the new one.
 *
 * The shim's own entries stay as they are, so a replacement calls the original by its usual name.  For that, the shim
 * is linked with `-z now`, which fills its entries before any symbol changes.  Calls inside libc are not redirected.
 */
#include "worker/worker.h"

#include <dlfcn.h>
#include <link.h>
#include <sys/mman.h>

#if defined(__x86_64__)
#define HOLDS_ADDRESS(type) ((type) == R_X86_64_JUMP_SLOT || (type) == R_X86_64_GLOB_DAT || (type) == R_X86_64_64)
#else
#define HOLDS_ADDRESS(type) ((type) == R_AARCH64_JUMP_SLOT || (type) == R_AARCH64_GLOB_DAT || (type) == R_AARCH64_ABS64)
#endif

/* ---- a loaded library ---- */

static const Elf64_Phdr *segment_at(const struct dl_phdr_info *library, uint32_t type, uint64_t address) {
  for (uint32_t i = 0; i < library->dlpi_phnum; i++) {
    const Elf64_Phdr *segment = &library->dlpi_phdr[i];
    if (segment->p_type == type && address - library->dlpi_addr - segment->p_vaddr < segment->p_memsz) return segment;
  }
  return NULL;
}

/* Return an entry of the dynamic section; 0 if it is missing. */
static uint64_t dynamic_value(const struct dl_phdr_info *library, int64_t tag) {
  for (uint32_t i = 0; i < library->dlpi_phnum; i++) {
    if (library->dlpi_phdr[i].p_type != PT_DYNAMIC) continue;
    const Elf64_Dyn *entry = (const void *)(library->dlpi_addr + library->dlpi_phdr[i].p_vaddr);
    for (; entry->d_tag != DT_NULL; entry++) {
      if (entry->d_tag == tag) return entry->d_un.d_val;
    }
  }
  return 0;
}

/* glibc converts these entries to addresses.  With musl, and in the vDSO, they remain offsets. */
static void *dynamic_table(const struct dl_phdr_info *library, int64_t tag) {
  uint64_t value = dynamic_value(library, tag);
  return (void *)(value && value < library->dlpi_addr ? value + library->dlpi_addr : value);
}

/* ELF records the number of symbols only in its hash tables.  In the GNU table, the chain that starts last ends with
 * the last symbol. */
static uint32_t count_symbols(const struct dl_phdr_info *library) {
  const uint32_t *plain = dynamic_table(library, DT_HASH), *gnu = dynamic_table(library, DT_GNU_HASH);
  if (!gnu) return plain ? plain[1] : 0;
  uint32_t bucket_count = gnu[0], first = gnu[1], bloom_words = gnu[2], last = 0;
  const uint32_t *buckets = gnu + 4 + 2 * bloom_words, *chains = buckets + bucket_count;
  for (uint32_t i = 0; i < bucket_count; i++) last = (uint32_t)dsm_max(last, buckets[i]);
  if (last < first) return first;
  while (!(chains[last - first] & 1)) last++;
  return last + 1;
}

/* Store a word even if it is read-only.  If the system forbids that, the call is not redirected. */
static void overwrite(const struct dl_phdr_info *library, uint64_t *word, uint64_t value) {
  uint64_t bytes = (uint64_t)sysconf(_SC_PAGESIZE), page = (uint64_t)word & ~(bytes - 1);
  uint32_t flags = segment_at(library, PT_LOAD, (uint64_t)word)->p_flags;
  /* After relocation, the linker write-protects each page whose last byte is in this segment. */
  bool writable = (flags & PF_W) && !segment_at(library, PT_GNU_RELRO, page + bytes - 1);
  int protection = PROT_READ | (flags & PF_X ? PROT_EXEC : 0);
  if (!writable && mprotect((void *)page, bytes, protection | PROT_WRITE) != 0) return;
  __atomic_store_n(word, value, __ATOMIC_SEQ_CST);
  if (!writable) mprotect((void *)page, bytes, protection);
}

/* ---- the two steps ---- */

/* Symbols are compared by address, which also finds aliases such as preadv64. */
static int change_symbols(struct dl_phdr_info *library, size_t size, void *table) {
  (void)size;
  for (const struct dsm_redirection *each = table; each->original; each++) {
    if (!segment_at(library, PT_LOAD, (uint64_t)each->original)) continue;
    Elf64_Sym *symbols = dynamic_table(library, DT_SYMTAB);
    for (uint32_t i = 0, count = count_symbols(library); i < count; i++) {
      if (library->dlpi_addr + symbols[i].st_value != (uint64_t)each->original) continue;
      overwrite(library, &symbols[i].st_value, (uint64_t)each->replacement - library->dlpi_addr);
    }
  }
  return 0;
}

static void change_listed_entries(const struct dl_phdr_info *library, int64_t list_tag, int64_t size_tag,
                                  const struct dsm_redirection *table) {
  const Elf64_Rela *list = dynamic_table(library, list_tag);
  for (uint64_t i = 0, count = dynamic_value(library, size_tag) / sizeof *list; i < count; i++) {
    if (!HOLDS_ADDRESS(ELF64_R_TYPE(list[i].r_info))) continue;
    uint64_t *entry = (uint64_t *)(library->dlpi_addr + list[i].r_offset);
    for (const struct dsm_redirection *each = table; each->original; each++) {
      if (*entry == (uint64_t)each->original) overwrite(library, entry, (uint64_t)each->replacement);
    }
  }
}

static int change_entries(struct dl_phdr_info *library, size_t size, void *table) {
  (void)size;
  if (segment_at(library, PT_LOAD, (uint64_t)dsm_redirect)) return 0;
  change_listed_entries(library, DT_JMPREL, DT_PLTRELSZ, table);
  change_listed_entries(library, DT_RELA, DT_RELASZ, table);
  return 0;
}

void dsm_redirect(const struct dsm_redirection *table) {
  dl_iterate_phdr(change_symbols, (void *)table);
  /* Another thread may be loading a library with the old symbols.  dladdr takes the linker's lock, so it waits. */
  Dl_info unused;
  dladdr(table, &unused);
  dl_iterate_phdr(change_entries, (void *)table);
}
