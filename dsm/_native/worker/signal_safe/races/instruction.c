/* Which bytes a faulting instruction accesses.
 *
 * The kernel reports one address.  The result here may leave out bytes, which can only hide a race, but must not add
 * any that the program does not use:
 *
 *   - A vector load counts with its first byte, because compilers load whole vectors to use every second item.
 *     If it begins on the previous page, it does not count at all.
 *   - Masked instructions may not access the reported address, and atomic ones do not race.
 *   - Only vector stores and string instructions count with their whole length.
 */
#include "worker/signal_safe/races/sampler.h"

#if defined(__x86_64__)

#define TRAP_FLAG 0x100
#define DIRECTION_FLAG 0x400

/* The fields of an instruction (Intel SDM 2A, chapter 2). */
struct instruction {
  const uint8_t *modrm;
  uint8_t opcode;
  uint8_t map;    /* 0: no escape; 1: 0F; 2: 0F 38; 3: 0F 3A */
  uint8_t prefix; /* 0: none; 1: 66; 2: F3; 3: F2 */
  uint8_t rex;    /* the bits W, R, X and B */
  uint8_t vector_bytes;
  bool is_locked, is_evex, has_mask;
};

SIGNAL_SAFE static struct instruction decode(const uint8_t *at) {
  struct instruction it = {.vector_bytes = 16};
  for (;; at++) {
    if (*at == 0xF0) {
      it.is_locked = true;
    } else if (*at == 0xF2 || *at == 0xF3) {
      it.prefix = *at == 0xF3 ? 2 : 3;
    } else if (*at == 0x66) {
      if (!it.prefix) it.prefix = 1;
    } else if ((*at & 0xF0) == 0x40) {
      it.rex = *at & 15;
    } else if ((*at & 0xE7) != 0x26 && (*at & 0xFC) != 0x64) { /* segments and the address size */
      break;
    }
  }
  if (*at == 0x0F) {
    it.map = at[1] == 0x38 ? 2 : at[1] == 0x3A ? 3 : 1;
    at += it.map == 1 ? 1 : 2;
  } else if (*at == 0xC5 || *at == 0xC4 || *at == 0x62) { /* VEX of two and three bytes, and EVEX */
    const uint8_t *last = *at == 0xC5 ? at + 1 : at + 2;
    it.is_evex = *at == 0x62;
    it.map = *at == 0xC5 ? 1 : at[1] & 7;
    it.rex = *at == 0xC5 ? 0 : ~at[1] >> 5 & 3;
    it.prefix = *last & 3;
    it.vector_bytes = 16 << (it.is_evex ? at[3] >> 5 & 3 : *last >> 2 & 1);
    it.has_mask = it.is_evex && at[3] & 7;
    at = last + 1 + it.is_evex;
  }
  it.opcode = *at;
  it.modrm = at + 1;
  return it;
}

SIGNAL_SAFE static uint64_t register_value(const greg_t *registers, uint32_t number) {
  static const uint8_t places[] = {REG_RAX, REG_RCX, REG_RDX, REG_RBX, REG_RSP, REG_RBP, REG_RSI, REG_RDI,
                                   REG_R8,  REG_R9,  REG_R10, REG_R11, REG_R12, REG_R13, REG_R14, REG_R15};
  return (uint64_t)registers[places[number]];
}

/* The address of a whole vector.  It is wrong for some other operands, so compare it with that of the fault. */
SIGNAL_SAFE static uint64_t vector_address(const struct instruction *it, const greg_t *registers) {
  const uint8_t *at = it->modrm;
  uint32_t mode = *at >> 6, base = *at++ & 7;
  uint64_t address = 0;
  if (base == 4) {
    uint32_t index = (*at >> 3 & 7) | (it->rex & 2) << 2;
    if (index != 4) address = register_value(registers, index) << (*at >> 6);
    base = *at++ & 7;
  }
  bool has_base = mode != 0 || base != 5;
  if (has_base) address += register_value(registers, base | (it->rex & 1) << 3);
  int32_t displacement = mode == 1 ? (int8_t)*at * (it->is_evex ? it->vector_bytes : 1) : 0;
  if (mode == 2 || !has_base) memcpy(&displacement, at, sizeof displacement);
  return address + (uint64_t)(int64_t)displacement;
}

SIGNAL_SAFE static bool is_atomic(const struct instruction *it) {
  return it->is_locked || (it->map == 0 && (it->opcode & 0xFE) == 0x86);
}

/* The address of a gather or scatter is that of one of its items. */
SIGNAL_SAFE static bool is_gather_or_scatter(const struct instruction *it) {
  return it->map == 2 && ((it->opcode & 0xFC) == 0x90 || (it->opcode & 0xFC) == 0xA0);
}

SIGNAL_SAFE static bool is_masked(const struct instruction *it) {
  bool is_maskmov = it->map == 2 && ((it->opcode & 0xFC) == 0x2C || (it->opcode & 0xFD) == 0x8C);
  return it->has_mask || is_maskmov || (it->map == 1 && it->opcode == 0xF7);
}

/* movups, movaps, movntps, movdqu, movntdq and their relatives. */
SIGNAL_SAFE static bool is_vector_store(const struct instruction *it) {
  if (it->map != 1) return false;
  if (it->opcode == 0x7F || it->opcode == 0xE7) return it->prefix != 0;
  return (it->opcode == 0x11 || it->opcode == 0x29 || it->opcode == 0x2B) && it->prefix < 2;
}

/* rep movs and rep stos. */
SIGNAL_SAFE static bool is_string(const struct instruction *it) {
  return it->map == 0 && it->prefix == 2 && ((it->opcode & 0xFE) == 0xA4 || (it->opcode & 0xFE) == 0xAA);
}

SIGNAL_SAFE struct dsm_operand dsm_operand_of(const ucontext_t *context, uint64_t address, bool is_write) {
  const greg_t *registers = context->uc_mcontext.gregs;
  const struct instruction it = decode((const uint8_t *)dsm_instruction(context));
  if (is_string(&it)) {
    if (registers[REG_EFL] & DIRECTION_FLAG) return (struct dsm_operand){address, 1, true};
    uint64_t item_bytes = !(it.opcode & 1) ? 1 : it.rex & 8 ? 8 : 2; /* 2 or 4 */
    return (struct dsm_operand){registers[is_write ? REG_RDI : REG_RSI], registers[REG_RCX] * item_bytes, true};
  }
  if (is_gather_or_scatter(&it)) return (struct dsm_operand){address, 1, false};
  if (is_atomic(&it) || is_masked(&it)) return (struct dsm_operand){address, 0, false};
  if (it.map == 0) return (struct dsm_operand){address, 1, false};
  uint64_t start = vector_address(&it, registers);
  bool is_plausible = address - start < it.vector_bytes;
  if (is_write && is_vector_store(&it) && is_plausible) return (struct dsm_operand){start, it.vector_bytes, false};
  bool may_cross = address % dsm_worker.os_page == 0 && start != address;
  return (struct dsm_operand){address, is_write || !may_cross, false};
}

SIGNAL_SAFE bool dsm_set_single_step(ucontext_t *context, bool on) {
  greg_t *flags = &context->uc_mcontext.gregs[REG_EFL];
  *flags = on ? *flags | TRAP_FLAG : *flags & ~TRAP_FLAG;
  return true;
}

#else

/* The classes of encodings are in the Arm ARM, C4.1. */
SIGNAL_SAFE struct dsm_operand dsm_operand_of(const ucontext_t *context, uint64_t address, bool is_write) {
  uint32_t code = *(const uint32_t *)dsm_instruction(context);
  bool is_atomic = (code & 0x3F000000) == 0x08000000 || (code & 0x3B200C00) == 0x38200000;
  bool is_masked = (code & 0x1E000000) == 0x04000000;    /* SVE */
  bool is_structure = (code & 0xBF000000) == 0x0C000000; /* ld2 and its relatives */
  return (struct dsm_operand){address, !(is_atomic || is_masked || (is_structure && !is_write)), false};
}

/* Only a debugger can step a thread. */
SIGNAL_SAFE bool dsm_set_single_step(ucontext_t *context, bool on) { return false; }

#endif
