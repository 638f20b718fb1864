"""A fake manager: it behaves towards the launcher as a manager does, or fails on request.

FAKE_MANAGER in its environment: ``error`` reports one, ``silent`` exits before it is ready, ``crash`` prints
a traceback, ``slow`` is never ready, ``busy`` computes for a second, ``deaf`` ignores SIGTERM.
"""

import argparse
import contextlib
import json
import os
import secrets
import signal
import socket
import sys
import time

from dsm.system.processes.manager_process import wait_for_join_address
from dsm.system.processes.parent_death import continue_on_parent_death

parser = argparse.ArgumentParser()
for option in ("--name", "--listen", "--join", "--ranks", "--ready-fd", "--guard-fd", "--report-fd"):
    parser.add_argument(option)
parser.add_argument("--join-later", action="store_true")
options = parser.parse_args()
if options.join_later:
    options.join = wait_for_join_address(int(options.guard_fd))
mode = os.environ.get("FAKE_MANAGER", "")
ready = int(options.ready_fd)


def say(line):
    os.write(ready, json.dumps(line).encode() + b"\n")
    os.close(ready)


if mode == "error" and options.join:
    say({"error": "no such cluster", "status": 4})
    sys.exit(1)
if mode == "crash":
    raise RuntimeError("the manager is broken")
if mode == "slow":
    print("starting", file=sys.stderr, flush=True)
    signal.pause()
if mode == "busy" and not options.join:
    end = time.monotonic() + 1
    while time.monotonic() < end:
        pass
if mode == "silent":
    sys.exit(3)
if (
    (options.listen or options.join)
    and not os.environ.get("DSM_SECRET")
    and not os.environ.get("DSM_SECRET_FILE")
):
    say({"error": "no secret", "status": 10})
    sys.exit(1)
signal.signal(signal.SIGTERM, signal.SIG_IGN if mode == "deaf" else lambda *_: sys.exit(0))

name = f"dsm-{options.name or secrets.token_hex(8)}"
local = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
local.bind("\0" + name)
local.listen()
listen = None
if options.listen:
    host, _, port = options.listen.rpartition(":")
    server = socket.create_server((host, int(port)))
    listen = "{}:{}".format(*server.getsockname())
continue_on_parent_death()
node = 0
if options.join:
    host, _, port = options.join.rpartition(":")
    node = 1
    socket.create_connection((host, int(port))).close()
say({"node": node, "socket": "@" + name, "listen": listen, "pid": os.getpid()})

groups = []
with os.fdopen(int(options.guard_fd), "rb") as guard:
    for line in guard:
        word, number, *_ = line.split()
        assert word in (b"group", b"died")
        if word == b"group":
            groups.append(int(number))
for group in groups:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(group, signal.SIGKILL)
