"""Relations between the limits and the system."""

from dsm.base.limits import ADDRESS_HIGH, ADDRESS_LOW

_PAGE = 4096
_TERABYTE = 1 << 40
#: Where Linux puts things on x86-64, from arch/x86/include/asm/elf.h and arch/x86/mm/mmap.c.
_ADDRESSES = (1 << 47) - _PAGE
_EXECUTABLES = _ADDRESSES // 3 * 2
#: Its largest random offset, with the highest vm.mmap_rnd_bits that the kernel accepts.
_RANDOM_BYTES = _PAGE << 32
#: The stack lies above the libraries, at a random offset of its own.
_STACK_BYTES = _PAGE << 22


def test_regions_lie_above_every_executable_and_its_heap():
    highest_executable = _EXECUTABLES + _RANDOM_BYTES
    assert highest_executable + _TERABYTE // 2 < ADDRESS_LOW


def test_regions_lie_below_every_library_and_mapping():
    lowest_library = _ADDRESSES - _STACK_BYTES - _RANDOM_BYTES
    assert lowest_library - _TERABYTE > ADDRESS_HIGH
