"""Exceptions, interrupts and deaths during a parallel call."""

import pytest


def test_an_exception_reaches_the_caller_and_frees_the_other_ranks(run):
    run("""
        class Odd(Exception):
            def __init__(self, first, second):
                super().__init__(f"{first} and {second}")
                self.lock = threading.Lock()

        def fail_or(wait, rank):
            if node.rank == rank:
                raise Odd(1, 2)
            wait()

        def wait_for_the_lock():
            with node.lock("lock"):
                node.event("never").wait()

        def use_everything():
            with node.lock("lock"):
                pass
            node.barrier(), node.barrier("named")
            return node.allreduce(np.ones(10**5))[0] + node.allreduce(sum(node.tasks(5)))

        waits = [
            node.barrier, lambda: node.barrier("named"), lambda: node.allreduce(1), wait_for_the_lock,
            lambda: list(map(int, node.tasks(3))), lambda: time.sleep(1000), lambda: node.split(0),
        ]
        for number, wait in enumerate(waits):
            rank = number % 3
            with pytest.raises(Odd, match="1 and 2") as caught:
                node.parallel(fail_or, wait, rank)
            assert not rank or f"on rank {rank}" in str(caught.value.__cause__)
            assert not rank or "raise Odd(1, 2)" in str(caught.value.__cause__)
            assert node.parallel(use_everything) == [13] * 3
        class Plain(Exception):
            pass

        def swallow_once():
            if node.rank == 1:
                raise Plain("plain")
            try:
                node.lock("lock").acquire(0), time.sleep(1000)
            except BaseException:
                time.sleep(1000)

        with pytest.raises(Plain, match="plain"):
            node.parallel(swallow_once)
        with pytest.raises(dsm.UsageError, match="has returned without it"):
            node.parallel_for(2, lambda rows: rows.start == rows.stop or node.allreduce(1))
        assert node.parallel(lambda: node.allreduce(1) + (time.sleep(1.5 * node.rank // 2) or 0)) == [3] * 3
        with pytest.raises(ZeroDivisionError):
            node.map(lambda n: 1 / (n - 70), range(10**6))
        with pytest.raises(dsm.UsageError, match="cannot send the function's result"):
            node.parallel(threading.Lock)
        assert node.parallel(use_everything) == [13] * 3
    """)


def test_an_error_in_cleanup_code_does_not_hide_the_first_one(run):
    run("""
        def body():
            try:
                node.barrier(), 1 / (node.rank - 2), time.sleep(1000)
            finally:
                node.rank == 2 or node.lock("never acquired").release()

        with pytest.raises(ZeroDivisionError):
            node.parallel(body)
    """)


@pytest.mark.parametrize("rank", [0, 2])
def test_a_failed_access_that_the_cancellation_overtakes_ends_with_its_call(run, rank):
    run(f"""
        def wait_for_the_cancellation(raiser):
            del raiser.collect
            node.event("failed").set()
            time.sleep(1000)

        def body():
            if node.rank == 1:
                node.event("failed").wait()
                raise ValueError
            if node.rank == {rank}:
                gone, raiser = node.array("gone", 1 << 20), node._attachment.raiser
                node.destroy("gone")
                raiser.collect = lambda: wait_for_the_cancellation(raiser)
                gone[0] += 1

        with pytest.raises((ValueError, dsm.ClosedError)):
            node.parallel(body)
        array = node.array("next", (3, 1024))
        node.parallel(lambda: array[node.rank].fill(1))
        assert array.all()
    """)


KEPT_GROUP = """
        import functools

        def kept_group():
            if not hasattr(functools, "row"):
                functools.row = node.split(node.rank // 2)
            return functools.row

        def use_everything():
            node.barrier("named"), node.barrier(f"pair {node.rank // 2}", 2), kept_group().barrier()
            row = kept_group()
            return row.allreduce(np.ones(10**5))[0] + row.allreduce(sum(row.tasks(5)))

        waits = [
            lambda: kept_group().allreduce(1), lambda: kept_group().barrier(),
            lambda: list(map(int, kept_group().tasks(3))), lambda: node.barrier("named"),
            lambda: node.barrier(f"pair {node.rank // 2}", 2),
        ]
        assert node.parallel(use_everything) == [12] * 4
"""


@pytest.mark.parametrize(("wait", "rank"), [(0, 3), (1, 0), (2, 2), (3, 1), (4, 3)])
def test_a_wait_for_a_rank_that_has_returned_is_an_error(run, wait, rank):
    source = f"""
        with pytest.raises(dsm.UsageError, match="has returned without it on .*{rank}"):
            node.parallel(lambda wait: node.rank == {rank} or wait(), waits[{wait}])
        assert node.parallel(use_everything) == [12] * 4
    """
    run(KEPT_GROUP + source, "workers=4, nodes=2")


def test_groups_and_named_barriers_work_after_a_failed_call(run):
    source = """
        for number, wait in enumerate(waits):
            with pytest.raises(ZeroDivisionError):
                node.parallel(lambda: (1 / (node.rank - number % 4), wait()))
            assert node.parallel(use_everything) == [12] * 4
    """
    run(KEPT_GROUP + source, "workers=4, nodes=2")


def test_a_long_wait_for_a_rank_that_still_runs_is_no_error(run):
    source = """
        def meet_late():
            if node.rank == 0:
                for _ in range(3):
                    threading.Timer(1.5, node.barrier, ["with threads", 4]).start()
                node.barrier("with threads", 4)
            time.sleep(1.5 * (node.rank == 3))
            return node.rank > 1 and kept_group().allreduce(1)

        assert node.parallel(meet_late) == [False, False, 2, 2]
    """
    run(KEPT_GROUP + source, "workers=4, nodes=2")


def test_a_function_must_release_what_it_has_acquired(run):
    run("""
        lock, rwlock, slots = node.lock("a"), node.rwlock("b"), node.semaphore("c", 1, bounded=True)
        for acquire in lock.acquire, rwlock.acquire_write, slots.acquire:
            with pytest.raises(dsm.UsageError, match=f"without releasing .* '{acquire.__self__.name}'"):
                node.parallel(acquire)
            assert acquire(timeout=10)
        with pytest.raises(ZeroDivisionError):
            node.parallel(lambda: 1 / 0)
        node.parallel(int)
        lock.release(), rwlock.release(), slots.release()  # those of the serial part have stayed
    """)


def test_an_interrupt_at_any_point_leaves_semaphores_and_locks_free(run):
    run(
        """
        import itertools

        plain, bounded = node.semaphore("plain", 1), node.semaphore("bounded", 1, bounded=True)
        rwlock, condition = node.rwlock("rwlock"), node.condition("condition")

        def use():
            with plain, bounded, rwlock.read(), condition:
                condition.notify()
            plain.acquire()
            try:
                bounded.acquire(), bounded.release()
            finally:
                plain.release()

        def interrupt_at(chosen):
            def profile(frame, event, _):
                if event in ("call", "c_return") and next(seen) == chosen:
                    signal.raise_signal(signal.SIGINT)

            seen = itertools.count()
            try:
                sys.setprofile(profile)
                use()
            finally:
                sys.setprofile(None)

        for chosen in itertools.count():
            try:
                node.parallel(interrupt_at, chosen)
                break
            except KeyboardInterrupt:
                pass
            for each in plain, bounded:
                assert each.acquire(timeout=5) and not each.acquire(timeout=0), (chosen, each)
                each.release()
            with rwlock.write(timeout=5), condition:
                pass
        assert chosen > 50
        """,
        "workers=1",
    )


def test_a_failed_call_keeps_the_signals_of_a_semaphore(run):
    run("""
        work = node.semaphore("work", 0)

        def body():
            work.acquire(2) if node.rank else work.release(5)
            node.barrier()
            1 / node.rank, work.acquire(2)

        with pytest.raises(ZeroDivisionError):
            node.parallel(body)
        assert work.acquire(timeout=5) and not work.acquire(timeout=0)
    """)


@pytest.mark.parametrize("options", ["workers=3", "workers=3, nodes=3", "workers=3, nodes=3, replicas=1"])
def test_no_rank_runs_once_a_death_is_reported(run, options):
    run(
        """
        has_left = node.array("has left", 1)

        def body():
            try:
                node.barrier()
                node.rank == 1 and os._exit(1)
                time.sleep(1000 * node.rank)
            finally:
                if node.rank == 2:
                    time.sleep(0.3)
                    has_left[0] = 1

        with pytest.raises(dsm.BrokenBarrierError, match="rank 1"):
            node.parallel(body)
        assert has_left[0]
        """,
        options,
    )


@pytest.mark.parametrize("consistency", ["release", "sequential"])
@pytest.mark.parametrize("action", ["a.sum()", "node.parallel(lambda: node.rank or stop() or a.sum())"])
def test_an_interrupt_ends_the_wait_for_a_page_of_a_stopped_node(run, action, consistency):
    run(
        f"""
        import subprocess
        from helpers.processes import started_processes

        a = node.array("a", 2**16, consistency="{consistency}")
        node.parallel_for(a, lambda rows: a[rows].fill(1))
        commands = {{pid: open(f"/proc/{{pid}}/cmdline").read() for pid in started_processes()}}
        [manager] = [pid for pid in commands if "--join-later" in commands[pid]]
        press = f"kill -INT {{os.getpid()}}"  # from another process, because a fault can hold the GIL
        script = f"read _; sleep 1.2; {{press}}; sleep 0.4; {{press}}"
        user = subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE)
        pipe = user.stdin.fileno()

        def stop():
            os.kill(manager, signal.SIGSTOP), os.write(pipe, b"\\n")

        try:
            with pytest.raises(KeyboardInterrupt):
                {"stop(), " * action.startswith("a.")}{action}
            user.kill()
        finally:
            os.kill(manager, signal.SIGCONT)
        assert a.sum() == 2**16
        """,
        "workers=2, nodes=2",
    )


def test_a_call_starts_while_another_rank_is_stopped(run):
    run("""
        def continue_rank(pid):
            if node.rank == 0:
                os.kill(pid, signal.SIGCONT)
            return a[0]

        a, pid = node.array("a", 1), node.parallel(os.getpid)[2]
        node.parallel(continue_rank, pid)
        for a[0] in range(10):
            os.kill(pid, signal.SIGSTOP)
            assert node.parallel(continue_rank, pid) == [a[0]] * 3
    """)


def test_an_exception_keeps_its_class_and_attributes(run):
    run("""
        import json, subprocess

        class BadRow(Exception):
            def __init__(self, row, why):
                super().__init__(f"row {row}: {why}")
                self.row, self.file = row, sys.stdin
            def __len__(self):
                return 0

        def fail(make):
            if node.rank == 1:
                raise make()
            node.alltoall([np.ones(100_000)] * 3)

        for make in (
            lambda: BadRow(3, "empty"), lambda: RuntimeError("failed", BadRow(3, "empty")),
            lambda: ExceptionGroup("rows", [BadRow(3, "empty")]), lambda: OSError(2, "absent", "file"),
            lambda: json.JSONDecodeError("bad", "{", 1), lambda: subprocess.CalledProcessError(1, "ls"),
        ):
            error, expected = pytest.raises(Exception, node.parallel, fail, make).value, make()
            assert (type(error), str(error)) == (type(expected), str(expected))
            assert vars(error).keys() == vars(expected).keys()
            node.parallel(__import__("gc").collect)  # the failed alltoall has left buffers in a cycle
    """)


def test_a_failure_does_not_interrupt_another_ranks_import(run):
    run("""
        os.mkdir("site-packages"), sys.path.append(os.path.abspath("site-packages"))
        source = "import time; open('begun', 'w'); time.sleep(1); open('ended', 'w')"
        open("site-packages/heavy.py", "w").write(source)

        def body():
            if node.rank == 1:
                import heavy
                time.sleep(1000)
            wait_until(lambda: os.path.exists("begun"))
            raise KeyError

        with pytest.raises(KeyError):
            node.parallel(body)
        assert os.path.exists("ended")
    """)


def test_a_misplaced_call_is_refused(run):
    run("""
        from concurrent.futures import ThreadPoolExecutor

        for call, message in [
            (lambda: node.parallel(lambda: node.rank and node.map(abs, [1])), "inside a parallel call"),
            (lambda: node.parallel(lambda: node.parallel(int)), "inside a parallel call"),
            (lambda: node.parallel(dsm.start), "inside a parallel call"),
            (lambda: node.part(9), "outside a parallel call"),
            (node.barrier, "outside a parallel call"),
            (lambda: node.allreduce(1), "outside a parallel call"),
            (lambda: ThreadPoolExecutor().submit(node.parallel, int).result(), "another thread"),
            (lambda: node.parallel_for(abs, 5), "and then the body"),
            (lambda: node.parallel_for(range(-1, 5), abs), "negative indices"),
            (lambda: node.parallel(5), "Pass a function"),
            (lambda: node.map(abs, 5), "Pass a list"),
        ]:
            with pytest.raises(dsm.UsageError, match=message):
                call()
        with node.pin(node.array("a", 1)), pytest.raises(dsm.UsageError, match="has pinned pages"):
            node.parallel(int)
        nested = ()
        for _ in range(100_000):
            nested = (nested,)
        with pytest.raises(dsm.UsageError, match="argument 1.*deep recursion"):
            node.parallel(len, nested)
        assert node.parallel(int) == [0] * 3
        node.close()
        with pytest.raises(dsm.ClosedError):
            node.parallel(int)
        with pytest.raises(dsm.UsageError, match="Use dsm.start"):
            dsm.attach().parallel(int)
        with pytest.raises(dsm.UsageError, match="has called dsm.attach"):
            dsm.start()
    """)


def test_an_interrupt_ends_only_the_call(run):
    run("""
        a, starter = node.array("a", 3), os.getpid()

        def sleep(first_rank):
            a[node.rank] += 1
            node.barrier()
            if node.rank == 1:
                os.kill(starter, signal.SIGINT)
            time.sleep(1000 * (node.rank >= first_rank))

        for first_rank in 0, 1:
            with pytest.raises(KeyboardInterrupt) as caught:
                node.parallel(sleep, first_rank)
            assert caught.type is KeyboardInterrupt
        assert node.parallel(lambda: a.sum()) == [6] * 3
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    """)


def test_an_interrupt_that_does_not_wake_the_main_thread_ends_the_call(run):
    run("""
        def sleep():
            if node.rank == 0:
                threading.Timer(0.05, signal.raise_signal, [signal.SIGINT]).start()
            time.sleep(1000)

        with pytest.raises(KeyboardInterrupt):
            node.parallel(sleep)
    """)


def test_an_interrupt_at_any_point_of_a_call_reaches_the_caller(run):
    run("""
        import itertools

        def profile(frame, event, _):
            is_point = "/loops/" in frame.f_code.co_filename and event in ("call", "c_return")
            if is_point and next(seen) == chosen:
                signal.raise_signal(signal.SIGINT)

        a, body = node.array("a", 3), lambda rows: 1
        for chosen in itertools.count():
            assert node.parallel_for(a, body) == [1] * 3
            seen = itertools.count()
            try:
                sys.setprofile(profile)
                node.parallel_for(a, body)
            except KeyboardInterrupt:
                continue
            finally:
                sys.setprofile(None)
            assert next(seen) == chosen > 30, "the call has no further points"
            break
    """)


def test_a_second_interrupt_abandons_a_rank_that_does_not_react(run):
    run("""
        a, starter = node.array("a", 3, fill=1), os.getpid()

        def resist():
            while node.rank == 1:
                try:
                    os.kill(starter, signal.SIGINT)
                    time.sleep(1000)
                except KeyboardInterrupt:
                    os.kill(starter, signal.SIGINT)
                    time.sleep(1000)

        with pytest.raises(KeyboardInterrupt):
            node.parallel(resist)
        with pytest.raises(dsm.BrokenBarrierError, match="abandoned"):
            node.parallel(int)
        assert a.sum() == 3
    """)


@pytest.mark.parametrize("options", ["workers=3, nodes=2", "workers=3, nodes=3, replicas=1"])
def test_arrays_outlive_a_worker_and_a_new_job_can_start(run, options):
    run(
        f"""
        a = node.array("a", (3, 1000))
        node.parallel_for(3, lambda rows: a[rows].fill(1))
        for function in lambda: os._exit(1) if node.rank == 2 else time.sleep(1000), int:
            with pytest.raises(dsm.BrokenBarrierError, match="rank 2 .*remain readable"):
                node.parallel(function)
        assert a.all()
        assert dsm.start({options}).parallel(int) == [0] * 3 and node.closed
        """,
        options,
    )


@pytest.mark.parametrize(("options", "last_to_exit"), [("nodes=2", 1), ("nodes=3, replicas=1", 2)])
def test_a_death_between_two_calls_fails_the_second_and_names_its_rank(run, options, last_to_exit):
    run(
        f"""
        from helpers.processes import started_processes

        for _ in range(10):
            pids = node.parallel(os.getpid)
        assert pids[{last_to_exit}] in started_processes()
        os.kill(pids[2], signal.SIGKILL)
        wait_until(lambda: pids[{last_to_exit}] not in started_processes())
        with pytest.raises(dsm.BrokenBarrierError, match="rank 2 .*remain readable"):
            node.parallel(os.getpid)
        """,
        f"workers=3, {options}",
    )


@pytest.mark.parametrize("options", ["", "checkpoint=name"])
def test_the_views_and_handles_of_a_closed_job_do_not_reach_the_next_one(run, options):
    source = f"""
        def create(name):
            node = dsm.start(workers=2, {options})
            return node, node.array("a", 1000), node.atomic("a"), node.event("a"), node.semaphore("a", 1)

        node, a, atomic, event, semaphore = create("first")
        node.close()
        node, *new = create("second")
        for use in lambda: a.fill(1), atomic.fetch_add, event.set, semaphore.acquire, semaphore.release:
            with pytest.raises(dsm.ClosedError):
                use(), node.check()
        assert (new[0].any(), new[1].load(), new[2].is_set(), new[3].acquire(timeout=0)) == (0, 0, 0, 1)
    """
    run(source, None)


def test_a_new_job_avoids_the_addresses_of_large_views_of_a_closed_one(run):
    source = """
        views = []
        for _ in range(3):
            with dsm.start(workers=1) as node:
                views += [node.array(2**37, "u1", page_size="2M") for _ in range(6)]
    """
    run(source, None)


def test_a_heap_is_not_restored_under_a_view_of_the_closed_job(run):
    source = """
        options = dict(workers=2, checkpoint="saved", every=0, resume=True)
        with dsm.start(**options) as node:
            view = node.heap("heap").array(10)
            node.step += 1
        with pytest.raises(dsm.LimitError, match="still has a view.*Delete"):
            dsm.start(**options)
        del view
        assert dsm.start(**options).step == 1
    """
    run(source, None)


def test_nothing_remains_of_a_killed_program(run):
    run("node.parallel(lambda: time.sleep(1000) if node.rank else os.kill(os.getpid(), 9))", status=-9)
