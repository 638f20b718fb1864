"""Revocations: a worker acknowledges them only when no thread has access any more."""

from __future__ import annotations

import pytest


def test_a_revoked_page_faults_after_the_acknowledgement(run):
    run("""
        node = Node(); r = node.region(pages=16)
        with running(node) as manager:
            r.bytes[:] = 1
            manager.log()
            manager.lower(1, 4, 4, _native.READ)
            assert list(r.applied()) == [3] * 4 + [1] * 4 + [3] * 8
            manager.lower(1, 6, 1, _native.NONE)
            assert list(r.applied()) == [3] * 4 + [1, 1, 0, 1] + [3] * 8
            assert (r.bytes[: 6 * PAGE] == 1).all() and manager.log() == []
            r.bytes[5 * PAGE] = r.bytes[6 * PAGE] = 2
            assert [event[2:5:2] for event in manager.log()] == [[2, 5], [2, 6]]
            counters, _ = manager.statistics()
            manager.lower(1, 0, 16, _native.NONE)
            assert not r.applied().any()
            assert manager.statistics()[0]["mprotects"] == counters["mprotects"] + 1
    """)


def test_only_pages_above_the_level_are_lowered(run):
    run("""
        node = Node(); r = node.region(pages=64)
        with running(node) as manager:
            for start, count, level in [(0, 10, 1), (10, 10, 3), (25, 5, 3), (30, 5, 1)]:
                manager.grant(1, start, count, level)
            _native.region_apply(1, 0, 64)
            manager.lower(1, 5, 22, _native.READ)
            assert list(r.applied()) == [1] * 20 + [0] * 5 + [1] * 2 + [3] * 3 + [1] * 5 + [0] * 29
    """)


@pytest.mark.parametrize(
    ("pages", "count", "takes"),
    [(4, 3, "toggle(1, 4000)"), (48, 2, "toggle_runs(1, 600)")],
    ids=["a range", "runs"],
)
def test_no_write_after_the_acknowledgement_while_threads_keep_faulting(run, pages, count, takes):
    run(f"""
        node = Node(workers=2); r = node.region(pages={pages})
        manager = node.manager()
        ready, go = os.pipe(), os.pipe()
        child = os.fork()
        node.worker(manager, 0 if child else 1)
        stop = threading.Event()
        def hammer(word):
            while not stop.is_set():
                helper.bounce(r.address, {pages}, PAGE, word, 50, word, 1)
        threads = [threading.Thread(target=hammer, args=(1 + i + 4 * (child == 0),)) for i in range({count})]
        for thread in threads:
            thread.start()
        if child == 0:
            os.close(go[1])
            os.read(go[0], 1)
            stop.set()
            for thread in threads:
                thread.join()
            os._exit(0)
        assert manager.{takes} == 0
        os.close(go[0]); os.close(go[1])
        stop.set()
        for thread in threads:
            thread.join()
        assert os.waitpid(child, 0)[1] == 0
        manager.close()
    """)


def test_threads_see_only_the_region_or_poison_while_it_closes(run):
    run("""
        node = Node(); r = node.region(pages=64)
        with running(node, worker={"error_pause_ns": 0}) as manager:
            r.frames[:] = 7
            manager.grant(1, 0, 64, _native.WRITE)
            stop = threading.Event()
            def errors():
                while not stop.is_set():
                    if (error := _native.error_take()) is not None:
                        _native.error_raised(error)
                    else:
                        os.sched_yield()
            watcher = threading.Thread(target=errors)
            watcher.start()
            other = []
            def touch():
                while not stop.is_set():
                    other.append(helper.count_other(r.address, 64, PAGE, 7, 255))
            threads = [threading.Thread(target=touch) for _ in range(3)]
            for thread in threads:
                thread.start()
            rounds = 0
            while rounds < 2000 or len(other) <= 50:  # until the other threads have run often enough
                _native.region_close(1)
                r.map()
                rounds += 1
            stop.set()
            for thread in [*threads, watcher]:
                thread.join()
            assert sum(other) == 0
    """)


def test_a_full_ring_of_commands_causes_a_sweep(run):
    run("""
        node = Node(); r = node.region(pages=3000); other = node.region(pages=8, number=2)
        with running(node, around=3000) as manager:
            r.bytes[:: PAGE] = 1; other.bytes[0] = 1
            assert (r.applied() == 3).all()
            for level in (_native.READ, _native.NONE):  # the worker is stopped, so the ring overflows
                assert manager.lower_each_while_stopped(1, level, os.getpid()) == 3000
                assert (r.applied() == level).all() and (other.applied() == 3).all()
            r.bytes[100 * PAGE] = 1
            manager.lower(1, 100, 1, 0)
            assert r.applied()[100] == 0
    """)


def test_a_stopped_worker_delays_only_its_own_acknowledgement(run):
    run("""
        node = Node(workers=2); r = node.region(pages=8)
        manager = node.manager()
        ready, go = os.pipe(), os.pipe()
        child = os.fork()
        if child == 0:
            node.worker(manager, 1)
            r.bytes[:] = 1
            os.write(ready[1], b"x")
            os.read(go[0], 1)
            r.bytes[0] = 2
            os._exit(0)
        os.read(ready[0], 1)
        node.worker(manager)
        r.bytes[1] = 1
        os.kill(child, signal.SIGSTOP)
        until(lambda: "T (stopped)" in open(f"/proc/{child}/status").read())
        lowered = threading.Thread(target=manager.lower, args=(1, 0, 8, 0))
        lowered.start()
        until(lambda: not r.applied(0).any())
        lowered.join(0.05)
        assert lowered.is_alive() and r.applied(1).all()
        os.kill(child, signal.SIGCONT)
        lowered.join()
        assert not r.applied(1).any()
        os.write(go[1], b"x")
        assert os.waitpid(child, 0)[1] == 0
        manager.close()
    """)


def test_revocations_need_no_python_thread(run):
    run("""
        node = Node(); r = node.region(pages=64)
        with running(node, around=8) as manager:
            stop = threading.Event()
            def touch():
                while not stop.is_set():
                    helper.touch(r.address, 64, PAGE, 1, 4, 0, 0)
            thread = threading.Thread(target=touch)
            thread.start()
            for i in range(300):
                manager.lower(1, i % 60, 4, i % 2)
            stop.set()
            thread.join()
            manager.lower(1, 0, 64, 0)
            assert not r.applied().any()
    """)


@pytest.mark.parametrize("shift", [12, 16])
def test_no_write_is_lost_while_pages_bounce_between_two_nodes(run, shift):
    run(f"""
        import bounce
        bounce.play(helper, pages=6, shift={shift}, workers=2, threads=2, rounds=6000)
    """)


# ---- many runs of pages in one call ----


@pytest.mark.parametrize("count", [3, 4, 5, 40])
@pytest.mark.parametrize("level", [0, 1])
def test_exactly_the_given_runs_are_lowered(run, count, level):
    run(f"""
        node = Node(); r = node.region(pages=1000)
        with running(node, around=1000) as manager:
            r.bytes[::PAGE] = 1
            runs = [[20 * i + 3, 1 + i % 9] for i in range({count})]
            expected = np.full(1000, 3)
            for page, length in runs:
                expected[page : page + length] = {level}
            assert len(manager.lower_runs(1, runs, {level})) == 1
            assert list(r.applied()) == list(expected) == list(r.wanted)
            assert manager.lower_runs(1, runs, {level}) == []
    """)


def test_pages_between_the_runs_keep_their_wanted_access(run):
    run("""
        node = Node(); r = node.region(pages=64)
        with running(node, around=64) as manager:
            r.bytes[::PAGE] = 1
            manager.grant(1, 0, 64, _native.WRITE)
            assert manager.lower_runs(1, [[i, 1] for i in range(0, 64, 2)], _native.READ)
            assert list(r.applied()) == [1, 3] * 32
            assert manager.lower_runs(1, [[i, 1] for i in range(1, 64, 4)], _native.NONE)
            assert list(r.applied()) == [1, 0, 1, 3] * 16
    """)


def test_only_workers_that_may_have_more_access_get_a_command(run):
    run("""
        node = Node(workers=2); r = node.region(pages=100)
        manager = node.manager()
        node.worker(manager)
        r.bytes[: 50 * PAGE : PAGE] = 1
        assert manager.lower_runs(1, [[i, 1] for i in range(50, 100, 2)], 0) == []
        revoked = manager.lower_runs(1, [[i, 1] for i in range(0, 100, 2)], 0)
        assert [worker for worker, _ in revoked] == [0]
        assert list(r.applied(0)) == [0, 3] * 25 + [0] * 50
        manager.close()
    """)


def test_runs_outside_the_region_raise_an_error_and_lower_nothing(run):
    run("""
        node = Node(); r = node.region(pages=10)
        control_block = _native.ControlBlock(node.node_fd, node.doorbell_fd)
        tables = _native.Tables(control_block, 1, 10, r.wanted_fd)
        tables.raise_(0, 10, _native.WRITE)
        for runs in ([[0, 2], [9, 2]], [[0, 2], [10, 1]], [[0, 2], [3, -1]], [[-1, 1]]):
            try:
                tables.lower_runs(np.array(runs), 0)
            except OSError as error:
                assert error.errno == errno.EINVAL
            else:
                raise AssertionError(runs)
            assert (r.wanted == 3).all()
        assert tables.lower_runs(np.empty((0, 2), np.int64), 0) == []
    """)


def test_a_revocation_does_not_wait_for_a_dead_worker(run):
    run("""
        from dsm.manager.storage.frames import Frames
        from dsm.manager.storage.access import WorkerAccess
        from dsm.base.types import RegionInfo, RegionOptions
        node = Node(workers=2); r = node.region(pages=32)
        control_block = _native.ControlBlock(node.node_fd, node.doorbell_fd)
        for worker in (0, 1):
            control_block.add(worker, node.control_blocks[worker], node.nudges[worker])
        done = []
        access = WorkerAccess(control_block, done.append)
        frames = Frames(RegionInfo(1, RegionOptions(nbytes=32 * PAGE), r.address, (0,)))
        access.add_region(frames)
        for worker in (0, 1):
            access.map_region(1, worker, r.applied_fds[worker])
            os.pwrite(r.applied_fds[worker], bytes([3]) * 32, 0)
        runs = np.array([[page, 1] for page in range(0, 32, 2)])
        access.tables[1].raise_(0, 32, 3)
        access.lower_runs(1, runs, 1, 77)
        assert list(os.pread(frames.wanted_fd, 32, 0)) == [1, 3] * 16 and done == []
        assert access.revoking() == {77: (0, 1)}
        access.acknowledged(0, 1)
        assert done == []
        access.remove_worker(1)
        assert done == [77]
        access.lower_runs(1, np.empty((0, 2), np.int64), 1, 78)
        assert done == [77, 78]
        control_block.close()
    """)


def test_a_worker_that_has_locked_a_page_gets_a_command(run):
    run("""
        node = Node(); r = node.region(pages=32)
        control_block = _native.ControlBlock(node.node_fd, node.doorbell_fd)
        control_block.add(0, node.control_blocks[0], node.nudges[0])
        tables = _native.Tables(control_block, 1, 32, r.wanted_fd)
        tables.add(0, r.applied_fds[0])
        tables.raise_(0, 32, _native.WRITE)
        for page in range(32):
            os.pwrite(r.applied_fds[0], bytes([fake.LOCKED]), page)
            for level in (_native.NONE, _native.READ):
                assert len(tables.lower_runs(np.array([[0, 1], [2, 30]]), level)) == (page != 1)
                assert len(tables.lower(0, 32, level)) == 1
            os.pwrite(r.applied_fds[0], bytes([_native.READ | fake.PINNED]), page)
            assert len(tables.lower_runs(np.array([[0, 32]]), _native.READ)) == 0
            assert len(tables.lower_runs(np.array([[0, 32]]), _native.NONE)) == 1
            os.pwrite(r.applied_fds[0], bytes([0]), page)
        control_block.close()
    """)


def test_a_revocation_waits_for_a_locked_page_between_the_runs(run):
    run("""
        node = Node(); r = node.region(pages=64)
        with running(node, around=64) as manager:
            r.bytes[::PAGE] = 1
            manager.lower(1, 8, 16, _native.NONE)
            os.pwrite(r.applied_fds[0], bytes([fake.LOCKED]), 17)  # as if a thread was about to map it
            runs = [[page, 1] for page in (0, 2, 4, 6, 30, 32)]
            lowered = threading.Thread(target=manager.lower_runs, args=(1, runs, _native.READ))
            lowered.start()
            until(lambda: r.applied()[6] == 1)
            lowered.join(0.05)
            assert lowered.is_alive() and r.applied()[30] == 3
            os.pwrite(r.applied_fds[0], bytes([0]), 17)
            lowered.join()
            assert r.applied()[30] == 1 and r.applied()[31] == 3
    """)
