"""Checks that a node finds the changes of its workers for the race check, and no others."""

import numpy as np

from dsm._native import ffi
from dsm.protocol.coherence.updates import node as updates_module
from dsm.protocol.races.recorder import BLOCK_BYTES, CHANGE
from simulator.world import Violation


class Changes:
    """The stores of one node, by (region, offset)."""

    def __init__(self, node):
        self._node = node
        #: Bytes that workers have stored to.  Only the first store is certain to differ from the twin.
        self._stored = set()
        self._unfound = set()

    def stored(self, step, frames):
        """Hear of a store before it happens."""
        for offset in range(step.offset, step.offset + step.count):
            key = step.region, offset
            if key in self._stored:
                self._unfound.discard(key)  # it may undo the first
            elif frames[offset] != step.value:
                self._unfound.add(key)
            self._stored.add(key)

    def due(self):
        """Return the changes that a release must find if it begins now."""
        return set(self._unfound)

    def check(self, updates, due):
        """Take the changes that the node has found, at the end of a release."""
        region, first = ffi.new("uint32_t *"), ffi.new("struct dsm_change **")
        while count := updates_module.lib.dsm_take_changes(updates, region, first):
            for block, _, mask in np.frombuffer(ffi.buffer(first[0], count * CHANGE.itemsize), CHANGE):
                bits = np.flatnonzero(np.unpackbits(mask.view("u1"), bitorder="little"))
                found = {(region[0], int(block) * BLOCK_BYTES + it) for it in bits.tolist()}
                if foreign := found - self._stored:
                    raise Violation(f"node {self._node} takes the change of {min(foreign)} for its own")
                self._unfound -= found
        if missed := due & self._unfound:
            raise Violation(f"node {self._node} has not found its change of {min(missed)}")
