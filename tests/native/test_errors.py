"""Faults that cannot be served: poison, the error for Python, and restoring the page."""

from __future__ import annotations

import pytest

WATCH = """
    errors = []
    def watch():
        while True:
            select.select([node.error_fd], [], [])
            os.eventfd_read(node.error_fd)
            while (error := _native.error_take()) is not None:
                _native.error_raised(error)
                errors.append(error)  # after error_raised: the page faults again
    def watching():
        threading.Thread(target=watch, daemon=True).start()
"""


def test_a_page_that_cannot_be_served_reads_as_nan_and_reports_an_error(run):
    run(
        WATCH
        + """
    node = Node(); r = node.region(pages=8)
    with running(node, refuse={"3": 4}) as manager:
        r.frames[:] = 1
        r.bytes[2 * PAGE]
        watching()
        assert np.isnan(r.words("f8")[3 * PAGE // 8 + 1])
        until(lambda: errors)
        [error] = errors
        assert (error.region, error.page, error.status, error.address) == (1, 3, 4, r.address + 3 * PAGE + 8)
        assert error.thread == threading.get_native_id()
        # Neighbours are not affected, and the page faults again.
        assert r.bytes[2 * PAGE] == r.bytes[4 * PAGE] == 1
        assert r.bytes[3 * PAGE] == 255
        until(lambda: len(errors) == 2)
        counters, _ = manager.statistics()
        assert counters["poisoned"] == 2
    """
    )


def test_a_page_that_is_granted_later_shows_its_frame(run):
    run(
        WATCH
        + """
    node = Node(); r = node.region(pages=8, shift=16)
    with running(node, refuse={"3": 4}) as manager:
        r.frames[:] = 1
        watching()
        address = (3 << 16) + 2 * PAGE
        assert r.bytes[address] == 255 and r.frames[address] == 1
        until(lambda: errors)
        until(lambda: r.applied()[3] == 0)
        manager.grant(1, 3, 1, _native.WRITE)
        r.bytes[address] += 1
        assert r.frames[address] == 2 and r.applied()[3] == _native.WRITE
    """
    )


def test_a_thread_waits_once_and_briefly_if_no_exception_is_raised(run):
    run("""
        node = Node(); r = node.region(pages=4000)
        with running(node, worker={"error_pause_ns": 100_000_000}) as manager:
            _native.region_close(1)
            start = time.monotonic()
            assert r.bytes[0] == 255
            assert 0.09 < time.monotonic() - start
            assert (r.bytes == 255).all()
            r.bytes[:] = 3
            error = _native.error_take()
            assert (error.region, error.page, error.status) == (1, 0, CLOSED)
            assert _native.error_take() is None  # one error for all pages: each error would mean a pause
            _native.error_raised(error)
            assert r.bytes[0] == 255  # the page was restored, so this is a new error
            assert _native.error_take().page == 0
            assert len(fake.maps()) < 100
    """)


def test_the_poison_count_reveals_whether_a_read_may_have_seen_poison(run):
    run("""
        node = Node(); r = node.region(pages=8); other = node.region(pages=4, number=2)
        with running(node, worker={"error_pause_ns": 0}, refuse={"5": 4}):
            def counts():
                return [_native.region_poison_count(each.address + 5000) for each in (r, other)]
            assert counts() == [0, 0] and _native.region_poison_count(4096) == -1
            r.bytes[: 4 * PAGE] = 1
            assert counts() == [0, 0]
            assert r.bytes[5 * PAGE] == 255 and counts() == [-1, 0]
            _native.error_raised(_native.error_take())
            assert counts() == [1, 0]  # a page was poisoned in between
            _native.region_close(2)
            assert counts() == [1, -1]
            other.map()
            assert counts() == [1, 1]  # it was closed in between
    """)


def test_accessing_a_closed_region_is_an_error_and_its_addresses_stay_reserved(run):
    run(
        WATCH
        + """
    node = Node(); r = node.region(pages=8)
    with running(node) as manager:
        watching()
        r.bytes[0] = 1
        _native.region_close(1)
        assert r.bytes[0] == 255 and r.frames[0] == 1
        until(lambda: errors)
        assert errors[0].status == CLOSED
        assert _native.region_find(r.address + 5) == (1, 5)
        _native.region_close(1)
        r.bytes[PAGE] = 7
        until(lambda: len(errors) == 2)
        assert r.frames[PAGE] == 0
    """
    )


def test_the_death_of_the_manager_ends_all_waits(run):
    run(
        WATCH
        + """
    node = Node(); r = node.region(pages=8)
    manager = node.manager(silent=[5])
    node.worker(manager)
    watching()
    r.bytes[0] = 1
    waiting = threading.Thread(target=helper.touch, args=(r.address + 5 * PAGE, 1, PAGE, 0, 1, 0, 0))
    call = fake.call_begin(17, 0)
    waiting.start()
    until(lambda: manager.held() == 2)
    manager.kill()
    waiting.join()
    assert _native.call_wait(call, -1) == (LOST, 0)
    _native.lib.dsm_call_end(call)
    until(lambda: errors)
    assert errors[0].status == LOST and _native.lib.dsm_worker_lost()
    # All regions are closed, including the pages that were mapped.
    until(lambda: r.bytes[0] == 255)
    assert r.bytes[6 * PAGE] == 255
    until(lambda: len(errors) >= 2)
    assert {error.status for error in errors} == {LOST}
    """
    )


def test_many_threads_can_fail_concurrently(run):
    run(
        WATCH
        + """
    node = Node(); r = node.region(pages=200)
    with running(node) as manager:
        watching()
        _native.region_close(1)
        assert helper.touch(r.address, 200, PAGE, 0, 200, 1, 65536) == 200 * 255
        until(lambda: len({error.thread for error in errors}) == 200)
        until(lambda: helper.touch(r.address, 1, PAGE, 0, 1, 0, 0) == 255)
    """
    )


def test_the_process_ends_if_too_many_threads_fail(run):
    ended = run(
        """
        node = Node(); r = node.region(pages=500)
        with running(node, worker={"error_pause_ns": 20_000_000_000}) as manager:
            _native.region_close(1)
            helper.touch(r.address, 500, PAGE, 0, 500, 1, 65536)
        """,
        status=-7,
    )
    assert ended.stderr.startswith("dsm: cannot report that a page is unavailable: too many threads")


def test_a_closed_region_never_reads_as_zeros(run):
    run(
        WATCH
        + """
    node = Node(); r = node.region(pages=64)
    with running(node) as manager:
        r.frames[:] = 1
        watching()
        _native.region_close(1)
        for _ in range(20):
            assert helper.touch(r.address, 64, PAGE, 0, 8, 0, 0) == 8 * 64 * 255
    """
    )


@pytest.mark.parametrize("shift", [12, 16])
def test_a_thread_that_gets_a_page_sees_its_frame_even_if_another_thread_failed(run, shift):
    run(f"""
    node = Node(); r = node.region(pages=8, shift={shift})
    with running(node, silent=[3], worker={{"error_pause_ns": 0}}) as manager:
        r.frames[:] = 1
        address = r.address + (3 << {shift}) + (1 << {shift}) - PAGE
        def touch():
            found.append(helper.touch(address, 1, PAGE, 0, 1, 0, 0))
        found, threads = [], [threading.Thread(target=touch) for _ in range(2)]
        for count, thread in enumerate(threads, 1):
            thread.start()
            until(lambda: manager.held() == count)
        manager.release_first(4)
        until(lambda: found == [255])
        manager.grant(1, 3, 1, _native.WRITE)
        manager.release(0)
        for thread in threads:
            thread.join()
        assert found == [255, 1]
        helper.touch(address, 1, PAGE, 1, 1, 0, 0)
        r.bytes[3 << {shift}] = 7
        error = _native.error_take()
        assert error.page == 3
        _native.error_raised(error)
        assert r.applied()[3] == _native.WRITE and r.frames[3 << {shift}] == 7 and manager.log()[2:] == []
    """)


def test_a_page_that_was_granted_meanwhile_is_not_poisoned(run):
    run("""
    node = Node(); r = node.region(pages=8)
    with running(node, silent=[3], worker={"error_pause_ns": 0}) as manager:
        r.frames[:] = 1
        found = []
        def touch():
            found.append(helper.touch(r.address + 3 * PAGE, 1, PAGE, 0, 1, 0, 0))
        thread = threading.Thread(target=touch)
        thread.start()
        until(lambda: manager.held() == 1)
        manager.grant(1, 3, 1, _native.WRITE)
        r.bytes[3 * PAGE] = 5
        manager.release(4)
        thread.join()
        r.bytes[3 * PAGE + 1] = 6
        assert found == [5] and list(r.frames[3 * PAGE : 3 * PAGE + 3]) == [5, 6, 1]
        assert _native.error_take() is None
    """)


def test_poison_is_removed_when_the_page_is_granted(run):
    run("""
    node = Node(); r = node.region(pages=8)
    with running(node, refuse={"3": 4}, worker={"error_pause_ns": 0, "map_limit": 32}) as manager:
        r.frames[:] = 1
        assert helper.touch(r.address + 3 * PAGE, 1, PAGE, 0, 1, 0, 0) == 255
        manager.grant(1, 0, 8, _native.READ)
        for level in (_native.READ, _native.NONE):
            _native.region_apply(1, 0, 8)
            assert (r.bytes == 1).all() and (r.applied() == _native.READ).all()
            manager.lower(1, 0, 8, level)
            assert (r.applied() == level).all()
        assert helper.touch(r.address + 3 * PAGE, 1, PAGE, 0, 1, 0, 0) == 255
        manager.grant(1, 4, 1, _native.READ)
        assert r.bytes[4 * PAGE] == 1
        manager.lower(1, 0, 8, _native.NONE)  # next to a poisoned page
        manager.grant(1, 3, 1, _native.WRITE)
        _native.region_apply(1, 3, 1)
        assert r.bytes[3 * PAGE] == 1
        while (error := _native.error_take()) is not None:
            _native.error_raised(error)
        assert r.applied()[3] == _native.WRITE
    """)


def test_all_regions_close_when_any_thread_notices_the_death_of_the_manager(run):
    run(
        WATCH
        + """
    node = Node(); r = node.region(pages=8)
    manager = node.manager()
    # The service thread spins all the time, so it does not learn from its sleep that the manager died.
    node.worker(manager, spin_ns=10_000_000_000)
    watching()
    r.bytes[:] = 1
    manager.lower(1, 0, 1, _native.READ)
    helper.set_clock(time.monotonic_ns())  # stops what the service thread does once a second
    manager.kill()
    assert _native.lib.dsm_worker_lost()
    until(lambda: _native.lib.dsm_region_closed_end(r.address), what="it is closed")
    helper.set_clock(0)
    assert r.bytes[0] == 255
    """,
        preload=True,
    )
