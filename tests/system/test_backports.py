"""Importing dsm supplies the system calls that a portable build of Python lacks."""

import subprocess
import sys

PROGRAM = """
import os, select, signal, subprocess
for name in ("memfd_create", "MFD_CLOEXEC", "pidfd_open", "P_PIDFD"):
    vars(os).pop(name, None)
vars(signal).pop("pidfd_send_signal", None)
from dsm.system.processes.pidfd import open_pidfd

file = os.memfd_create("pages", os.MFD_CLOEXEC)
print(os.write(file, b"abc"), os.get_inheritable(file))
child = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
process = open_pidfd(child.pid)
child.kill()
select.select([process], [], [])
print(-child.wait())
try:
    open_pidfd(child.pid)
except ProcessLookupError:
    print("gone")
"""


def test_memory_files_and_process_descriptors_work():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True)
    assert done.stdout == "3 False\n9\ngone\n", done.stderr
