"""Adds short paths to the manager's wait.  ``paths.h`` states the rules."""

from __future__ import annotations

from typing import Any

from dsm._native import Board, check, lib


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
        self.board = board
        #: Keeps the C memory of the paths alive.
        self._added: list[Any] = []

    def add(self, state: Any) -> None:
        """Add a path, given a pointer to C memory that begins with a `struct dsm_path`."""
        if self.enabled:
            check(lib.dsm_board_add_path(self.board._board, state), "add a short path")
            self._added.append(state)

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch that goes into the messages of all paths."""
        lib.dsm_links_set_epoch(lib.dsm_board_links(self.board._board), epoch)
