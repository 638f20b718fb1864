"""Exact copysets in one 64-bit word for each page.

Callers see a set of nodes as an integer with bit n for node n.  If all its nodes are below 63, that integer
is the page's word.  Any other set is *interned*: it is stored once for the region, and the word is a key with
bit 63 set.  Either way, equal sets have equal words, and the empty set is stored as 0.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np
import numpy.typing as npt

from dsm.protocol.coherence.page_table import sparse

#: Nodes below this number have their own bit in a word (NODES in fast.c).
INLINE_NODES: Final = 63

_INTERNED: Final = 1 << INLINE_NODES
#: Limits the unused sets of a large region.
_MAX_UNSWEPT: Final = 1 << 16
_BITS = np.array([number.bit_count() for number in range(256)], np.uint8)

type _Selection = slice | npt.NDArray[np.int64]


def nodes_in(nodes: int) -> Iterator[int]:
    """Yield the numbers of the nodes in a set, in ascending order."""
    while nodes:
        yield (nodes & -nodes).bit_length() - 1
        nodes &= nodes - 1


class Copysets:
    """The copysets of one region's pages."""

    __slots__ = ("_keys", "_next_key", "_sets", "_survivors", "word", "words")

    def __init__(self, pages: int) -> None:
        #: Callers use the words only to compare copysets, to find empty ones and to clear them.
        self.words = sparse.zeros(pages, np.uint64)
        self.word = memoryview(self.words.data)
        #: Key -> interned set, and the reverse.  Keys are never reused.
        self._sets: dict[int, int] = {}
        self._keys: dict[int, int] = {}
        self._next_key = _INTERNED
        #: Number of interned sets that were in use at the last sweep.
        self._survivors = 0

    def of(self, page: int) -> int:
        """Return the copyset of a page."""
        word = self.word[page]
        return word if word < _INTERNED else self._sets[word]

    def assign(self, page: int, count: int, nodes: int) -> None:
        """Replace the copysets of a range of pages."""
        word = nodes if nodes < _INTERNED else self._intern(nodes)
        if count == 1:
            self.word[page] = word
        else:
            self.words[page : page + count] = word

    def add(self, pages: _Selection, nodes: int) -> None:
        """Add a set of nodes to the copysets of `pages`."""
        if self._sets or nodes >= _INTERNED:
            self._change(pages, nodes, 0)
        else:
            self.words[pages] |= np.uint64(nodes)

    def remove(self, pages: _Selection, nodes: int) -> None:
        """Remove a set of nodes from the copysets of `pages`."""
        if self._sets:
            self._change(pages, 0, nodes)
        else:
            self.words[pages] &= np.uint64(~nodes % _INTERNED)

    def forget(self, node: int) -> None:
        """Remove a node from all copysets."""
        suspects = np.uint64(_INTERNED | 1 << min(node, INLINE_NODES))
        for part in sparse.parts(self.words):
            self.remove(np.flatnonzero(self.words[part] & suspects) + part.start, 1 << node)

    def sizes(self, page: int, count: int) -> npt.NDArray[np.int16]:
        """Return the number of nodes in each copyset of a range."""
        words = self.words[page : page + count]
        sizes: npt.NDArray[np.int16] = _BITS[words.reshape(-1, 1).view(np.uint8)].sum(axis=1, dtype=np.int16)
        is_key = words >= np.uint64(_INTERNED)
        sizes[is_key] = [self._sets[key].bit_count() for key in words[is_key].tolist()]
        return sizes

    def _change(self, pages: _Selection, added: int, removed: int) -> None:
        self._sweep()
        old = self.words[pages].tolist()
        new = {word: self._word_of((self._sets.get(word, word) | added) & ~removed) for word in set(old)}
        self.words[pages] = np.fromiter(map(new.__getitem__, old), np.uint64, len(old))

    def _intern(self, nodes: int) -> int:
        self._sweep()
        return self._word_of(nodes)

    def _word_of(self, nodes: int) -> int:
        if nodes < _INTERNED:
            return nodes
        if nodes not in self._keys:
            self._keys[nodes], self._sets[self._next_key] = self._next_key, nodes
            self._next_key += 1
        return self._keys[nodes]

    def _sweep(self) -> None:
        """Drop the sets that no page uses, once there are enough new ones to pay for reading all words."""
        if len(self._sets) < 2 * self._survivors + 16 + min(len(self.words) // 256, _MAX_UNSWEPT):
            return
        used: set[int] = set()
        for part in sparse.parts(self.words):
            words = self.words[part]
            keys = words[words >= np.uint64(_INTERNED)]
            used.update(keys[:1].tolist(), keys[1:][keys[1:] != keys[:-1]].tolist())
        self._sets = {key: nodes for key, nodes in self._sets.items() if key in used}
        self._keys = {nodes: key for key, nodes in self._sets.items()}
        self._survivors = len(used)
