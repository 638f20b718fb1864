"""Run a command as on Linux 4.18: ``python -m helpers.old_kernel [--eperm] COMMAND...``.

A seccomp filter refuses newer system calls, flags and options.  With ``--eperm``, newer calls fail as in a
container whose filter does not know them.
"""

import ctypes
import errno
import os
import platform
import socket
import struct
import sys

_LOAD, _EQUALS, _AT_LEAST, _HAS_BITS, _RETURN = 0x20, 0x15, 0x35, 0x45, 0x06
_FAIL, _ALLOW = 0x50000, 0x7FFF0000
_SET_SECCOMP, _SET_NO_NEW_PRIVS, _MODE_FILTER = 22, 38, 2
_FIRST_NEW_CALL, _CLONE3 = 424, 435
#: The numbers of system calls on x86-64 and aarch64.
_CALLS = {
    "clone": (56, 220), "getsockopt": (55, 209), "madvise": (28, 233), "membarrier": (324, 283),
    "memfd_create": (319, 279), "mremap": (25, 216), "prctl": (157, 167), "sched_setattr": (314, 274),
    "seccomp": (317, 277), "setsockopt": (54, 208), "userfaultfd": (323, 282), "waitid": (247, 95),
    "copy_file_range": (326, 285), "preadv2": (327, 286), "pwritev2": (328, 287),
}  # fmt: skip


def _rule(error, *conditions):
    """Fail if all conditions hold.  Each is an offset in `struct seccomp_data`, a comparison and a value."""
    code = [(_RETURN, 0, 0, _FAIL | error)]
    for offset, comparison, value in reversed(conditions):
        code = [(_LOAD, 0, 0, offset), (comparison, 0, len(code), value & 0xFFFFFFFF), *code]
    return code


def _refuse(call, *arguments, error=errno.EINVAL):
    number = _CALLS[call][platform.machine() == "aarch64"]
    return _rule(error, (0, _EQUALS, number), *((16 + 8 * index, *test) for index, *test in arguments))


def _install(code):
    code = [*code, (_RETURN, 0, 0, _ALLOW)]
    buffer = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in code))
    prctl = ctypes.CDLL(None).prctl
    prctl.argtypes = [ctypes.c_int, ctypes.c_ulong, ctypes.c_char_p, ctypes.c_ulong, ctypes.c_ulong]
    assert prctl(_SET_NO_NEW_PRIVS, 1, None, 0, 0) == 0
    assert (
        prctl(_SET_SECCOMP, _MODE_FILTER, struct.pack("HP", len(code), ctypes.addressof(buffer)), 0, 0) == 0
    )


def imitate_old_kernel(error=errno.ENOSYS):
    """Restrict this thread and its future children.  Newer system calls fail with `error`."""
    code = [
        *_rule(errno.ENOSYS, (0, _EQUALS, _CLONE3)),  # after any other error, glibc cannot start threads
        *_rule(error, (0, _AT_LEAST, _FIRST_NEW_CALL)),
        *_refuse("clone", (0, _HAS_BITS, 0x1000)),  # CLONE_PIDFD
        *_refuse("copy_file_range", error=errno.EXDEV),  # as between two file systems
        *_refuse("madvise", (2, _AT_LEAST, 20)),  # from MADV_COLD on
        *_refuse("membarrier", (0, _AT_LEAST, 128)),
        *_refuse("memfd_create", (1, _HAS_BITS, 0x18)),  # MFD_NOEXEC_SEAL, MFD_EXEC
        *_refuse("mremap", (3, _HAS_BITS, ~3)),  # MREMAP_DONTUNMAP
        *_refuse("prctl", (0, _AT_LEAST, 54)),
        *_refuse("preadv2", (5, _HAS_BITS, ~31), error=errno.EOPNOTSUPP),
        *_refuse("pwritev2", (5, _HAS_BITS, ~31), error=errno.EOPNOTSUPP),
        *_refuse("sched_setattr"),  # a filter cannot see its newer flags and time slices
        *_refuse("seccomp", (1, _HAS_BITS, ~7)),
        *_refuse("userfaultfd", (0, _HAS_BITS, 1)),  # UFFD_USER_MODE_ONLY
        *_refuse("waitid", (0, _AT_LEAST, 3)),  # P_PIDFD
    ]
    for call in ("getsockopt", "setsockopt"):
        for level, first_new in ((socket.SOL_SOCKET, 61), (socket.IPPROTO_TCP, 37)):
            code += _refuse(call, (1, _EQUALS, level), (2, _AT_LEAST, first_new), error=errno.ENOPROTOOPT)
    _install(code)


def refuse_seccomp_flags():
    """Allow only SECCOMP_FILTER_FLAG_TSYNC, as gVisor does."""
    _install(_refuse("seccomp", (1, _HAS_BITS, ~1)))


if __name__ == "__main__":
    is_container = sys.argv[1] == "--eperm"
    imitate_old_kernel(errno.EPERM if is_container else errno.ENOSYS)
    command = sys.argv[1 + is_container :]
    os.execvp(command[0], command)
