"""Which tracebacks blame another process, and which part of the output is printed again."""

import pytest

from dsm.launch.tracebacks import blames_a_peer, last_traceback

TRACEBACK = 'Traceback (most recent call last):\n  File "x.py", line 1, in <module>\n'


@pytest.mark.parametrize(
    ("last", "blames"),
    [
        ("dsm.errors.BrokenBarrierError: rank 1 left", True),
        ("dsm.errors.NodeLostError", True),
        ("dsm.PageLostError: page 3", True),
        ("dsm.errors.UsageError: no such array", False),
        ("ValueError: dsm.errors.BrokenBarrierError: quoted", False),
        ("KeyboardInterrupt", False),
    ],
)
def test_peer_errors_blame_another_process(last, blames):
    assert blames_a_peer((TRACEBACK + last + "\n").encode()) is blames


def test_no_output_blames_no_process():
    assert not blames_a_peer(b"")


def test_a_chain_of_exceptions_is_printed_from_its_first_traceback_on():
    chained = TRACEBACK + "KeyError: 1\n\nDuring handling ...\n\n" + TRACEBACK + "ValueError: 2\n"
    assert last_traceback(b"a warning\n" + chained.encode()) == chained.rstrip()


def test_without_a_traceback_the_last_lines_are_printed():
    text = "\n".join(f"line {n}" for n in range(500))
    assert last_traceback(text.encode()).splitlines() == [f"line {n}" for n in range(400, 500)]
