"""The manager's side of the control blocks: waiting for events, answering, and listing waiting threads."""

from __future__ import annotations

ALONE = """
        node = Node()
        control_block = _native.ControlBlock(node.node_fd, node.doorbell_fd)
        control_block.add(0, node.control_blocks[0], node.nudges[0])
        epoll = select.epoll()
        def wait(timeout_ns=5_000_000_000, spin_ns=0):
            return control_block.wait(epoll.fileno(), spin_ns, timeout_ns)
"""


def test_a_wait_ends_after_its_timeout(run):
    run(
        ALONE
        + """
        MS = 1_000_000
        for timeout, spin in [(0, 0), (MS // 3, 0), (20 * MS, 0), (20 * MS, 5 * MS), (MS, 3_600_000 * MS)]:
            for _ in range(5):
                start = time.monotonic_ns()
                assert wait(timeout, spin) == ([], [])
                assert timeout <= time.monotonic_ns() - start
    """
    )


def test_the_timer_of_an_earlier_wait_neither_shortens_nor_lengthens_a_wait(run):
    run(
        ALONE
        + """
        MS = 1_000_000
        alarm, ring = os.pipe()
        epoll.register(alarm, select.EPOLLIN)
        for earlier, timeout in [(3_600_000 * MS, MS), (-1, MS), (200 * MS, 300 * MS)]:
            threading.Timer(0.01, os.write, (ring, b"x")).start()
            while not wait(earlier)[1]:
                pass
            os.read(alarm, 1)
            start = time.monotonic_ns()
            assert wait(timeout) == ([], [])
            assert timeout <= time.monotonic_ns() - start < 10_000 * MS
    """
    )


def test_descriptors_are_reported_and_the_doorbell_is_not(run):
    run(
        ALONE
        + """
        reading, writing = os.pipe()
        epoll.register(reading, select.EPOLLIN)
        epoll.register(writing, select.EPOLLOUT)
        assert wait() == ([], [(writing, select.EPOLLOUT)])
        os.write(writing, b"x")
        os.eventfd_write(node.doorbell_fd, 1)
        assert sorted(wait()[1]) == [(reading, select.EPOLLIN), (writing, select.EPOLLOUT)]
        epoll.unregister(writing)
        os.read(reading, 1)
        for _ in range(3):  # the doorbell alone wakes the manager, which finds nothing and sleeps again
            os.eventfd_write(node.doorbell_fd, 1)
            assert wait(10_000_000) == ([], [])
    """
    )


def test_a_worker_wakes_a_sleeping_manager_and_a_spinning_one(run):
    run(
        ALONE
        + """
        node.worker(None)
        for spin in (0, 20_000_000):
            for _ in range(20):
                timer = threading.Timer(0.005, fake.call_begin, (20, 1, 2, 3, 4))
                timer.start()
                events, ready = wait(5_000_000_000, spin)
                assert events[0] == 0 and events[2:8] == [20, 1, 2, 3, 4, 0] and ready == []
                timer.join()
                control_block.complete(0, events[1], 1, 2**64 - 1)
                assert _native.lib.dsm_unapplied(control_block.native, 0, events[1])
                assert _native.call_wait(events[1], 0) == (1, 2**64 - 1)
                _native.lib.dsm_call_end(events[1])
                assert not _native.lib.dsm_unapplied(control_block.native, 0, events[1])
    """
    )


def test_a_question_is_reported_no_later_than_a_socket_that_was_written_after_it(run):
    """Both happen after a spinning manager has checked the slots and before it checks its sockets."""
    run(
        ALONE
        + """
        node.worker(None)
        reading, writing = os.pipe()
        epoll.register(reading, select.EPOLLIN)
        @ctypes.CFUNCTYPE(None)
        def post_and_write():
            _native.call_post(20, 5)
            os.write(writing, b"x")
        for _ in range(10):  # after another question
            assert _native.call_post(20, 4)
            helper.before_next_epoll(post_and_write)
            seen = []
            while True:
                events, ready = wait(spin_ns=5_000_000_000)
                seen += events[3::8]
                if ready:
                    break
            assert seen == [4, 5] and ready == [(reading, select.EPOLLIN)]
            os.read(reading, 1)
    """,
        preload=True,
    )


def test_a_signal_ends_a_wait(run):
    run(
        ALONE
        + """
        got = []
        signal.signal(signal.SIGALRM, lambda *_: got.append(1))
        signal.setitimer(signal.ITIMER_REAL, 0.02, 0.02)  # repeated: the first one may arrive before the wait
        assert wait(-1) == ([], [])
        signal.setitimer(signal.ITIMER_REAL, 0)
        assert got
    """
    )


def test_the_next_wait_reports_events_that_did_not_fit(run):
    run(
        ALONE
        + """
        small = _native.ControlBlock(node.node_fd, node.doorbell_fd, max_events=3, max_ready=2)
        control_block.close()
        small.add(0, node.control_blocks[0], node.nudges[0])
        control_block = small
        node.worker(None)
        slots = [fake.call_begin(20, i) for i in range(10)]
        pipes = [os.pipe() for _ in range(5)]
        for reading, writing in pipes:
            epoll.register(reading, select.EPOLLIN)
            os.write(writing, b"x")
        seen, read = [], set()
        while len(seen) < 10 or len(read) < 5:
            events, ready = wait()
            assert len(events) <= 24 and 0 < len(events) + len(ready) and len(ready) <= 2
            seen += events[3::8]
            for fd, _ in ready:
                read.add(fd)
                os.read(fd, 1)
        assert sorted(seen) == list(range(10)) and read == {reading for reading, _ in pipes}
        assert wait(0) == ([], [])
    """
    )


def test_invalid_arguments_raise_an_error(run):
    run(
        ALONE
        + """
        def fails(code, function, *arguments):
            try:
                function(*arguments)
            except OSError as error:
                assert error.errno == code, error
            else:
                raise AssertionError(function)
        fails(errno.EEXIST, control_block.add, 0, node.control_blocks[0], node.nudges[0])
        fails(errno.EINVAL, control_block.add, 256, node.control_blocks[0], node.nudges[0])
        fails(errno.ENOENT, control_block.remove, 1)
        fails(errno.EINVAL, control_block.add, 1, fake.memfd("short", 100), node.nudges[0])
        fails(errno.EINVAL, _native.ControlBlock, fake.memfd("short", 10), node.doorbell_fd)
        fails(errno.EBADF, control_block.wait, 999, 0, 0)
        tables = _native.Tables(control_block, 1, 8, fake.memfd("wanted", _native.wanted_bytes(8, False)))
        fails(errno.EINVAL, tables.lower, 4, 5, 0)
        tables.add(0, fake.memfd("applied", 8))
        fails(errno.EEXIST, tables.add, 0, fake.memfd("applied", 8))
        tables.remove(0); tables.remove(0)
        control_block.complete(7, 0, 0); control_block.complete(0, 999, 0); control_block.complete(0, 0, 0)
        assert not any(_native.lib.dsm_unapplied(control_block.native, it, 0) for it in (0, 9))
        tables.close(); tables.close()
        control_block.remove(0)
        control_block.close(); control_block.close()
    """
    )


def test_raising_and_lowering_change_only_their_pages(run):
    run(
        ALONE
        + """
        fd = fake.memfd("wanted", _native.wanted_bytes(16, False))
        tables = _native.Tables(control_block, 1, 16, fd)
        wanted = lambda: list(os.pread(fd, 16, 0))
        tables.raise_(2, 6, _native.READ)
        assert wanted() == [0, 0, 1, 1, 1, 1, 1, 1] + [0] * 8
        tables.raise_(6, 4, _native.WRITE)
        tables.raise_(7, 2, _native.READ)
        assert wanted()[2:11] == [1, 1, 1, 1, 3, 3, 3, 3, 0]
        assert tables.lower(3, 5, _native.READ) == []
        assert wanted()[2:11] == [1, 1, 1, 1, 1, 1, 3, 3, 0]
        assert tables.lower(0, 16, _native.NONE) == []
        assert wanted() == [0] * 16
        # Only a worker that may have more access gets a command.
        applied = fake.memfd("applied", 16)
        tables.add(0, applied)
        for byte, level, commands in [(1, 0, 1), (1, 1, 0), (3, 1, 1), (3, 3, 0), (0x80, 3, 1), (0x40, 0, 0)]:
            os.pwrite(applied, bytes([byte]), 9)
            assert len(tables.lower(4, 8, level)) == commands, (byte, level)
            assert tables.lower(10, 6, level) == []
        assert control_block.statistics(0)[0]["mprotects"] == 0
    """
    )


def test_waits_are_listed_with_their_question_and_start(run):
    run(
        """
        node = Node()
        control_block = _native.ControlBlock(node.node_fd, node.doorbell_fd)
        control_block.add(0, node.control_blocks[0], node.nudges[0])
        started = time.monotonic_ns()
        node.worker(None)
        assert control_block.waits(0) == []
        call = fake.call_begin(40, 7, 1, 2, 3)
        [waiting] = control_block.waits(0)
        slot = waiting.slot
        assert waiting[:7] == (slot, 40, 7, 1, 2, 3, os.getpid())
        assert waiting.since == 0  # posted, but the thread does not wait yet
        assert _native.call_wait(call, 1_000_000) is None
        first = control_block.waits(0)[0].since
        assert started < first <= time.monotonic_ns()
        assert _native.call_wait(call, 1_000_000) is None
        assert control_block.waits(0)[0].since == first  # a later slice of the same wait
        control_block.complete(0, slot, 0, 5)
        assert control_block.waits(0) == []
        assert _native.call_wait(call, -1) == (0, 5)
        _native.lib.dsm_call_end(call)
        assert _native.call_post(41, 7)
        assert control_block.waits(0) == []  # a call without an answer has no waiting thread
        call = fake.call_begin(42, 7)
        assert control_block.waits(0)[0].since == 0
        control_block.complete(0, control_block.waits(0)[0].slot)
        _native.lib.dsm_call_end(call)
        try:
            control_block.waits(1)
        except OSError as error:
            assert error.errno == errno.ENOENT
        else:
            raise AssertionError
        _native.worker_stop()
    """
    )
