"""Sets of nodes: as integers with bit n for node n, as C's `struct dsm_nodes`, and as one for each page."""

from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
import numpy.typing as npt

from dsm._native import ffi, lib
from dsm.protocol.coherence.page_table import sparse

_BITS = np.array([number.bit_count() for number in range(256)], np.int16)


def nodes_in(nodes: int) -> Iterator[int]:
    """Yield the numbers of the nodes in a set, in ascending order."""
    while nodes:
        yield (nodes & -nodes).bit_length() - 1
        nodes &= nodes - 1


def node_set(nodes: Iterable[int]) -> Any:
    """Return a pointer to a new `struct dsm_nodes`."""
    found = ffi.new("struct dsm_nodes *")
    for node in nodes:
        found.words[node // 64] |= 1 << node % 64
    return found


def nodes_of(native: Any) -> list[int]:
    """Return the members of a `struct dsm_nodes`."""
    return list(nodes_in(int.from_bytes(ffi.buffer(native.words), "little")))


class Copysets:
    """The copysets of one region's pages.  Each *plane* has a word for each page, and covers 64 nodes."""

    __slots__ = ("native", "words")

    def __init__(self, pages: int) -> None:
        #: The first plane.  C adds the others when it needs them.
        self.words = sparse.zeros(pages, np.uint64)

        def free(sets: Any) -> None:
            sets.planes[0] = ffi.NULL
            lib.dsm_sets_free(sets, pages)

        fields = {"planes": [ffi.from_buffer("uint64_t[]", self.words)], "count": 1}
        #: The `struct dsm_page_sets`.
        self.native = ffi.gc(ffi.new("struct dsm_page_sets *", fields), free)

    def _planes(self) -> dict[int, npt.NDArray[np.uint64]]:
        found = enumerate(self.native.planes[0 : self.native.count])
        return {at: np.frombuffer(ffi.buffer(it, self.words.nbytes), np.uint64) for at, it in found if it}

    def of(self, page: int) -> int:
        """Return the copyset of a page."""
        return sum(
            it[page] << 64 * at for at, it in enumerate(self.native.planes[0 : self.native.count]) if it
        )

    def assign(self, page: int, count: int, nodes: int) -> None:
        """Replace the copysets of a range of pages."""
        lib.dsm_sets_assign(self.native, len(self.words), page, page + count, node_set(nodes_in(nodes)))

    def remove(self, pages: slice, node: int) -> None:
        """Remove a node from the copysets of a range.  This writes only to the words that have it."""
        if (plane := self._planes().get(node // 64)) is not None:
            words, bit = plane[pages], np.uint64(1 << node % 64)
            words[np.flatnonzero(words & bit)] ^= bit

    def sizes(self, page: int, count: int) -> npt.NDArray[np.int16]:
        """Return the number of nodes in each copyset of a range."""
        words = np.stack([plane[page : page + count] for plane in self._planes().values()], axis=1)
        sizes: npt.NDArray[np.int16] = _BITS[words.view(np.uint8)].sum(axis=1, dtype=np.int16)
        return sizes
