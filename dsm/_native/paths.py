"""Adds short paths to the manager's wait and replays their log.  ``paths.h`` states the rules."""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any

from dsm._native import Board, check, ffi, lib

#: A `struct dsm_log_run`: the number of a path, and the length of its records.
_unpack_run = struct.Struct("II").unpack_from


class ShortPaths:
    """The short paths of one manager.

    Parameters
    ----------
    board
        The board whose wait calls the hooks.
    enabled
        If False, `add` does nothing, so Python handles all requests and messages.
    """

    def __init__(self, board: Board, enabled: bool) -> None:
        self.enabled = enabled
        self._board = board._board
        #: The state and the replay function of each path, by number.
        self._added: list[tuple[Any, Callable[[memoryview], None]]] = []
        #: Called before the log is replayed, unless it is empty.
        self.before_replay: Callable[[], None] = lambda: None
        size = ffi.new("uint32_t *")
        self._log = memoryview(ffi.buffer(lib.dsm_board_log(self._board, size), size[0]))
        board.on_logged = self._replay

    def add(self, state: Any, replay: Callable[[memoryview], None]) -> None:
        """Add a path, given a pointer to C memory that begins with a `struct dsm_path`.

        `replay` is called with consecutive records of this path, which are valid only during the call.
        """
        if self.enabled:
            check(lib.dsm_board_add_path(self._board, state), "add a short path")
            self._added.append((state, replay))

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch that goes into the messages of all paths."""
        lib.dsm_links_set_epoch(lib.dsm_board_links(self._board), epoch)

    def _replay(self, logged: int) -> None:
        self.before_replay()
        log, at = self._log, 0
        while at < logged:
            number, size = _unpack_run(log, at)
            at += 8
            self._added[number][1](log[at : at + size])
            at += size + 7 & -8
