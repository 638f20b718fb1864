"""Publishes or looks up one value in the name service of Open MPI.

To keep PMIx's threads and its duty to finalize out of the worker, this file also runs as a program::

    python -IS pmix.py LIBRARY KEY [RANK ...] < VALUE > RESULT

Once a rank has connected, Open MPI fails the job if another rank on its host exits without having connected.
The program therefore first connects and disconnects on behalf of each RANK.
"""

import ctypes
import os
import signal
import sys

_STRING = 3
_ZERO, _ONE = ctypes.c_size_t(0), ctypes.c_size_t(1)
#: Seconds after which each connection of the program is aborted.
_TIMEOUT_S = 5


class _PmixValue(ctypes.Structure):
    _fields_ = (("type", ctypes.c_uint16), ("string", ctypes.c_char_p), ("rest_of_union", ctypes.c_char * 16))


class _PmixInfo(ctypes.Structure):
    _fields_ = (("key", ctypes.c_char * 512), ("flags", ctypes.c_uint32), ("value", _PmixValue))


class _PmixData(ctypes.Structure):
    _fields_ = (("publisher", ctypes.c_char * 260), ("key", ctypes.c_char * 512), ("value", _PmixValue))


def exchange(library: ctypes.CDLL, key: str, value: bytes) -> bytes:
    """Publish `value`.  If it is empty, return the published value instead, which may also be empty."""
    if value:
        info = _PmixInfo(key.encode(), 0, _PmixValue(_STRING, value))
        if status := library.PMIx_Publish(ctypes.byref(info), _ONE):
            raise OSError(f"PMIx_Publish failed with status {status}")
        return b""
    data = _PmixData(key=key.encode())
    library.PMIx_Lookup(ctypes.byref(data), _ONE, None, _ZERO)
    return bytes(data.value.string) if data.value.type == _STRING else b""


def _main(path: str, key: str, *ranks: str) -> None:
    library = ctypes.CDLL(path)
    for rank in ranks:
        if os.fork() == 0:
            os.environ["PMIX_RANK"], key = rank, ""
            break
        os.wait()
    signal.alarm(_TIMEOUT_S)
    if status := library.PMIx_Init(None, None, _ZERO):
        sys.exit(f"PMIx_Init failed with status {status}")
    try:
        if key:
            sys.stdout.buffer.write(exchange(library, key, sys.stdin.buffer.read()))
    finally:
        library.PMIx_Finalize(None, _ZERO)


if __name__ == "__main__":
    _main(*sys.argv[1:])
