"""Faults that are served from the wanted table or by the manager."""

from __future__ import annotations

import pytest


def test_a_read_fault_maps_the_page_read_only(run):
    run("""
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            r.frames[:] = 7
            assert r.bytes[PAGE] == 7
            assert list(r.applied()[:4]) == [0, _native.READ, 0, 0]
            [event] = manager.log()
            assert event[:5] == [0, 0, _native.OP_FAULT_READ, 1, 1] and event[7] != 0
            r.bytes[PAGE] = 8
            assert r.frames[PAGE] == 8 and r.applied()[1] == _native.WRITE
            assert [event[2] for event in manager.log()] == [_native.OP_FAULT_WRITE]
            counters, latency = manager.statistics()
            assert (counters["faults_read"], counters["faults_write"]) == (1, 1) and sum(latency) == 2
    """)


def test_a_write_to_an_absent_page_asks_the_manager_once(run):
    run("""
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            r.bytes[3 * PAGE + 5] = 1
            assert [event[2:5] for event in manager.log()] == [[_native.OP_FAULT_WRITE, 1, 3]]
            assert r.frames[3 * PAGE + 5] == 1
    """)


def test_a_granted_run_is_mapped_by_one_fault(run):
    run("""
        node = Node(); r = node.region(pages=64)
        with running(node, around=32) as manager:
            assert r.bytes[8 * PAGE] == 0
            assert list(r.applied()) == [0] * 8 + [_native.READ] * 32 + [0] * 24
            assert r.bytes[8 * PAGE : 40 * PAGE].sum() == 0
            counters, _ = manager.statistics()
            assert (counters["faults_read"], counters["faults_local"], counters["mprotects"]) == (1, 0, 1)
    """)


def test_a_page_that_is_already_wanted_is_mapped_without_the_manager(run):
    run("""
        node = Node(); r = node.region(pages=64)
        with running(node) as manager:
            manager.grant(1, 10, 20, _native.WRITE)
            r.bytes[15 * PAGE] = 1
            assert list(r.applied()) == [0] * 15 + [_native.WRITE] * 15 + [0] * 34
            assert manager.log() == []
            counters, _ = manager.statistics()
            assert counters["faults_local"] == 1 and counters["faults_write"] == 0
    """)


def test_a_scan_maps_new_frames_in_shorter_runs_than_existing_ones(run):
    run("""
        node = Node(); r = node.region(pages=2048)
        with running(node) as manager:
            r.frames[: 16 * PAGE] = r.frames[1008 * PAGE : 1025 * PAGE] = 1
            manager.grant(1, 0, 2048, _native.WRITE)
            r.bytes[16 * PAGE] = 1
            assert np.count_nonzero(r.applied()) * PAGE == 512 << 10
            r.bytes[1024 * PAGE] = 1
            assert np.count_nonzero(r.applied()[1024:]) * PAGE == 4 << 20
    """)


def test_one_access_can_cross_a_page_border(run):
    run("""
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            word = ctypes.c_uint64.from_address(r.address + 2 * PAGE - 4)
            word.value = 0x1122334455667788
            assert bytes(r.frames[2 * PAGE - 4 : 2 * PAGE + 4]) == bytes.fromhex("8877665544332211")
    """)


@pytest.mark.parametrize("shift", [16, 21])
def test_large_pages_are_mapped_as_a_whole(run, shift):
    run(f"""
        node = Node(); r = node.region(pages=4, shift={shift})
        with running(node) as manager:
            r.bytes[2 << {shift}] = 1
            r.bytes[(3 << {shift}) - 1] = 2
            assert list(r.applied()) == [0, 0, _native.WRITE, 0]
            assert [event[4] for event in manager.log()] == [2]
            manager.lower(1, 0, 4, _native.READ)
            assert r.bytes[(3 << {shift}) - 1] == 2 and manager.log() == []
            r.bytes[(2 << {shift}) + 5000] = 3
            assert [event[2] for event in manager.log()] == [_native.OP_FAULT_WRITE]
    """)


@pytest.mark.parametrize("apart", [0, 1])
def test_sixteen_threads_can_fault_concurrently(run, apart):
    run(f"""
        node = Node(); r = node.region(pages=512)
        with running(node, around=4) as manager:
            r.frames[:] = 1
            assert helper.touch(r.address, 512, PAGE, 0, 16, {apart}, 0) == {512 if apart else 512 * 16}
            helper.touch(r.address, 512, PAGE, 1, 16, {apart}, 0)
            assert (r.applied() == _native.WRITE).all()
            assert (r.frames[::PAGE] != 1).sum() >= 480
    """)


def test_more_threads_than_slots_can_fault(run):
    run("""
        node = Node(); r = node.region(pages=400)
        with running(node) as manager:
            r.frames[:] = 1
            assert helper.touch(r.address, 400, PAGE, 0, 400, 1, 65536) == 400
    """)


def test_a_fault_preserves_errno_and_works_on_small_stacks(run):
    run("""
        node = Node(); r = node.region(pages=64)
        with running(node) as manager:
            assert helper.errno_after(r.address) == 77
            helper.touch(r.address + 8 * PAGE, 8, PAGE, 1, 2, 1, 32768)
            for i, size in enumerate([8192, 16384, 65536]):
                helper.touch_on_alternate_stack(r.address + (20 + i) * PAGE, size)
            assert list(r.frames[20 * PAGE : 23 * PAGE : PAGE]) == [1, 1, 1]
    """)


def test_a_grant_that_was_revoked_before_it_was_applied_is_not_applied(run):
    run("""
        def late(self):
            # Twice, revoke the page before the thread learns of the grant.  The third grant stays.
            def fault(worker, slot, op, number, page, rounds=[0]):
                self.tables[number].raise_(page, 1, _native.WRITE)
                rounds[0] += 1
                if rounds[0] <= 2:
                    self.wait_until_revoked(self.tables[number].lower(page, 1, rounds[0] - 1))
                self.control_block.complete(worker, slot, 0)
            self.fault = fault
            self.run()

        node = Node(); r = node.region(pages=4)
        manager = node.manager(late)
        node.worker(manager)
        r.bytes[0] = 5
        assert len(manager.log()) == 3 and r.frames[0] == 5
        manager.close()
    """)


def test_applying_a_range_maps_each_page_as_wanted(run):
    run("""
        node = Node(); r = node.region(pages=64)
        with running(node) as manager:
            grant = manager.grant
            grant(1, 0, 20, _native.READ)
            grant(1, 10, 4, _native.WRITE)
            grant(1, 30, 10, _native.WRITE)
            levels = [1] * 10 + [3] * 4 + [1] * 6 + [0] * 10 + [3] * 10 + [0] * 24
            _native.region_apply(1, 0, 64)
            assert list(r.applied()) == levels
            assert manager.statistics()[0]["mprotects"] == 6
            _native.region_apply(1, 5, 10, 1)
            pinned = [64 if 5 <= page < 15 else 0 for page in range(64)]
            assert list(r.applied()) == [level | pin for level, pin in zip(levels, pinned)]
            r.bytes[12 * PAGE] = 1; r.bytes[9 * PAGE]; r.bytes[39 * PAGE] = 1
            assert manager.log() == []
    """)
