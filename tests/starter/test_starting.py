"""The options of `dsm.start`, and the life of its job on one machine."""

import pytest

from helpers import engine_programs

RUN = ("-m", "dsm", "run", "-n", "3", "--nodes", "2")


def test_a_repeated_start_keeps_the_job_unless_its_options_differ(run):
    run(
        """
        before = dict(os.environ)
        node = dsm.start(workers=2)
        assert node.arrays() == {} and node.array("a", 1, fill=5) and dsm.attach() is node
        assert dsm.start(workers=2) is node and node.arrays()["a"].consistency == "release"
        with dsm.start(workers=3, nodes=3, consistency="sequential", memory="64M") as other:
            assert node.closed and other.parallel(lambda: other.node_id) == [0, 1, 2]
            other.parallel(lambda: other.rank == 2 and other.array("b", 1).sum())
            assert other.arrays()["b"].consistency == "sequential"
        assert dict(os.environ) == before
        """,
        None,
    )


def test_a_process_can_resume_the_checkpoint_of_its_earlier_job(run):
    run(
        """
        for first in 0, 3:
            with dsm.start(workers=2, nodes=2, checkpoint="saved", every=0, resume=True) as node:
                a = node.array("a", 2)
                assert node.step == first == a[1]
                for node.step in range(first, first + 3):
                    node.parallel_for(a, lambda rows: a[rows].fill(node.step + 1))
                node.step += 1
        dsm.start(workers=2).step = 1
        """,
        None,
    )


def test_a_bad_option_is_named_and_leaves_nothing_behind(run):
    run(
        """
        for options, message in [
            ({"workers": 0}, "workers is 0"),
            ({"workers": 1, "nodes": 2}, "workers is 1, which is too few"),
            ({"hosts": "a,,b"}, "a name is missing"),
            ({"memory": "much"}, "memory"),
            ({"consistency": "eventual"}, "consistency"),
            ({"worker": 2}, "no option 'worker'"),
        ]:
            with pytest.raises(dsm.UsageError, match=message):
                dsm.start(**options)
        with pytest.raises(dsm.UsageError, match="workers=4"):
            dsm.start(4)
        os.environ["DSM_SSH"] = "false"
        with pytest.raises(dsm.NodeLostError, match="cannot start on host absent"):
            dsm.start(hosts=["absent"])
        """,
        None,
    )


@pytest.mark.parametrize("launcher", [(), RUN], ids=["alone", "dsm run"])
def test_the_portable_script_runs_on_this_machine(run, launcher):
    done = run(engine_programs.SERIAL_SCRIPT, launcher=launcher)
    assert (done.stdout.split()[:2], done.stderr) == (["serial", "3"], "")


def test_the_exit_status_is_that_of_the_program(run):
    assert "KeyError" in run("raise KeyError", launcher=RUN, status=1).stderr
    assert "a second job" in run("node.close(), dsm.start()", launcher=RUN, status=1).stderr
    run("sys.exit(7)", status=7)


def test_output_arrives_before_the_call_returns_and_during_a_long_one(run):
    done = run("""
        import contextlib, io

        with contextlib.redirect_stdout(io.StringIO()) as cell:
            node.parallel(lambda: print("rank", node.rank))
        os.dup2(os.open("shown", os.O_WRONLY | os.O_CREAT), 2)

        def report():
            print("working", node.rank, file=sys.stderr)
            wait_until(lambda: open("shown").read().count("working") == 3)

        node.parallel(report)
        print(cell.getvalue(), end="")
    """)
    assert sorted(done.stdout.splitlines()) == ["rank 0", "rank 1", "rank 2"]


def test_idle_ranks_sleep(run):
    run("""
        time.sleep(0.5)
        before = node.parallel(time.process_time)
        time.sleep(2)
        assert max(np.subtract(node.parallel(time.process_time), before)) < 0.04
    """)


def test_a_forked_child_does_not_affect_the_job(run):
    run("""
        import multiprocessing

        a = node.array("a", 4, consistency="sequential")
        def child():
            a[:] = 1
            with pytest.raises(dsm.UsageError, match="child process"):
                node.parallel(int)
            node.close()
        process = multiprocessing.get_context("fork").Process(target=child)
        process.start(), process.join()
        assert process.exitcode == 0 and node.parallel(lambda: a.sum()) == [4] * 3
    """)


def test_the_race_check_names_the_line_and_fails_the_program(run):
    source = """
        a = node.array("a", 1, "u1")  # as a float, 0 to 2 and 2 to 3 would change different bytes
        def body():
            a[0] += 2**node.rank
        node.parallel(body)
    """
    assert "a[0] += 2**node.rank" in run(source, "workers=2, nodes=2, check_races=True", status=66).stderr


def test_a_profile_covers_all_ranks(run, tmp_path):
    source = """
        a = node.array("a", (2, 10), consistency="sequential")
        def body():
            for _ in range(300):
                a[node.rank] += 1
                node.barrier()
        node.parallel(body)
    """
    done = run(source, "workers=2, nodes=2, profile='out'")
    assert "script.py" in done.stderr and (tmp_path / "out" / "report.html").exists()


def test_the_serial_part_saves_and_resumes_checkpoints(run):
    source = """
        a = node.array("a", 3)
        print(node.step)
        for _ in range(2):
            node.parallel_for(3, lambda rows: np.add(a[rows], 1, out=a[rows]))
            node.step += 1
        assert (a == node.step).all()
    """
    options = "workers=3, nodes=2, checkpoint='saved', every='0.001', resume=True"
    assert run(source, options).stdout == "0\n" != run(source, options).stdout
