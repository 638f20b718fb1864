"""Ctrl-C at any step of a ``with node.pin(...)`` statement leaves no pin behind."""

import contextlib
import itertools

from helpers.threads import InterruptAtStep


def _interrupt():
    raise KeyboardInterrupt


def _pin_with_interrupts(node):
    a, unprotected = node.array("interrupted", 9), 0
    for at in itertools.count(1) if node.rank == 0 else ():
        pin, come = node.pin(a), InterruptAtStep(at, _interrupt, ())
        with contextlib.suppress(KeyboardInterrupt), come, pin:
            pass
        if pin._holding:  # Python can interrupt `__exit__` before its first statement
            unprotected += 1
            pin.__exit__(None, None, None)
        if come.left > 0:
            assert at > 20 and unprotected == 1
            break
    node.barrier()
    if node.rank == 1:
        a[0] = 1  # a pin would make this time out
    node.barrier()


def test_an_interrupted_pin_ends(two):
    two.all(_pin_with_interrupts)
