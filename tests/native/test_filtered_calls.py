"""dsm works in containers whose seccomp filter refuses the system calls that it does not know."""

import subprocess
import sys

WITHOUT_EPOLL_PWAIT2 = """
import ctypes, errno, struct
LOAD, JUMP_IF_EQUAL, RETURN, FAIL, ALLOW = 0x20, 0x15, 0x06, 0x50000, 0x7FFF0000
SET_SECCOMP, SET_NO_NEW_PRIVS, FILTER, EPOLL_PWAIT2 = 22, 38, 2, 441
rules = [
    (LOAD, 0, 0, 0),
    (JUMP_IF_EQUAL, 0, 1, EPOLL_PWAIT2),
    (RETURN, 0, 0, FAIL | errno.EPERM),
    (RETURN, 0, 0, ALLOW),
]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
prctl = ctypes.CDLL(None).prctl
assert prctl(SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
assert prctl(SET_SECCOMP, FILTER, struct.pack("HP", len(rules), ctypes.addressof(code))) == 0

import dsm
print(dsm.attach().array(None, 3000, fill=1).sum())
"""


def test_a_manager_works_if_epoll_pwait2_is_not_permitted():
    done = subprocess.run([sys.executable, "-c", WITHOUT_EPOLL_PWAIT2], capture_output=True, text=True)
    assert done.stdout == "3000.0\n", done.stderr
