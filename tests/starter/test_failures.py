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
            lambda: list(node.tasks(3)), lambda: time.sleep(1000), lambda: node.split(0),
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
        with pytest.raises(dsm.UsageError, match="one has returned"):
            node.parallel_for(2, lambda rows: rows.start == rows.stop or node.allreduce(1))
        assert node.parallel(lambda: node.allreduce(1) + (time.sleep(1.5 * node.rank // 2) or 0)) == [3] * 3
        with pytest.raises(ZeroDivisionError):
            node.map(lambda n: 1 / (n - 70), range(10**6))
        with pytest.raises(dsm.UsageError, match="cannot send the function's result"):
            node.parallel(threading.Lock)
        assert node.parallel(use_everything) == [13] * 3
    """)


@pytest.mark.parametrize("late_rank", [0, 2])
def test_a_slow_reset_after_an_uneven_call_does_not_break_the_next_one(run, late_rank):
    run(f"""
        def delay_resets():
            from dsm.worker.synchronization.barriers import Barrier

            def reset_slowly(barrier, reset=Barrier.reset):
                open("resetting", "w").close()
                time.sleep(0.5)
                reset(barrier)

            Barrier.reset = reset_slowly

        def uneven():
            if node.rank == {late_rank}:
                wait_until(lambda: os.path.exists("resetting"))

        def meet():
            time.sleep(node.rank == 1)
            return node.allreduce(1)

        node.parallel(delay_resets), node.parallel(meet)  # sending a new function would wait for all ranks
        node.parallel(uneven)
        assert node.parallel(meet) == [3] * 3
    """)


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
            (lambda: node.parallel_for(range(1, 5), abs), "begin at 0"),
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
        with pytest.raises(RecursionError):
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


def test_nothing_remains_of_a_killed_program(run):
    run("node.parallel(lambda: time.sleep(1000) if node.rank else os.kill(os.getpid(), 9))", status=-9)
