"""The memory and processors of the machine or cgroup, read from imitations of the kernel's files."""

import os

import pytest

from dsm.system.capacity import Capacity, find_capacity, processor_count

MIB = 1 << 20


def write(directory, **files):
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (directory / name.replace("_", ".", 1)).write_text(f"{text}\n")


def find(tmp_path, cgroup, root="/"):
    """Return the capacity of a process whose cgroups are mounted at ``v 1`` and ``v2``."""
    mounts = (
        f"40 36 0:36 {root} {tmp_path}/v\\0401 rw shared:9 - cgroup cgroup rw,cpu,memory\n"
        f"46 36 0:42 {root} {tmp_path}/v2 rw - cgroup2 cgroup2 rw,memory_recursiveprot"
    )
    write(tmp_path / "self", cgroup=cgroup, mountinfo=mounts)
    return find_capacity(str(tmp_path))


def test_the_machine_counts_if_no_cgroup_has_a_limit(tmp_path):
    write(tmp_path / "v2/a", memory_max="max")
    write(tmp_path, memory_max=1, meminfo="MemAvailable:   2048 kB")  # above the mount point
    found = find(tmp_path, "0::/a")
    assert (found.cgroup, found.cgroup_id(), found.available(), found.stalled_s()) == ("", 0, 2 * MIB, None)


@pytest.mark.parametrize("file", ["memory_max", "memory_high"])
def test_the_lowest_limit_of_any_ancestor_counts(tmp_path, file):
    write(tmp_path / "v2/a/b", memory_max=5 * MIB)
    write(tmp_path / "v2/a", **{file: 3 * MIB})
    write(tmp_path / "v2", memory_max=9 * MIB)
    assert find(tmp_path, "0::/a/b")[:2] == (3 * MIB, f"{tmp_path}/v2/a")


def test_a_container_may_see_only_part_of_the_hierarchy(tmp_path):
    write(tmp_path / "v 1/job", memory_limit_in_bytes=5 * MIB)
    assert find(tmp_path, "4:cpu,memory:/docker/x/job\n0::/", "/docker/x").total == 5 * MIB


@pytest.mark.parametrize(("path", "root"), [("/", "/../.."), ("/ours", "/.."), ("/../ours", "/../..")])
@pytest.mark.parametrize(("mount", "controller"), [("v2", "0:"), ("v 1", "4:memory")])
def test_a_cgroup_namespace_may_keep_the_mount_of_the_host(tmp_path, path, root, mount, controller):
    write(tmp_path / mount / "a/ours", memory_max=MIB, cgroup_procs=f"{os.getpid()}0")
    write(tmp_path / mount / "b/ours", cgroup_procs=f"0\n{os.getpid()}")
    write(tmp_path / mount / "b", memory_max=3 * MIB)
    assert find(tmp_path, f"{controller}:{path}", root).total == 3 * MIB


def test_the_mount_of_another_cgroup_does_not_count(tmp_path):
    write(tmp_path / "v2", memory_max=MIB)
    assert find(tmp_path, "0::/job", "/../job").cgroup == ""


def test_version_1_reveals_the_limit_of_a_hidden_ancestor(tmp_path):
    write(tmp_path / "v 1", memory_limit_in_bytes=1 << 63, memory_stat=f"hierarchical_memory_limit {MIB}")
    assert find(tmp_path, "4:memory:/").total == MIB


def test_cached_files_count_as_available(tmp_path):
    stat = "shmem 900\nactive_file 30\ninactive_file 4"
    write(tmp_path / "v2", memory_max=MIB, memory_current=MIB - 100, memory_stat=stat)
    assert find(tmp_path, "0::/").available() == 134


def test_the_stalls_of_the_cgroup_take_precedence(tmp_path):
    write(tmp_path / "pressure", memory="some avg10=0.00 total=9000000\nfull avg10=0.00 total=1")
    write(tmp_path / "v2", memory_max=MIB)
    assert find(tmp_path, "0::/").stalled_s() == 9
    write(tmp_path / "v2", memory_pressure="some avg10=0.00 total=1500000\nfull avg10=0.00 total=1")
    assert find(tmp_path, "0::/").stalled_s() == 1.5


@pytest.mark.parametrize(("nodes", "workers", "mib"), [(1, 1, 1376), (2, 1, 656), (2, 4, 560), (1, 60, 400)])
def test_a_share_leaves_room_for_the_processes(nodes, workers, mib):
    assert Capacity(1600 * MIB).share(nodes, workers) == mib * MIB


def test_the_default_limit_lets_programs_use_the_machines_swap(tmp_path):
    (tmp_path / "meminfo").write_text(f"SwapTotal: {1 << 40} kB\n")
    capacity = find_capacity(str(tmp_path))
    assert capacity.share(1, 1) > capacity.total


def test_strict_overcommit_leaves_only_the_uncommitted_memory(tmp_path):
    (tmp_path / "sys/vm").mkdir(parents=True)
    (tmp_path / "sys/vm/overcommit_memory").write_text("2")
    (tmp_path / "sys/vm/user_reserve_kbytes").write_text(str(10 << 10))
    write(tmp_path, meminfo=f"CommitLimit: {900 << 10} kB\nCommitted_AS: {90 << 10} kB")
    found = find(tmp_path, "0::/")
    assert found.share(2, 1) == Capacity(800 * MIB).share(2, 1)
    write(tmp_path, meminfo=f"CommitLimit: {900 << 10} kB\nCommitted_AS: {880 << 10} kB")
    assert found.available() == 10 * MIB


@pytest.mark.parametrize(
    ("outer", "inner", "expected"),
    [(None, None, 64), (None, 4, 4), (3, 8, 3), (8, 2.5, 3), (0.1, None, 1), (100, None, 64)],
)
@pytest.mark.parametrize("version", [1, 2])
def test_the_lowest_cpu_quota_limits_the_processors(tmp_path, monkeypatch, version, outer, inner, expected):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)))
    for path, processors in (("a", outer), ("a/b", inner)):
        quota = processors and int(processors * 50_000)
        if version == 1:
            write(tmp_path / "v 1" / path, cpu_cfs_quota_us=quota or -1, cpu_cfs_period_us=50_000)
        else:
            write(tmp_path / "v2" / path, cpu_max=f"{quota or 'max'} 50000")
    find(tmp_path, "5:cpuset:/c\n4:cpu,cpuacct:/a/b\n0::/" if version == 1 else "0::/a/b")
    assert processor_count(str(tmp_path)) == expected
