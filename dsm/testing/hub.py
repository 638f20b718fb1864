"""An Ethernet hub that delays and drops frames: ``python hub.py PORTS SECONDS LOSS``.

It replaces netem, which many kernels lack.  The hub creates the devices tap0, tap1, ... in its network
namespace, prints a line, and forwards frames until its standard input is closed.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import random
import select
import struct
import sys
import time
from collections import deque

_TUNSETIFF = 0x400454CA
_IFF_TAP_NO_PI = 0x1002
_ARP = b"\x08\x06"


def _open_port(number: int) -> int:
    port = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(port, _TUNSETIFF, struct.pack("16sH22x", b"tap%d" % number, _IFF_TAP_NO_PI))
    return port


def _forward(count: int, latency_s: float, loss: float) -> None:
    ports = {_open_port(number) for number in range(count)}
    print("ready", flush=True)
    in_flight: deque[tuple[float, int, bytes]] = deque()
    while True:
        timeout = max(0, in_flight[0][0] - time.monotonic()) if in_flight else None
        for source in select.select([0, *ports], [], [], timeout)[0]:
            if source == 0:
                return
            frame = os.read(source, 65536)
            # After three lost ARP requests, the kernel would report the host as unreachable.
            if frame[12:14] == _ARP or random.random() >= loss:
                in_flight.append((time.monotonic() + latency_s, source, frame))
        while in_flight and in_flight[0][0] <= time.monotonic():
            _, source, frame = in_flight.popleft()
            for port in ports - {source}:
                with contextlib.suppress(OSError):  # the device is down
                    os.write(port, frame)


if __name__ == "__main__":
    _forward(int(sys.argv[1]), float(sys.argv[2]), float(sys.argv[3]))
