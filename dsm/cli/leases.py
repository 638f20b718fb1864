"""The lease verbs: ``dsm lease``, ``get``, ``set``, ``renew``, ``release`` and ``leases``.

They are clients of a lease server (`dsm.client`) and need neither a node nor numpy.

=======  ==================================================================
status   meaning
=======  ==================================================================
0        success
1        the server cannot be reached, or a file cannot be read or written
2        an argument is wrong, or the token does not permit the operation
3        the lease has ended, or the server does not know it
4        the server has no room for the lease
130      interrupted with Ctrl-C
=======  ==================================================================
"""

import argparse
import contextlib
import json
import os
import stat
import sys
import time
from collections.abc import Callable, Iterator

from dsm.base.settings import settings
from dsm.base.units import bytes_of, show_bytes, show_milliseconds
from dsm.cli import Verb
from dsm.cli.arguments import duration
from dsm.client.blocking import LeaseCalls, RemoteLease
from dsm.client.connection import Secret, ServerConnection
from dsm.errors import (
    DSMError,
    LeaseExpiredError,
    LimitError,
    NodeLostError,
    UnknownLeaseError,
    UsageError,
)
from dsm.services.protocol.leases.lease_token import parse_token
from dsm.system.secret import read_secret

#: Maximum number of bytes per request, so that a large lease does not have to fit in this process's memory.
_CHUNK_BYTES = 16 * 1024 * 1024
#: Seconds to keep trying while the server refuses connections, in case it is still starting.
_START_S = 5.0


def _verb(
    name: str,
    add_arguments: Callable[[argparse.ArgumentParser], None],
    act: Callable[[LeaseCalls, argparse.Namespace], None],
) -> Verb:
    """Return a verb that connects to the server and calls `act`."""

    def add_all(parser: argparse.ArgumentParser) -> None:
        add_arguments(parser)
        parser.add_argument(
            "--server",
            metavar="HOST:PORT",
            help="the lease server (default: DSM_SERVER, else 127.0.0.1:7412)",
        )
        parser.add_argument(
            "--secret-file",
            metavar="F",
            help="file with the server's secret (default: DSM_SECRET or DSM_SECRET_FILE)",
        )
        parser.add_argument("--no-secret", action="store_true", help="use no secret, even if one is set")
        parser.add_argument(
            "--timeout",
            type=duration,
            default=30.0,
            metavar="DURATION",
            help="time to wait for an answer (default: 30s)",
        )

    def run(options: argparse.Namespace) -> int:
        try:
            with _connect(options) as client:
                act(client, options)
            return 0
        except KeyboardInterrupt:
            return 130
        except DSMError as error:
            print(f"dsm {name}: {error}", file=sys.stderr)
            return _status(error)
        except OSError as error:
            if error.filename is None:
                raise
            print(f"dsm {name}: {error.filename}: {error.strerror}", file=sys.stderr)
            return 1

    return Verb(add_all, run)


def _connect(options: argparse.Namespace) -> LeaseCalls:
    """Connect to the server, retrying refused connections in case it is still starting."""
    secret: Secret = None
    if options.no_secret and options.secret_file:
        raise UsageError("--no-secret is not allowed with --secret-file. Pass one of them")
    if options.no_secret:
        secret = False
    elif options.secret_file:
        secret = read_secret(options.secret_file)
    deadline = time.monotonic() + min(_START_S, options.timeout)
    while True:
        try:
            return LeaseCalls(ServerConnection.from_options(options.server, secret, options.timeout))
        except NodeLostError as error:
            if not isinstance(error.__context__, ConnectionRefusedError) or time.monotonic() >= deadline:
                raise
            time.sleep(0.05)


def _status(error: DSMError) -> int:
    if isinstance(error, (LeaseExpiredError, UnknownLeaseError)):
        return 3
    if isinstance(error, LimitError):
        return 4
    return 2 if isinstance(error, UsageError) else 1


def _add_token(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "token",
        nargs="?",
        metavar="TOKEN",
        help="the token that `dsm lease` printed (default: DSM_LEASE_TOKEN, which other users cannot see)",
    )


def _open(client: LeaseCalls, options: argparse.Namespace) -> RemoteLease:
    if options.token is None and not settings.lease_token:
        raise UsageError("cannot tell which lease to use. Set DSM_LEASE_TOKEN to the output of `dsm lease`")
    return client.open(settings.lease_token if options.token is None else options.token)


def _is_token(text: str) -> bool:
    try:
        parse_token(text)
    except UsageError:
        return False
    return True


@contextlib.contextmanager
def _naming(path: str | None) -> Iterator[None]:
    """Add the file name to any OSError that is raised without one."""
    try:
        yield
    except OSError as error:
        if error.filename is None:
            error.filename = path
        raise


# -- dsm lease -------------------------------------------------------------------------------------------


def _add_lease(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "size", metavar="SIZE", help="bytes, or a number with the suffix K, M or G, as in 64K"
    )
    parser.add_argument(
        "duration", metavar="DURATION", help="seconds, or a number with the suffix ms, s, m or h, as in 60s"
    )
    parser.add_argument(
        "--json", action="store_true", help="print the tokens, id, size and remaining time as JSON"
    )


def _lease(client: LeaseCalls, options: argparse.Namespace) -> None:
    lease = client.lease(options.size, options.duration)
    if not options.json:
        print(lease.token)
        return
    about = {
        "token": lease.token,
        "read_token": lease.read_token,
        "id": str(lease.id),
        "nbytes": lease.nbytes,
        "expires_in": round(lease.expires_in, 3),
    }
    print(json.dumps(about))


# -- dsm get ---------------------------------------------------------------------------------------------


def _add_get(parser: argparse.ArgumentParser) -> None:
    _add_token(parser)
    parser.add_argument(
        "--offset", default="0", metavar="N", help="first byte to read, such as 64K (default: 0)"
    )
    parser.add_argument("--length", metavar="N", help="bytes to read (default: up to the end)")
    parser.add_argument(
        "--out", metavar="FILE", help="write to this file; - means standard output (the default)"
    )


def _get(client: LeaseCalls, options: argparse.Namespace) -> None:
    offset = bytes_of(options.offset, "--offset")
    lease = _open(client, options)
    end = lease.nbytes if options.length is None else offset + bytes_of(options.length, "--length")
    if offset > lease.nbytes or end > lease.nbytes:
        raise UsageError(
            f"cannot read bytes {offset} to {max(offset, end)}: the lease has {lease.nbytes} bytes. "
            "Use a smaller --offset or --length"
        )
    data = lease.get(offset, min(_CHUNK_BYTES, end - offset))  # if this fails, no file is created
    path = None if options.out == "-" else options.out
    descriptor = _open_output(path)
    try:
        while True:
            view = memoryview(data)
            while view:
                with _naming(path):
                    view = view[os.write(descriptor, view) :]
            offset += len(data)
            if offset == end:
                return
            data = lease.get(offset, min(_CHUNK_BYTES, end - offset))
    finally:
        if path is not None:
            os.close(descriptor)


def _open_output(path: str | None) -> int:
    if path is None:
        sys.stdout.flush()
        return sys.stdout.fileno()
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o666)


# -- dsm set ---------------------------------------------------------------------------------------------


def _add_set(parser: argparse.ArgumentParser) -> None:
    _add_token(parser)
    parser.add_argument("data", nargs="?", metavar="DATA", help="text to write; - reads standard input")
    parser.add_argument("--in", dest="file", metavar="FILE", help="write the contents of this file")
    parser.add_argument(
        "--offset", default="0", metavar="N", help="first byte to write, such as 64K (default: 0)"
    )


def _set(client: LeaseCalls, options: argparse.Namespace) -> None:
    if (
        options.data is None
        and options.token is not None
        and not _is_token(options.token)
        and not options.file
    ):
        options.token, options.data = None, options.token
    if (options.data is None) == (options.file is None):
        raise UsageError("expected one source of data: pass either DATA, --in FILE, or - for standard input")
    offset = bytes_of(options.offset, "--offset")
    lease = _open(client, options)
    if options.file is not None:
        descriptor = os.open(os.path.expanduser(options.file), os.O_RDONLY | os.O_CLOEXEC)
        try:
            with _naming(options.file):
                _copy(descriptor, lease, offset)
        finally:
            os.close(descriptor)
    elif options.data == "-":
        _copy(sys.stdin.fileno(), lease, offset)
    else:
        data = os.fsencode(options.data)
        _check_room(len(data), lease, offset)
        lease.set(data, offset)


def _copy(descriptor: int, lease: RemoteLease, offset: int) -> None:
    """Copy the data from a descriptor into the lease.  Write nothing if the data does not fit."""
    status = os.fstat(descriptor)
    if stat.S_ISREG(status.st_mode):
        _check_room(status.st_size - os.lseek(descriptor, 0, os.SEEK_CUR), lease, offset)
        while piece := os.read(descriptor, _CHUNK_BYTES):
            lease.set(piece, offset)
            offset += len(piece)
        return
    # A pipe must be read to the end before the size of its data is known.
    room = lease.nbytes - offset
    data = bytearray()
    while len(data) <= room and (piece := os.read(descriptor, min(_CHUNK_BYTES, room + 1 - len(data)))):
        data += piece
    _check_room(len(data), lease, offset)
    lease.set(data, offset)


def _check_room(count: int, lease: RemoteLease, offset: int) -> None:
    room = lease.nbytes - offset
    if count > room:
        raise UsageError(
            f"the data does not fit: the lease has {max(0, room)} bytes starting at offset {offset}. "
            "Nothing was written"
        )


# -- dsm renew and dsm release ---------------------------------------------------------------------------


def _add_renew(parser: argparse.ArgumentParser) -> None:
    _add_token(parser)
    parser.add_argument(
        "duration",
        metavar="DURATION",
        help="time from now: seconds, or a number with the suffix ms, s, m or h, as in 60s",
    )


def _renew(client: LeaseCalls, options: argparse.Namespace) -> None:
    _open(client, options).renew(options.duration)


def _release(client: LeaseCalls, options: argparse.Namespace) -> None:
    _open(client, options).release()


# -- dsm leases ------------------------------------------------------------------------------------------


def _add_leases(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_true", help="print one line of JSON")
    parser.add_argument(
        "--watch", type=duration, metavar="DURATION", help="repeat at this interval until Ctrl-C"
    )


def _leases(client: LeaseCalls, options: argparse.Namespace) -> None:
    if options.watch is not None and not 0 < options.watch < float("inf"):
        raise UsageError(f"--watch is {options.watch}: pass a positive number of seconds")
    as_text = _leases_json if options.json else _leases_table
    if options.watch is None:
        print(as_text(client))
        return
    clear = "\x1b[H\x1b[2J" if sys.stdout.isatty() and not options.json else ""
    with contextlib.suppress(KeyboardInterrupt):
        while True:
            print(clear + as_text(client), flush=True)
            time.sleep(options.watch)


def _leases_json(client: LeaseCalls) -> str:
    leases = [
        {
            "id": str(lease.id),
            "nbytes": lease.nbytes,
            "expires_in": round(lease.expires_in, 3),
            "age": round(lease.age, 3),
            "mapped": lease.mapped,
        }
        for lease in client.leases()
    ]
    return json.dumps({"server": client.address, "leases": leases, "figures": client.figures()})


def _leases_table(client: LeaseCalls) -> str:
    rows = [("id", "size", "ends in", "age", "memory")]
    rows += [
        (
            str(lease.id),
            show_bytes(lease.nbytes),
            show_milliseconds(lease.expires_in * 1000),
            show_milliseconds(lease.age * 1000),
            "cluster" if lease.mapped else "server",
        )
        for lease in client.leases()
    ]
    widths = [max(len(row[column]) for row in rows) for column in range(4)]
    lines = []
    for identity, *numbers, memory in rows:
        aligned = [text.rjust(width) for text, width in zip(numbers, widths[1:], strict=True)]
        lines.append("  ".join([identity.ljust(widths[0]), *aligned, memory]))
    count = len(rows) - 1
    figures = client.figures()
    used, size = show_bytes(figures["used"]), show_bytes(figures["size"])
    lines.append(f"{count} lease{'' if count == 1 else 's'}; {used} of {size} used at {client.address}")
    return "\n".join(lines)


LEASE = _verb("lease", _add_lease, _lease)
GET = _verb("get", _add_get, _get)
SET = _verb("set", _add_set, _set)
RENEW = _verb("renew", _add_renew, _renew)
RELEASE = _verb("release", _add_token, _release)
LEASES = _verb("leases", _add_leases, _leases)
