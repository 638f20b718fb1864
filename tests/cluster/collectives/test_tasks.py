"""How `tasks` sizes its chunks, and how all ranks leave its loop."""

import contextlib
import itertools
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

import dsm
from dsm.testing import Cluster
from dsm.worker.collectives.tasks import next_chunk
from dsm.worker.runtime import progress
from helpers.waiting import wait_until


def test_chunks_grow_only_while_tasks_are_quick_and_many_remain():
    assert next_chunk(1, 1.0, 10**6, 4) == 1
    assert next_chunk(100, 1e-6, 10**6, 4) == 400
    assert next_chunk(100, 0.1, 10**6, 4) == 50
    assert next_chunk(100, 1e-6, 40, 4) == 2


def run_with_a_slow_first_task(node):
    """The first task lasts until the bar shows that all others are done."""
    lines, shown = [], node.event("the bar has appeared")

    def draw(line):
        lines.append(line)
        if line.endswith("79 of 80"):
            shown.set()

    with (
        mock.patch.dict(os.environ, DSM_PROGRESS="on"),
        mock.patch.multiple(progress, _draw=draw, _DELAY_S=0),
    ):
        return len([task for task in node.tasks(80) if task or shown.wait(20)]), lines


def test_a_slow_rank_gets_fewer_tasks_and_one_bar_counts_those_of_all_ranks(two):
    counts, (lines, others) = zip(*two.all(run_with_a_slow_first_task), strict=True)
    assert sorted(counts) == [1, 79]
    assert any(line.endswith("79 of 80") for line in lines) and not others


def draw(node, count, chunk=None):
    return list(map(int, node.tasks(count, chunk=chunk)))


def test_a_chunk_stays_on_one_rank(four):
    drawn = four.all(draw, 95, 10)
    assert sorted(task for tasks in drawn for task in tasks) == list(range(95))
    assert all(task - task % 10 in tasks for tasks in drawn for task in tasks)


def by_break(node, tasks, found):
    for task in tasks():
        if task == 500:
            found[0] = 7
            break


def by_return(node, tasks, found):
    for task in tasks():
        if task == 500:
            found[0] = 7
            return


def by_close(node, tasks, found):
    for task in (iterator := tasks()):
        if task == 500:
            found[0] = 7
            break
    iterator.close()


def by_closing_a_generator(node, tasks, found):
    def forward():
        for task in tasks():  # noqa: UP028
            yield task

    by_break(node, forward, found)


def forward_all(items):
    yield from items  # as a disabled tqdm does


def by_break_behind_yield_from(node, tasks, found):
    by_break(node, lambda: forward_all(tasks()), found)


def by_close_behind_yield_from(node, tasks, found):
    with contextlib.closing(tasks()) as iterator:
        by_break(node, lambda: forward_all(iterator), found)


def by_close_in_a_handler(node, tasks, found):
    try:
        raise KeyError
    except KeyError:
        by_close(node, tasks, found)


def by_close_in_a_generator(node, tasks, found):
    by_break(node, lambda: closing_generator(tasks()), found)


def closing_generator(iterator):
    with contextlib.closing(iterator):
        yield from iterator


def by_any(node, tasks, found):
    assert any(task == 500 and not found.fill(7) for task in tasks()) in (True, False)


def search(node, leave, chunk):
    found = node.array(f"found {leave.__name__} {chunk}", 1, consistency="release")
    leave(node, lambda: node.tasks(2**62, chunk=chunk), found)
    return found[0]


@pytest.mark.parametrize("chunk", [None, 10**12])
@pytest.mark.parametrize(
    "leave",
    [
        by_break,
        by_return,
        by_close,
        by_closing_a_generator,
        by_break_behind_yield_from,
        by_close_behind_yield_from,
        by_close_in_a_handler,
        by_close_in_a_generator,
        by_any,
    ],
)
def test_one_rank_ends_the_loop_for_all_and_it_ends_like_a_barrier(four, leave, chunk):
    assert four.all(search, leave, chunk) == [7] * 4
    assert sum(map(sum, four.all(draw, 50))) == sum(range(50))


def fail_in_a_task(node, failure):
    try:
        for task in node.tasks(2**62):
            if task == 20:
                eval(failure, {"sys": sys})
    except BaseException as error:
        return error
    return None


@pytest.mark.parametrize(
    ("failure", "kind", "text"),
    [
        ("1 / 0", ZeroDivisionError, "ZeroDivisionError: division by zero"),
        ("sys.exit(3)", SystemExit, "Exit: 3"),
    ],
)
def test_the_other_ranks_learn_of_an_exception(four, failure, kind, text):
    errors = four.all(fail_in_a_task, failure)
    (rank,) = [rank for rank, error in enumerate(errors) if type(error) is kind]
    for error in errors[:rank] + errors[rank + 1 :]:
        assert (
            type(error) is dsm.BrokenBarrierError
            and f"rank {rank} raised" in str(error)
            and text in str(error)
        )
    assert sum(map(sum, four.all(draw, 50))) == sum(range(50))


def fail_in_an_expression(node, expression):
    try:
        eval(expression, {"node": node})
    except (ZeroDivisionError, dsm.BrokenBarrierError) as error:
        return type(error)
    return None


@pytest.mark.parametrize("form", ["sum({})", "[{}]"])
def test_an_exception_in_a_comprehension_is_no_break(two, form):
    errors = two.all(fail_in_an_expression, form.format("1 / (task - 20) for task in node.tasks(1000)"))
    assert set(errors) == {ZeroDivisionError, dsm.BrokenBarrierError}


def progress_of(items):
    for item in items:  # noqa: UP028, as tqdm does it
        yield item


def behind_a_generator(tasks):
    for task in progress_of(enumerate(progress_of(tasks()))):
        1 / (task[1] - 20)


def in_a_map(tasks):
    all(map(lambda task: 1 / (task - 20), progress_of(tasks())))


def in_a_variable(tasks):
    iterator = tasks()
    for task in iterator:
        1 / (task - 20)


def in_the_consumer_of_results(tasks):
    def results():
        for task in tasks():
            yield task - 20

    for result in results():
        1 / result


def behind_yield_from(tasks):
    for task in forward_all(tasks()):
        1 / (task - 20)


def with_closing(tasks):
    with contextlib.closing(tasks()) as iterator:
        for task in iterator:
            1 / (task - 20)


def behind_a_closing_generator(tasks):
    for task in closing_generator(tasks()):
        1 / (task - 20)


def fail_unseen(node, loop):
    try:
        loop(lambda: node.tasks(1000))
    except (ZeroDivisionError, dsm.BrokenBarrierError) as error:
        return type(error)
    return None


@pytest.mark.parametrize(
    "loop",
    [
        behind_a_generator,
        in_a_map,
        in_a_variable,
        in_the_consumer_of_results,
        behind_yield_from,
        with_closing,
        behind_a_closing_generator,
    ],
)
def test_an_exception_that_the_iterator_cannot_see_is_no_break(two, loop):
    assert set(two.all(fail_unseen, loop)) == {ZeroDivisionError, dsm.BrokenBarrierError}


def take_ahead(node, source):
    with ThreadPoolExecutor(1) as pool, pytest.raises(dsm.UsageError, match="counts as done"):
        eval(source, {"tasks": node.tasks(9), "pool": pool, "itertools": itertools})


@pytest.mark.parametrize(
    "source",
    [
        "list(tasks)",
        "sorted(tasks)",
        "[*tasks]",
        "pool.map(abs, tasks)",
        "tuple(tasks)",
        "set(tasks)",
        "itertools.batched(tasks, 2)",
    ],
)
def test_taking_the_tasks_before_running_them_is_refused(two, source):
    two.all(take_ahead, source)
    assert sum(map(sum, two.all(draw, 50))) == sum(range(50))


def collect_results(node):
    return tuple(map(abs, node.tasks(9))) + tuple(task for task in node.tasks(9))


def test_collecting_the_results_of_tasks_is_allowed(two):
    assert sum(map(sum, two.all(collect_results))) == 2 * sum(range(9))


def break_or_fail(node):
    both = node.atomic("ranks in a task")
    try:
        for _ in node.tasks(100):
            both.fetch_add()
            wait_until(lambda: both.load() == 2)
            if node.rank:
                raise KeyError("missing")
            break
        both.load()
    except (KeyError, dsm.BrokenBarrierError) as error:
        return str(error)
    return None


def test_a_rank_that_breaks_learns_of_an_exception_too(two):
    assert all("'missing'" in message for message in two.all(break_or_fail))


def die_or_work(node):
    for _ in node.tasks(2**62):
        if node.rank:
            os._exit(1)


def test_the_death_of_a_rank_ends_an_endless_loop():
    with Cluster(nodes=2) as cluster:
        survivor, _ = (worker.start(die_or_work) for worker in cluster.workers)
        with pytest.raises(dsm.BrokenBarrierError, match="rank 1"):
            survivor.result()


def keep_the_iterator(node):
    iterator = node.tasks(50)
    for task in iterator:
        if task == 0:
            break
    node.barrier()


def test_an_iterator_that_outlives_its_loop_is_reported_and_does_not_affect_the_next_one(two):
    for future in [worker.start(keep_the_iterator) for worker in two.workers]:
        with pytest.raises(dsm.UsageError, match="the end of its loop"):
            future.result()
    assert sum(map(sum, two.all(draw, 50))) == sum(range(50))
