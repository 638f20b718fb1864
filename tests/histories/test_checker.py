"""The checker accepts correct histories, rejects the known anomalies, and agrees with brute force."""

import itertools
from collections import Counter
from functools import partial
from random import Random

import pytest

from histories.checker import NotSerializable, PageOperation, TableState, Undecided, check_history

op = partial(PageOperation, "test")
X, Y = 0, 1

GOOD = {
    "empty": [],
    "pages begin as zeros": [op(0, 1, values={X: 0}, versions={X: 0})],
    "reads during a write": [op(0, 9, writes={X: 5}), op(1, 2, values={X: 0}), op(3, 4, values={X: 5})],
    "equal times overlap": [op(0, 1, writes={X: 5}), op(1, 2, values={X: 0})],
    "the earlier write wins": [op(0, 3, writes={X: 5}), op(1, 4, writes={X: 6}), op(5, 6, values={X: 5})],
    "a value returns": [*(op(2 * n, 2 * n + 1, writes={X: 5 + n % 2}) for n in range(3)), op(8, 9, {X: 5})],
    "a lost race": [op(0, 3, versions={X: 0}, writes={X: 5}), op(1, 2, wrong_versions={X: 0})],
    "unknown and dropped": [op(0, writes={X: 5}), op(8, 9, values={X: 0})],
    "unknown and late": [op(0, writes={X: 5}), op(1, 2, values={X: 0}), op(8, 9, values={X: 5})],
    "unknown and overwritten": [op(0, writes={X: 5}), op(1, 2, versions={X: 1}, writes={X: 6})],
    "a page is removed and added": [
        op(0, 1, writes={Y: 5}), op(2, 3, resize=1), op(4, 5, missing=Y), op(6, 7, resize=2),
        op(8, 9, values={Y: 0}, versions={Y: 2}),
    ],
}  # fmt: skip
BAD = {
    "stale read": [op(0, 1, writes={X: 5}), op(2, 3, values={X: 0})],
    "read from the future": [op(0, 1, values={X: 5}), op(2, 3, writes={X: 5})],
    "aborted read": [op(0, 1, values={X: 5})],
    "new and then old": [op(0, 9, writes={X: 5}), op(1, 2, values={X: 5}), op(3, 4, values={X: 0})],
    "skipped version": [op(0, 1, writes={X: 5}), op(2, 3, versions={X: 2})],
    "value of another version": [op(0, 9, writes={X: 5}), op(0, 9, values={X: 0}, versions={X: 1})],
    "lost update": [op(0, 9, values={X: 0}, writes={X: 5}), op(0, 9, values={X: 0}, writes={X: 6})],
    "write skew": [op(0, 9, values={X: 0}, writes={Y: 5}), op(0, 9, values={Y: 0}, writes={X: 6})],
    "fractured read": [op(0, 9, writes={X: 5, Y: 6}), op(0, 9, values={X: 5, Y: 0})],
    "mixed writes": [op(0, 1, writes={X: 5, Y: 5}), op(0, 1, writes={X: 6, Y: 6}), op(2, 3, {X: 5, Y: 6})],
    "long fork": [
        op(0, 9, writes={X: 5}), op(0, 9, writes={Y: 6}), op(0, 9, {X: 5, Y: 0}), op(0, 9, {X: 0, Y: 6}),
    ],
    "only serializable": [op(1, 2, writes={X: 5}), op(3, 4, writes={Y: 6}), op(0, 9, {X: 0, Y: 6})],
    "conflict without a writer": [op(0, 1, wrong_versions={X: 0})],
    "unknown and half done": [op(0, writes={X: 5, Y: 6}), op(1, 2, values={X: 5}), op(3, 4, values={Y: 0})],
    "unknown and early": [op(0, 1, values={X: 5}), op(2, writes={X: 5})],
    "unknown and done twice": [op(0, writes={X: 5}), op(1, 2, versions={X: 2})],
    "unknown and not validated": [op(0, versions={X: 3}, writes={X: 5}), op(1, 2, values={X: 5})],
    "read of a removed page": [op(0, 1, resize=1), op(2, 3, values={Y: 0})],
    "missing without a resize": [op(0, 1, missing=Y)],
}  # fmt: skip


@pytest.mark.parametrize("name", GOOD)
def test_a_correct_history_is_accepted(name):
    assert accepted(GOOD[name])


@pytest.mark.parametrize("name", BAD)
def test_an_anomaly_is_rejected(name):
    assert not accepted(BAD[name])


def test_the_report_names_the_stale_read():
    with pytest.raises(NotSerializable, match=r"seen later by .*'reader'"):
        check_history([op(0, 1, writes={X: 5}), PageOperation("reader", 2, 3, versions={X: 0})], 2)


def test_a_search_that_reaches_its_limit_does_not_pass():
    history = [*(op(0, writes={X: value}) for value in range(20)), op(1, 2, values={Y: 1})]
    with pytest.raises(Undecided):
        check_history(history, 2, max_dead_ends=100)


def test_the_shortcuts_do_not_change_the_verdict():
    verdicts = Counter()
    for seed in range(1000):
        random = Random(seed)
        history = [random_operation(random) for _ in range(5)]
        verdict = accepted(history)
        assert verdict == any(map(is_valid, all_orders(history))), history
        verdicts[verdict] += 1
    assert min(verdicts[True], verdicts[False]) > 100


def accepted(history):
    try:
        check_history(history, 2)
    except NotSerializable:
        return False
    return True


def random_operation(random):
    def some(chance):
        return {page: random.randrange(3) for page in (X, Y) if random.random() < chance}

    start = random.randrange(8)
    end = start + random.randrange(6) if random.random() < 0.8 else None
    if random.random() < 0.1:
        return op(start, end, resize=random.randint(1, 2))
    return op(start, end, some(0.2), some(0.1), some(0.05), some(0.4))


def all_orders(history):
    for chosen in itertools.product(*([step, None] if step.end is None else [step] for step in history)):
        yield from itertools.permutations(filter(None, chosen))


def is_valid(order):
    if any(b.end is not None and b.end < a.start for a, b in itertools.combinations(order, 2)):
        return False
    table = TableState(2, (0, 0), (0, 0))
    return all(table := table.after(step) for step in order)
