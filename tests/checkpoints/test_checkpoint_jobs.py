"""Jobs save checkpoints and resume from them."""

import os
import re
import shutil
import sys
import textwrap
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from dsm.system.files.checkpoint_directory import CheckpointDirectory
from dsm.system.files.checkpoint_manifest import read_manifest
from helpers.commands import CommandProcess
from helpers.terminal import Terminal

TESTS = Path(__file__).parents[1]
EVERYTHING = TESTS / "checkpoints/everything.py"
STORED = TESTS / "vectors/checkpoint_v1"
RUN = ("-m", "dsm", "run", "--checkpoint", "saved", "--every", "0", "--resume", "--timeout", "100")
TWO_NODES = (*RUN, "-n", "2", "--nodes", "2")


@pytest.fixture
def python(tmp_path):
    def run(*words, program=None, status=0, **environment):
        if program:
            (tmp_path / "program.py").write_text("import os, dsm, numpy as np\n" + textwrap.dedent(program))
            words = (*words, "program.py")
        job = CommandProcess([sys.executable, *words], tmp_path, environment)
        try:
            assert job.status() == status, job.stderr
        finally:
            job.stop()
        return job

    return run


def test_everything_is_restored_on_fewer_nodes_with_only_variables(python, tmp_path):
    python(*TWO_NODES, EVERYTHING)
    assert '"version":1,' in next(tmp_path.glob("saved/*/manifest.json")).read_text()
    assert python(EVERYTHING, DSM_CHECKPOINT="saved", DSM_RESUME="1").stdout == "checked step 7\n"


@pytest.mark.usefixtures("forked_commands")
def test_a_stored_checkpoint_of_version_1_is_restored(python, tmp_path):
    shutil.copytree(STORED, tmp_path / "saved")
    assert python(*TWO_NODES, "--replicas", "1", EVERYTHING).stdout == "checked step 7\n"


@pytest.mark.usefixtures("forked_commands")
@pytest.mark.parametrize("is_stored", [False, True], ids=["new", "stored"])
def test_objects_aligned_rows_and_extension_dtypes_are_restored(python, tmp_path, is_stored):
    pytest.importorskip("ml_dtypes")
    program = TESTS / "checkpoints/version_2.py"
    if is_stored:
        shutil.copytree(TESTS / "vectors/checkpoint_v2", tmp_path / "saved")
    else:
        python(*TWO_NODES, program)
    assert [it.version for it in read_manifest(tmp_path / "saved/dsm-000001").regions] == [2, 2, 2]
    assert python(*TWO_NODES, program).stdout.count("checked") == 2


def test_a_store_to_a_frame_of_a_released_checkpoint_writes_only_its_row(python, tmp_path):
    pytest.importorskip("pandas", minversion="3")
    shutil.copytree(TESTS / "vectors/checkpoint_v2_frames", tmp_path / "saved")
    job = python(*TWO_NODES, TESTS / "checkpoints/frames.py")
    assert job.stdout.count("checked") == 2 and "Warning" not in job.stderr


@pytest.mark.usefixtures("forked_commands")
def test_a_second_job_cannot_use_the_directory(python, tmp_path):
    directory = CheckpointDirectory(str(tmp_path / "saved"))
    directory.open(resume=False)
    try:
        assert "another job is using it" in python(*RUN, EVERYTHING, status=2).stderr
    finally:
        directory.unlock()


@pytest.mark.usefixtures("forked_commands")
def test_foreign_and_damaged_checkpoints_are_refused(python, tmp_path):
    shutil.copytree(STORED, tmp_path / "saved")
    program = """
        def attach():
            try:
                print(dsm.attach().step)
            except dsm.UsageError as error:
                print(error)

        attach()
        os.environ["DSM_RESUME"] = "force"
        path = "saved/dsm-000001/region-0.npy"
        intact = np.fromfile(path, "u1")
        for contents in (intact[:-1], ~intact, intact):
            contents.tofile(path)
            attach()
    """
    foreign, truncated, changed, repaired = python(*RUN, program=program).stdout.splitlines()
    assert "saved by everything.py, not program.py" in foreign
    assert "region-0.npy has 223 bytes instead of 224" in truncated
    assert "region-0.npy ('addresses') does not match its checksum" in changed
    assert repaired == "7"


@pytest.mark.usefixtures("forked_commands")
def test_failed_steps_leave_the_previous_checkpoint(python, tmp_path):
    program = """
        import resource
        node = dsm.attach()
        a = node.array("a", 600_000)
        a[node.rank :: 2] = 1
        node.step = 1
        if os.fork() == 0:
            node.step = 9  # a child is not a rank
            os._exit(0)
        os.wait()
        a[node.rank :: 2] = 2
        if node.rank == 1:
            resource.setrlimit(resource.RLIMIT_FSIZE, (4096, 4096))
        node.step = 2
        for wrong in ("node.step = node.rank", "node.barrier()" if node.rank else "node.step = 3"):
            try:
                exec(wrong)
            except dsm.UsageError as error:
                print(error)
    """
    job = python(*RUN, "-n", "2", program=program)
    assert job.stderr.count("RuntimeWarning: cannot save step 2") == 1
    assert job.stdout.count("rank 0 assigned 0, but rank 1 assigned 1") == 2
    assert job.stdout.count("with DSM_CHECKPOINT; rank 1 called barrier()") == 2
    assert sorted(os.listdir(tmp_path / "saved")) == ["dsm-000001", "dsm.lock"]
    assert read_manifest(tmp_path / "saved/dsm-000001").step == 1
    assert np.array_equal(np.load(tmp_path / "saved/dsm-000001/region-0.npy"), np.ones(600_000))


def test_a_terminal_shows_one_bar_and_few_lines(python, tmp_path):
    program = """
        from dsm.worker.checkpoints import schedule
        from dsm.worker.runtime import progress
        schedule._QUIET_S, progress._DELAY_S, progress._INTERVAL_S = 1000, 1000, 0
        node = dsm.attach()
        node.array("a", 2**20, fill=1)
        for _ in range(3):
            node.step += 1
    """
    assert python(*TWO_NODES, program=program).stderr.count("step") == 1  # "starting at step 0"
    with closing(Terminal()) as terminal:
        job = CommandProcess([sys.executable, *TWO_NODES, "program.py"], tmp_path, {}, stderr=terminal.theirs)
        assert job.status() == 0
        halfway = re.findall(r"([a-z]+ step \d) \[#{10} {10}] 4 MiB of 8 MiB", terminal.shown)
        resumed, saved, rest = terminal.lines
    assert halfway == ["checking step 3", "restoring step 3", "saving step 4"]
    assert re.fullmatch(r"\[0] dsm: resuming at step 3 from \S+ \(restored 8 MiB in .*s\)", resumed)
    assert re.fullmatch(r"\[0] dsm: saved step 4 in \S+ \(8 MiB in .*s\)", saved)
    assert rest in ("", "\x1b[K")


def test_sparse_and_loaded_arrays_need_not_fit_into_memory(python, tmp_path):
    np.save(tmp_path / "input.npy", np.ones(5_000_001))
    program = """
        node = dsm.attach()
        sparse, loaded = node.array("sparse", 2**28 + 1, "u1"), node.load("input.npy", "loaded")
        filled = node.array("filled", 600_000, "u1", fill=7)
        if node.rank == 0:
            sparse[:: 2**25] += 1
            loaded[-1] += 1
        node.step += 1
        if node.rank == 0:
            print(sparse[:: 2**24].sum(), loaded.sum(), filled.min())
    """
    assert python(*RUN, "--memory", "16M", program=program).stdout == "9 5000002.0 7\n"
    resumed = python(*TWO_NODES, "--memory", "16M", program=program)
    assert resumed.stdout == "18 5000003.0 7\n"


def test_missing_and_overlapping_assignments_are_reported_while_the_job_runs(python):
    program = """
        import threading
        from dsm.worker.checkpoints import schedule

        def watch():
            print(next(line for line in messages if "waiting" in line))
            try:
                node.step = 2
            except dsm.UsageError as error:
                print(error)
            node.barrier("elsewhere")

        schedule._REMINDER_S = 0
        reader, writer = os.pipe()
        os.dup2(writer, 2)
        node, messages = dsm.attach(), open(reader)
        if node.rank == 0:
            print(next(line for line in messages if "due" in line))
            threading.Thread(target=watch).start()
        else:
            node.barrier("elsewhere")
        node.step = 1
    """
    output = python(*RUN, "-n", "2", program=program).stdout
    assert "rank 0 has not assigned node.step yet" in output
    assert "node.step = 1 is still waiting for other ranks" in output
    assert "another assignment is in progress" in output


@pytest.mark.usefixtures("forked_commands")
def test_an_assignment_fails_once_all_other_ranks_are_blocked_elsewhere(python):
    program = """
        from dsm.worker.checkpoints import deadlock

        def check_and_count(*arguments, check=deadlock.check_progress):
            check(*arguments)
            checks[0] += 1

        deadlock.check_progress = check_and_count
        node = dsm.attach()
        checks = node.array("checks", 1, consistency="sequential")
        while node.rank == 0 and checks[0] < 8:  # a slow rank is no deadlock
            pass
        node.step = 1
        try:
            if node.rank == 0:
                node.step = 2
        except dsm.UsageError as error:
            print(error)
        node.barrier("elsewhere")
    """
    job = python(*TWO_NODES, program=program, DSM_DEADLOCK_TIMEOUT="0.1")
    assert "cannot set node.step: rank 1 is waiting for barrier 'elsewhere' instead" in job.stdout


def test_the_example_is_killed_and_resumed_on_more_nodes(python, tmp_path):
    pytest.importorskip("matplotlib")
    example = ("--memory", "16M", "--spill", ".", TESTS.parent / "examples/factorize.py", "--window", "7")
    first = CommandProcess([sys.executable, *RUN, *example, "--steps", "1000"], tmp_path, {})
    try:
        first.wait_stdout("step 2 of")
    finally:
        first.stop()
    with open(tmp_path / "saved/dsm.lock", "r+") as lock:
        os.lockf(lock.fileno(), os.F_LOCK, 0)  # waits until the worker has died too
    step = read_manifest(max(tmp_path.glob("saved/dsm-0*"))).step
    assert step >= 2
    second = python(*TWO_NODES, "--every", "1h", *example, "--steps", str(step + 1), "--check")
    assert second.stdout.startswith(f"step {step + 1} of")
    assert "checked: " in second.stdout
    assert read_manifest(max(tmp_path.glob("saved/dsm-0*"))).step == step


@pytest.mark.usefixtures("forked_commands")
def test_an_array_keeps_its_writer(python):
    program = """
        node = dsm.attach()
        if node.step == 0:
            node.from_array("a", np.ones(2**19), writer=1, consistency="bounded", max_staleness=1)
            node.step = 1
        a = node.open("a")
        assert a.all() and a.flags.writeable == (node.rank == 1)
    """
    for _ in range(2):
        python(*RUN, "-n", "2", program=program)
    assert "'a' has writer=1" in python("program.py", DSM_CHECKPOINT="saved", DSM_RESUME="1", status=1).stderr


def test_bytes_lost_at_a_border_leave_the_previous_checkpoint(python, tmp_path):
    program = """
        from unittest import mock
        node = dsm.attach()
        node.array("a", 600_000, fill=1)
        node.step = 1
        # Lose one item: before the block with the border, before the border, and after it.
        for step, rank, offset in ((2, 0, 2**21 - 8), (3, 1, 2**21 + 120), (4, 1, 2**21 + 128)):
            def fsync(fd):
                if node.rank == rank and os.fstat(fd).st_size > offset:
                    os.pwrite(fd, bytes(8), offset)
            with mock.patch("os.fsync", fsync):
                node.step = step
    """
    job = python(*RUN, "-n", "2", program=program)
    assert job.stderr.count("region-0.npy ('a') does not contain the bytes that were saved") == 3
    assert sorted(os.listdir(tmp_path / "saved")) == ["dsm-000001", "dsm.lock"]


def test_a_job_warns_and_saves_on_a_file_system_without_locks(python, tmp_path):
    program = """
        import errno
        from unittest import mock
        with mock.patch("fcntl.lockf", side_effect=OSError(errno.ENOSYS, "no locks")):
            dsm.attach().step = 1
    """
    assert python(*RUN, program=program).stderr.count("its file system has no locks") == 1
    assert read_manifest(tmp_path / "saved/dsm-000001").step == 1


@pytest.mark.usefixtures("forked_commands")
def test_a_huge_sparse_array_with_replicas_is_saved_and_restored_without_reading_it(python):
    program = """
        node = dsm.attach()
        huge = node.array("huge", 2**38 + 1, "u1", page_size=4096)
        places = [5, 2**36 - 1, 2**37, 3 * 2**36 + 2**21, 2**38]
        for place in places[node.rank :: node.size]:
            huge[place] += 1
        node.step += 1
        assert node.statistics().memory_used < 64 << 20
        if node.rank == 0:
            print(sum(int(huge[place]) for place in places))
    """
    assert python(*TWO_NODES, "--replicas", "1", program=program).stdout == "5\n"
    assert python(*RUN, program=program).stdout == "10\n"
