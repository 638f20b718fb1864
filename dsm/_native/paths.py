"""Adds fast paths to the manager's wait.  ``paths.h`` states the rules."""

from typing import Any

from dsm._native import ControlBlock, check, lib


class FastPaths:
    """The fast paths of one manager.

    Parameters
    ----------
    control_block
        The control block whose wait calls the hooks.
    enabled
        If False, `add` skips all but essential paths, so Python handles all requests and messages.
    """

    def __init__(self, control_block: ControlBlock, enabled: bool) -> None:
        self.enabled = enabled
        self.control_block = control_block
        #: Keeps the C memory of the paths alive.
        self._added: list[Any] = []

    def add(self, state: Any, is_essential: bool = False) -> None:
        """Add a path, given a pointer to C memory that begins with a `struct dsm_path`."""
        if self.enabled or is_essential:
            check(lib.dsm_control_block_add_path(self.control_block.native, state), "add a fast path")
            self._added.append(state)

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch that goes into the messages of all paths."""
        lib.dsm_links_set_epoch(self.control_block.links, epoch)
