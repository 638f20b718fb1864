"""Finds out whether memory files get huge pages, by themselves or on request (``huge.c``)."""

import functools
import glob
import re

from dsm._native import SLAB_BYTES, lib

_SETTINGS = "/sys/kernel/mm/transparent_hugepage"
_SMALL_PAGES = re.compile(r"\[(never|deny|inherit)\]")


def _read(path: str) -> str:
    with open(path) as file:  # importing pathlib would slow down the manager's start
        return file.read()


@functools.cache
def gets_huge_pages_unasked(settings: str = _SETTINGS) -> bool:
    """Return whether the kernel may give memory files huge pages unasked.  True if that is unknown."""
    paths = glob.glob(f"{settings}/hugepages-*/shmem_enabled")
    try:
        return not all(_SMALL_PAGES.search(_read(path)) for path in (f"{settings}/shmem_enabled", *paths))
    except OSError:
        return True


@functools.cache
def can_collapse(settings: str = _SETTINGS) -> bool:
    """Return whether memory files get huge pages on request, and only then.

    The kernel ignores ``enabled`` for such requests, but dsm respects an administrator's ``never``.
    """
    try:
        size = _read(f"{settings}/hpage_pmd_size")
        private, shared = _read(f"{settings}/enabled"), _read(f"{settings}/shmem_enabled")
    except OSError:
        return False
    if size.strip() != str(SLAB_BYTES) or "[never]" in private or "[deny]" in shared:
        return False
    return not gets_huge_pages_unasked(settings) and bool(lib.dsm_can_collapse())
