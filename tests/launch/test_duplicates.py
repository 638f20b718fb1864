"""A traceback that several ranks fail with is printed once, and no other output is lost."""

import random
from functools import partial

import pytest

from dsm.launch.duplicates import EXIT_S, GATHER_S, MAX_BYTES, DuplicateFilter
from dsm.launch.stdio import Relay

HEADER = 'Traceback (most recent call last):\n  File "x.py", line 1, in <module>\n'
ERROR = HEADER + "ValueError: one\n"
OTHER = HEADER + "KeyError: 2\n"
CHAIN = "\nDuring handling of the above exception, another exception occurred:\n\n"


class Job:
    """A filter for four ranks.  This object is also its sink and its loop, with a simulated clock."""

    is_terminal = False

    def __init__(self):
        self.shown, self.notes, self._timers, self._now = [""] * 4, [], [], 0
        self.filter = DuplicateFilter(self, 4, self.notes.append)
        self._relays = {
            (rank, is_stderr): Relay(
                self, -1, self, b"%d" % rank, partial(self.filter.write, rank, is_stderr)
            )
            for rank in range(4)
            for is_stderr in (False, True)
        }

    def write(self, source, data, prefix):
        self.shown[int(prefix)] += data.decode()

    def call_later(self, seconds, callback):
        self._timers.append((self._now + seconds, callback))
        self._timers.sort(key=lambda timer: timer[0])

    def wait(self, seconds):
        end = self._now + seconds + 1e-6
        while self._timers and self._timers[0][0] <= end:
            self._now, callback = self._timers.pop(0)
            callback()
        self._now = end

    def print(self, rank, text, is_stderr=True):
        self._relays[rank, is_stderr].feed(text.encode())

    def fail(self, *texts, killed=False):
        for rank, text in enumerate(texts):
            if text:
                self.print(rank, text)
            self.filter.rank_ended(rank, True, killed)
        self.wait(EXIT_S)


@pytest.fixture
def job():
    return Job()


def test_ranks_that_print_together_and_exit_slowly_show_one_copy(job):
    for character in OTHER + CHAIN + ERROR:
        for rank in range(4):
            job.print(rank, character)
    job.wait(EXIT_S / 2)
    job.print(2, "at exit\n", is_stderr=False)
    job.fail("", "", "", "")
    assert job.shown == [OTHER + CHAIN + ERROR, "", "at exit\n", ""]
    assert job.notes == ["ranks 0-3 failed with the traceback above"]


def test_tracebacks_that_differ_anywhere_all_appear(job):
    texts = [OTHER + CHAIN + ERROR, ERROR + "second line\n", ERROR, ERROR + CHAIN + ERROR]
    job.fail(*texts)
    assert (job.shown, job.notes) == (texts, [])
    assert not job.filter.is_evident(0)


def test_notes_tell_several_tracebacks_apart(job):
    job.fail(ERROR, OTHER, ERROR, OTHER)
    assert job.notes == [
        'ranks 0, 2 failed with the traceback above that ends with "ValueError: one"',
        'ranks 1, 3 failed with the traceback above that ends with "KeyError: 2"',
    ]


def test_output_before_a_copy_is_kept(job):
    job.fail(ERROR, "line\n" + ERROR, "unfinished" + ERROR, OTHER + ERROR)
    assert job.shown == [ERROR, "line\n", "unfinished", OTHER]


def test_a_rank_that_is_stopped_within_a_copy_leaves_no_fragment(job):
    job.fail(ERROR, ERROR, ERROR[:-7], HEADER + "Key", killed=True)
    assert job.shown == [ERROR, "", "", HEADER + "Key"]
    assert job.notes[0].endswith("; rank 2 printed its start before being stopped")


def test_logged_tracebacks_appear_soon(job):
    for rank, text in enumerate([ERROR, OTHER, ERROR, ERROR]):
        job.print(rank, text)
    job.wait(GATHER_S)
    job.filter.rank_ended(2, False, False)
    assert job.shown == [ERROR, OTHER, ERROR, ""]
    job.wait(EXIT_S - GATHER_S)
    assert (job.shown[3], job.notes) == (ERROR, [])


def test_a_traceback_that_has_scrolled_away_is_repeated(job):
    job.fail(ERROR)
    assert job.filter.is_evident(0)
    job.print(1, "line\n" * 1000, is_stderr=False)
    assert not job.filter.is_evident(0)


@pytest.mark.parametrize("seed", range(10))
def test_living_ranks_keep_all_output_in_order_with_bounded_memory(job, seed):
    draw, printed = random.Random(seed), [""] * 4
    for _ in range(300):
        rank, text = draw.randrange(4), draw.choice([ERROR, OTHER, HEADER, CHAIN, "x" * 60_000 + "\n"])
        job.print(rank, text, draw.random() < 0.7)
        printed[rank] += text
        job.wait(draw.random() * seed / 50)
        assert len(printed[rank]) - len(job.shown[rank]) <= MAX_BYTES
        assert len(job.filter._outputs[rank].text) <= MAX_BYTES
    job.wait(EXIT_S)
    assert job.shown == printed


@pytest.mark.parametrize(
    ("program", "prefix", "once"),
    [
        ("try: 1 / 0\nfinally: [][0]", "always", "ZeroDivisionError"),
        ("raise ValueError from KeyError(1)", "never", "KeyError: 1"),
        ("raise ExceptionGroup('g', [KeyError(1), OSError()])", "always", "KeyError: 1"),
        ("def broken(:", "never", "def broken"),
        (r"raise ValueError('one\n\ntwo'.upper())", "never", "TWO"),
    ],
    ids=["context", "cause", "group", "syntax", "lines"],
)
def test_each_form_of_traceback_is_printed_once(launch, program, prefix, once):
    words = ("-n", 3, "--on-failure", "continue", "--prefix", prefix)
    run = launch(*words, program=program, settings={"GATHER_S": 1000})
    assert run.status() == 1
    assert run.stderr.count(once) == 1
    assert "dsm run: ranks 0-2 failed with the traceback above\n" in run.stderr


def test_one_copy_appears_however_far_the_stopped_ranks_came(launch):
    run = launch("-n", 6, program="1 / 0", settings={"GATHER_S": 1000})
    assert run.status() == 1
    assert run.stderr.count("Traceback") == 1
