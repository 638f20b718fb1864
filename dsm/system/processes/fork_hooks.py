"""Resets modules in a forked child before the child attaches.

Python runs fork hooks in the order of their registration.  A module that loads after `dsm.attach` would thus
still have its parent's locks and connections while the child attaches.  It registers its hook here instead.
"""

import os
from collections.abc import Callable

#: The functions to call in a forked child.
in_child: list[Callable[[], None]] = []


def _run() -> None:
    for hook in in_child:
        hook()


def install() -> None:
    """Reserve a place among the fork hooks.  ``import dsm`` calls this."""
    os.register_at_fork(after_in_child=_run)
