"""A node's memory limit, and its target while memory is short."""

from types import SimpleNamespace

from dsm.manager.events import Event
from dsm.manager.eviction.memory_limit import MemoryLimit, MemoryWatch
from dsm.protocol.wire.monitoring.status import MemoryStatus
from dsm.system.capacity import Capacity

MIB = 1 << 20
CAPACITY = Capacity(2000 * MIB)


def using_800(setting=1000 * MIB, capacity=CAPACITY):
    return MemoryLimit(setting, capacity, lambda: 800 * MIB)


def test_only_the_default_is_divided():
    default, explicit = using_800(None), using_800()
    default.divide(2, 3)
    explicit.divide(2, 3)
    assert (default.limit, explicit.limit) == (CAPACITY.share(2, 3), 1000 * MIB)


def test_stalls_lower_the_target_until_they_end():
    memory_limit, targets = using_800(), []
    memory_limit.on_change.subscribe(lambda: targets.append(memory_limit.target // MIB))
    for stalled in [0.5] * 5 + [0.01] * 8:
        memory_limit.observe(500 * MIB, stalled)
        assert memory_limit.limit == 1000 * MIB
    assert targets == [600, 400, 200, 300, 400, 500, 600, 700, 1000]


def test_stalls_are_ignored_while_most_memory_is_available():
    memory_limit = using_800()
    memory_limit.observe(1100 * MIB, 1.0)
    assert memory_limit.target == memory_limit.limit


def test_nodes_make_room_for_other_programs_in_equal_parts():
    memory_limit = using_800()
    memory_limit.divide(2, 1)
    memory_limit.observe(20 * MIB, 0.0)
    assert memory_limit.target == 760 * MIB


def test_a_node_without_a_limit_never_shrinks():
    memory_limit = using_800(0)
    memory_limit.observe(0, 1.0)
    assert memory_limit.target > CAPACITY.total
    assert memory_limit.status() == MemoryStatus(800 * MIB, 0, 0)


def test_only_new_stalls_in_the_pressure_file_count(tmp_path):
    (tmp_path / "memory.current").write_text(str(1500 * MIB))
    (tmp_path / "memory.pressure").write_text("some avg10=0.00 total=70000000")
    memory_limit, timers = using_800(capacity=Capacity(2000 * MIB, str(tmp_path), str(tmp_path))), []
    members = SimpleNamespace(on=lambda *_: None, on_adopted=Event(), on_node_lost=Event())
    MemoryWatch(memory_limit, members, [], lambda _, call: timers.append(call))
    assert memory_limit.target == 1000 * MIB
    (tmp_path / "memory.pressure").write_text("some avg10=0.00 total=170000000")
    timers.pop()()
    assert memory_limit.target == 600 * MIB
