"""The analysis of constructed recordings in which ranks divide an array along several axes."""

import itertools
import math

import numpy as np
import pytest

from dsm.profiling.costs import JobCosts
from dsm.profiling.pages import explain_accesses
from dsm.profiling.pictures import picture_of
from dsm.protocol.wire.monitoring.profile import (
    ArrayRecording,
    RankRecording,
    Recording,
    SampledPage,
    Site,
    SiteTotal,
)

PAGE = 4096
SQUARE, BOX = (600, 600), (40, 60, 100)


def blocks(*edges):
    """Return each rank's index, given the edges of the blocks on each axis."""
    return list(itertools.product(*([slice(*it) for it in itertools.pairwise(axis)] for axis in edges)))


def even(shape, *counts):
    return blocks(*([size * it // n for it in range(n + 1)] for size, n in zip(shape, counts, strict=True)))


def sample(offsets, random, most, is_write):
    """A rank faults where its part of a page begins, and the profile keeps some of these pages."""
    own = np.sort(offsets, axis=None)
    firsts = random.permutation(own[np.unique(own // PAGE, return_index=True)[1]])[:most].tolist()
    if is_write:
        return [SampledPage(at // PAGE, 0.02, 9, 9, at % PAGE, at % PAGE, 9) for at in firsts]
    return [SampledPage(at // PAGE, 0.02, 9, 0, 0, first_read=at % PAGE) for at in firsts]


def job(shape, *lines, order="C", nodes=None, most=None, readers=(), consistency="sequential", seed=0):
    """Each line has an index for each rank.  `nodes` and `most` have each rank's node and sample size."""
    offsets = 8 * np.arange(math.prod(shape)).reshape(shape, order=order)
    pages = math.ceil(8 * offsets.size / PAGE)
    array = ArrayRecording("a", shape, 8 * offsets.size, pages, consistency, is_array=True, order=order)
    sites = [Site("p.py", 1 + it, "access", "a") for it in range(len(lines))]
    random, recordings = np.random.default_rng(seed), {}
    for rank in range(len(lines[0])):
        node = nodes[rank] if nodes else rank
        empty = Recording(node, "host", 0, 10, [], sites, [""] * len(sites), [], [array])
        recording, writes = recordings.setdefault(node, empty), rank not in readers
        recording.ranks.append(RankRecording(rank, 10))
        for site, line in enumerate(lines):
            samples = sample(offsets[line[rank]], random, most[rank] if most else 100, writes)
            recording.totals.append(SiteTotal(site, rank, 2, 1000, pages=samples, write_s=2 * writes))
    return JobCosts(list(recordings.values()))


def diagnose(*arguments, **options):
    return next(iter(explain_accesses(job(*arguments, **options)).values()))


def blames(diagnosis, axis):
    return diagnosis.cause == "false sharing" and f"ranks divide axis {axis} of" in diagnosis.explanation


@pytest.mark.parametrize("consistency", ["sequential", "release"])
@pytest.mark.parametrize(
    ("shape", "order", "counts", "axis", "remedy"),
    [
        (SQUARE, "C", (2, 2), 1, "axis 1: give each rank one block of axis 0 with node.part(600)"),
        (SQUARE, "C", (2, 4), 1, "axis 1: give each rank one block of axis 0 with"),
        (SQUARE, "C", (5, 3), 1, "axis 1: give each rank one block of axis 0 with"),
        ((200, 2002), "C", (2, 2), 1, "axis 1: give each rank one block of axis 0 with node.part(200)"),
        ((900, 50), "C", (2, 2), 1, "axis 1: give each rank one block of axis 0 with"),
        (SQUARE, "F", (2, 2), 0, "axis 0: give each rank one block of axis 1 with"),
        (BOX, "C", (2, 2, 2), 2, "axes 1 and 2: give each rank one block of axis 0 with node.part(40)"),
        (BOX, "F", (2, 2, 2), 0, "axes 0 and 1: give each rank one block of axis 2 with node.part(100)"),
        (BOX, "C", (2, 1, 2), 2, "axis 2: give each rank one block of axis 0 with"),
        (BOX, "C", (2, 2, 1), 1, "axis 1: give each rank one block of axis 0 with"),
        (BOX, "C", (1, 2, 2), 2, "axis 2: give each rank one block of axis 1, and store that axis first"),
        ((2, 300, 300), "C", (2, 1, 2), 2, "axis 0: give each rank one block of axis 2, and create 'a' with"),
    ],
)
def test_a_grid_blames_its_fastest_divided_axis(shape, order, counts, axis, remedy, consistency):
    diagnosis = diagnose(shape, even(shape, *counts), order=order, consistency=consistency)
    assert blames(diagnosis, axis) and diagnosis.remedy.startswith(f"do not divide {remedy}")


@pytest.mark.parametrize(
    "parts",
    [
        blocks((0, 70, 600), (0, 450, 520, 600)),
        [*blocks((0, 300), (0, 100, 600)), *blocks((300, 600), (0, 500, 600))],
        [*blocks((0, 100, 600), (0, 300)), *blocks((0, 500, 600), (300, 600))],
        [*blocks((0, 200), (0, 600)), *blocks((200, 600), (0, 300, 600))],
        [np.s_[top : top + 300, first:8:2] for top in (0, 300) for first in (0, 1)],
    ],
    ids=["uneven", "staggered columns", "staggered rows", "three ranks", "columns in turn"],
)
def test_blocks_need_not_be_regular(parts):
    diagnosis = diagnose(SQUARE, parts)
    assert blames(diagnosis, 1) and diagnosis.remedy.startswith("do not divide axis 1")


@pytest.mark.parametrize("most", [(100, 6, 100, 6), (100, 100, 6, 6), (100, 100, 100, 0)])
def test_a_grid_is_found_although_some_ranks_rarely_fault(most):
    diagnosis = diagnose(SQUARE, even(SQUARE, 2, 2), most=most)
    assert blames(diagnosis, 1) and diagnosis.remedy.startswith("do not divide axis 1")


@pytest.mark.parametrize("readers", [(1, 2), (1, 3), (2, 3)])
def test_reads_show_the_blocks_whose_writes_do_not_fault(readers):
    diagnosis = diagnose(SQUARE, even(SQUARE, 2, 2), readers=readers, consistency="release")
    assert blames(diagnosis, 1) and diagnosis.remedy.startswith("do not divide axis 1")


@pytest.mark.parametrize("most", [5, 20, 100])
@pytest.mark.parametrize(
    ("shape", "order", "counts"), [(SQUARE, "C", (4, 1)), (SQUARE, "F", (1, 4)), (BOX, "C", (8, 1, 1))]
)
def test_blocks_of_the_slowest_axis_are_not_false_sharing(shape, order, counts, most):
    for seed in range(5):
        diagnosis = diagnose(shape, even(shape, *counts), order=order, most=[most] * 8, seed=seed)
        assert diagnosis.cause == "true sharing" and "borders" in diagnosis.explanation


def test_rows_in_turn_are_not_a_grid():
    diagnosis = diagnose(SQUARE, [np.s_[it::4] for it in range(4)], most=[1000] * 4)
    assert "different indices of axis 0" in diagnosis.explanation


def test_columns_are_not_a_grid_if_the_ranks_fault_in_different_rows():
    parts = [np.s_[300 * (it % 2) : 300 * (it % 2 + 1), 150 * it : 150 * (it + 1)] for it in range(4)]
    diagnosis = diagnose(SQUARE, parts)
    assert blames(diagnosis, 1) and diagnosis.remedy.startswith("create 'a' with order=\"F\"")


@pytest.mark.parametrize(("nodes", "is_blamed"), [((0, 0, 1, 1), False), ((0, 1, 0, 1), True)])
def test_an_axis_is_blamed_only_if_it_separates_nodes(nodes, is_blamed):
    assert blames(diagnose(SQUARE, even(SQUARE, 2, 2), nodes=nodes), 1) == is_blamed


def test_rows_are_not_blamed_if_ranks_also_share_single_rows():
    """Each rank has two distant blocks, so no axis seems divided.  Half of the shared pages span two rows."""
    rows = np.r_[0:150, 300:450]
    parts = [np.s_[rows + top, left : left + 600] for top in (0, 150) for left in (0, 600)]
    for seed in range(5):
        diagnosis = diagnose((600, 1200), parts, most=[400] * 4, seed=seed)
        assert diagnosis.cause == "false sharing" and "axis 0" not in diagnosis.explanation


@pytest.mark.parametrize("counts", [(2, 2), (4, 1), (1, 4)])
def test_a_line_that_divides_only_axes_of_the_grid_is_not_a_transpose(counts):
    assert diagnose(SQUARE, even(SQUARE, 2, 2), even(SQUARE, *counts)).cause == "false sharing"


def test_grids_along_different_axes_are_a_transpose():
    diagnosis = diagnose(BOX, even(BOX, 2, 2, 1), even(BOX, 2, 1, 2))
    assert diagnosis.explanation == "ranks divide axes 0 and 1 of 'a' at p.py:1, but axes 0 and 2 at p.py:2"


def test_the_picture_of_a_grid_shows_one_row_of_blocks():
    costs = job(SQUARE, even(SQUARE, 2, 2))
    picture = picture_of(costs.arrays["a"], costs.sites.values())
    assert picture.axis == 1
    assert [(it.start, it.end, it.nodes) for it in picture.divided] == [(0, 0.5, [0]), (0.5, 1, [1])]
