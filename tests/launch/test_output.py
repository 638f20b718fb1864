"""The output of `dsm run` in a pipe or file."""

import fcntl
import os
import subprocess


def test_lines_stay_whole_if_both_streams_share_a_full_pipe(launch):
    ours, theirs = os.pipe()
    fcntl.fcntl(theirs, fcntl.F_SETPIPE_SZ, 4096)
    program = """
        for _ in range(20):
            os.write(1, (b"ab"[rank : rank + 1] * 70 + b"\\n") * 300)
            os.write(2, (b"XY"[rank : rank + 1] * 70 + b"\\n") * 300)
    """
    run = launch("-n", 2, program=program, stdout=theirs, stderr=theirs)
    os.close(theirs)
    with open(ours, "rb", buffering=0) as pipe:
        lines = b"".join(iter(lambda: pipe.read(64), b"")).splitlines()
    assert run.status() == 0
    assert sorted(lines) == [letter * 70 for letter in (b"X", b"Y", b"a", b"b") for _ in range(6000)]


def test_a_progress_bar_appears_while_it_runs_but_other_unfinished_lines_wait(launch):
    program = """
        if rank == 0:
            os.write(1, b"a row\\r")
            os.write(2, b"\\r 10%|#  |")
            sys.stdin.readline()
            os.write(2, b"\\r 50%|## |")
            sys.stdin.readline()
            os.write(1, b"\\n")
    """
    run = launch("-n", 2, "--timeout", 30, program=program, stdin=subprocess.PIPE, bufsize=0)
    with run.process.stdin as keys:
        for bar in ("10%", "50%"):
            run.wait_stderr(bar)
            assert run.stdout == ""
            keys.write(b"\n")
    assert (run.status(), run.stdout) == (0, "a row\n")
