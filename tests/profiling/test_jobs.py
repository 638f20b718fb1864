"""How a profile starts and ends, and what it records of a real job."""

import os
import signal
import subprocess
import sys

import pytest

from helpers.waiting import wait_until

FILES = ["report.html", "summary.json", "trace.json"]
PYTHON = [sys.executable]
#: Rank 0 waits at the second barrier, which rank 1 never reaches.
STUCK = """
node = dsm.attach()
node.barrier()
if node.rank:
    time.sleep(0.6)
    {}
    signal.pause()
node.barrier()  # stuck
"""


def seconds_at(summary, text, activity):
    return sum(it["seconds"][activity] for it in summary["lines"] if text in it["text"])


def test_a_job_that_hardly_waits_gets_no_advice(profile):
    job = profile(code="node = dsm.attach(); node.step = 7 + node.rank; time.sleep(0.5); print('result')")
    summary = job.summary()
    assert summary["is_small"] and not summary["findings"]
    assert [(it["rank"], it["node"], it["step"]) for it in summary["ranks"]] == [(0, 0, 7), (1, 1, 8)]
    assert seconds_at(summary, "sleep", "computing") > 0.3
    assert "dsm's share is small" in job.stderr and "try:" not in job.stderr
    assert job.stdout == "result\n" * 2
    assert sorted(os.listdir(job.directory)) == FILES


@pytest.mark.parametrize(
    ("action", "status"), [("1 / 0", 1), ("os.kill(os.getpid(), 9)", 137), ("print('up')", 130)]
)
def test_a_failed_or_interrupted_job_shows_who_was_missing(profile, action, status):
    job = profile(code=STUCK.format(action))
    if status == 130:
        job.wait_stdout("up")
        job.process.send_signal(signal.SIGINT)
    (stuck,) = [it for it in job.summary(status)["findings"] if "# stuck" in it["text"]]
    assert stuck["explanation"] == "waiting for rank 1, which has not arrived"
    assert job.stderr.count("on 2 ranks") == 1


def test_a_lost_node_is_mentioned(profile):
    job = profile(code=STUCK.format("os.kill(node._attachment.attached.manager_pid, 9)"))
    assert job.status() != 0
    assert "The last seconds of node 1" in job.stderr and "on 2 ranks" in job.stderr


def test_a_job_that_never_attaches_has_no_profile(profile):
    job = profile(code="")
    assert job.status() == 0 and "no rank called dsm.attach()" in job.stderr


@pytest.mark.parametrize(
    ("directory", "message"),
    [("program.py", "it is not a directory"), ("program.py/below", "Not a directory"), (" ", "is empty")],
)
def test_an_unusable_directory_is_refused_before_the_job_starts(profile, directory, message):
    job = profile("--profile", directory, code="print('ran')")
    assert (job.status(), job.stdout) == (2, "") and message in job.stderr


def test_the_summary_is_printed_even_if_the_files_cannot_be_written(profile):
    job = profile(code="dsm.attach(); os.mkdir('profile/trace.json')", launcher=PYTHON)
    assert job.status() == 0 and "on 1 rank" in job.stderr and "cannot write the profile" in job.stderr


@pytest.mark.parametrize("end", ["pass", "pool.terminate(); node.close()", "1 / 0"])
def test_without_a_launcher_the_main_process_prints_one_summary(profile, end):
    code = f"""
        import multiprocessing
        node = dsm.attach()
        os.chdir("/")
        def work(_):
            with node.lock("only"):
                time.sleep(0.1)
        pool = multiprocessing.get_context("fork").Pool(2)
        pool.map(work, range(4))
        {end}
    """
    job = profile(code=code, launcher=PYTHON)
    assert seconds_at(job.summary(int("/" in end)), "node.lock", "objects") > 0
    assert job.stderr.count("% computing") == 1


def test_the_manager_writes_the_files_of_a_killed_program(profile):
    job = profile(code="dsm.attach(); os.kill(os.getpid(), 9)", launcher=PYTHON)
    wait_until((job.directory / "report.html").exists, 60, "the report exists")
    assert len(job.summary(-9)["ranks"]) == 1


def test_each_kind_of_call_counts_as_its_activity(profile):
    code = """
        node = dsm.attach()
        a, counter = node.array("a", 1 << 18), node.atomic("n")
        threading.Thread(target=lambda it=node.event("idle"): it.wait(), daemon=True).start()
        node.prefetch(a)
        counter.fetch_add(1)
        node.allreduce(np.ones(1 << 18))
        node.save(f"{node.rank}.npy", a)
        node.step = 1
        time.sleep(0.6)
    """
    summary = profile("--checkpoint", "saved", "--every", "0", code=code).summary()
    activities = {"prefetch": "pages", "fetch_add": "objects", "allreduce": "barriers", "save": "checkpoints"}
    for text, activity in {**activities, "step": "checkpoints"}.items():
        assert seconds_at(summary, text, activity) > 0, text
    assert all(it["seconds"]["computing"] > 0.5 for it in summary["ranks"]), "the idle thread was counted"


def test_many_lines_and_destroyed_arrays_leave_the_files_small(profile):
    code = """
        node = dsm.attach()
        for number in range(100):
            node.array(f"scratch {number}", 8)[0] = 1
            node.destroy(f"scratch {number}")
        lock = node.lock("l")
        exec("with lock: pass\\n" * 3000)
    """
    job = profile(code=code, launcher=PYTHON)
    summary = job.summary()
    assert "scratch 0" in [it["name"] for it in summary["arrays"]]
    assert len(summary["arrays"]) <= 32 and len(summary["lines"]) <= 200
    assert sum(path.stat().st_size for path in job.directory.iterdir()) < 2 << 20


def test_off_is_not_a_directory(profile, tmp_path):
    job = profile(code="dsm.attach()", launcher=PYTHON, DSM_PROFILE="off")
    assert (job.status(), job.stderr) == (0, "") and not (tmp_path / "off").exists()


def test_each_line_and_array_has_its_bytes(profile):
    code = """
        node = dsm.attach()
        a, b = node.array("a", 1 << 20), node.array("b", (4096, 512))
        if node.rank == 0:
            a[:] = b[:] = 1
        node.barrier()
        if node.rank == 1:
            a.sum()
            node.take(b, np.arange(0, 4096, 16))
            node.prefetch(b)
        node.barrier()
    """
    summary = profile(code=code).summary()
    lines = {it["text"]: it["moved_bytes"] / 2**20 for it in summary["lines"] if it["moved_bytes"]}
    expected = {"a.sum()": 8, "node.take(b, np.arange(0, 4096, 16))": 1, "node.prefetch(b)": 16}
    assert lines == pytest.approx(expected, rel=0.1)
    arrays = {it["name"]: it["moved_bytes"] / 2**20 for it in summary["arrays"]}
    assert arrays == pytest.approx({"a": 8, "b": 17}, rel=0.1)


def test_a_profile_covers_only_its_sections(profile):
    code = """
        node = dsm.attach()
        a, lock = node.array("a", 1 << 20), node.lock("l")
        a[node.part(a)] = 1
        node.barrier()  # outside
        a.sum()  # outside
        section = node.profile()
        for _ in range(2):
            time.sleep(0.5)  # outside
            with section:
                with section:
                    node.barrier()  # nested
                with lock:
                    pass
        node.barrier()  # outside
    """
    job = profile("-n", "4", code=code)
    summary = job.summary()
    assert seconds_at(summary, "# nested", "barriers") > 0 and seconds_at(summary, "with lock", "objects") > 0
    assert not any("# outside" in it["text"] for it in summary["lines"])
    assert len(summary["ranks"]) == 4 and not any(it["moved_bytes"] for it in summary["arrays"])
    assert "only the blocks of node.profile()" in job.stderr


def test_a_section_of_one_rank_leaves_out_the_others(profile):
    job = profile(code="node = dsm.attach()\nif node.rank:\n    with node.profile(): time.sleep(0.1)")
    assert [it["rank"] for it in job.summary()["ranks"]] == [1]


def test_a_section_of_a_serial_program_covers_all_ranks(profile):
    code = """
        with dsm.start(workers=2, nodes=2) as node:
            node.parallel(lambda: node.barrier())  # outside
            with node.profile():
                node.parallel(lambda: node.barrier())  # inside
    """
    summary = profile(code=code, launcher=PYTHON).summary()
    assert len(summary["ranks"]) == 2 and seconds_at(summary, "# inside", "barriers") > 0
    assert not seconds_at(summary, "# outside", "barriers")


def test_a_section_does_nothing_without_a_profile(profile):
    job = profile(code="with dsm.attach().profile(): print('ran')", launcher=PYTHON, DSM_PROFILE="off")
    assert (job.status(), job.stdout, job.stderr) == (0, "ran\n", "")


def test_a_serial_scripts_section_has_its_own_lines_and_arrays(profile):
    code = """
        node = dsm.start(consistency="sequential")
        time.sleep(0.4)
        a, b = node.array((400, 400)), node.array((400, 400))
        def columns(part):
            for _ in range(30):
                a[:, part] += 1; b[:, part] += 1; node.barrier()
        with node.profile():
            node.parallel_for(a, columns, axis=1)
            time.sleep(0.4)
    """
    summary = profile(code=code).summary()
    serial = [it["line"] for it in summary["lines"] if it["seconds"]["idle"] > 0.2]
    names = sorted(it["name"] for it in summary["arrays"])
    assert serial == [11] and len(names) == 2 and all(it.startswith("(program.py:5") for it in names)
    assert any(it["line"] == 8 and it["moved_bytes"] for it in summary["findings"])


def test_a_script_may_have_a_name_that_is_not_utf_8(tmp_path):
    script = tmp_path / os.fsdecode(b"\xe9.py")
    script.write_text("import dsm; node = dsm.start(workers=2); print(node.parallel(len, node.array(3)))")
    assert subprocess.run([sys.executable, script], capture_output=True, timeout=60).stdout == b"[3, 3]\n"


def test_the_wait_at_a_prompt_is_no_finding(profile):
    code = """
        sys.ps1 = ">>> "
        node = dsm.start()
        exec(compile("node.parallel(int, 0); time.sleep(0.5)", "<cell>", "exec"))
        time.sleep(1.5)
    """
    findings = profile(code=code).summary()["findings"]
    assert [it["file"] for it in findings if it["cause"] == "serial part"] == ["<cell>"]
