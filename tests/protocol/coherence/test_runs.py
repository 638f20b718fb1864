"""Sets of pages as runs."""

import numpy as np
import pytest

from dsm.protocol.coherence.runs import runs_of, union


@pytest.mark.parametrize("count", [2, 5, 16, 17, 60])
def test_the_union_of_runs_has_exactly_their_pages(count):
    random = np.random.default_rng(count)
    for _ in range(100):
        rows = np.stack((random.integers(0, 5 * count, count), random.integers(1, 9, count)), axis=1)
        pages = sorted({page for first, length in rows.tolist() for page in range(first, first + length)})
        assert union([rows[:1], rows[1:]]).tolist() == runs_of(np.array(pages)).tolist()
