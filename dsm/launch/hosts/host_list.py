"""Parses lists of hosts as people, MPI, PBS and Slurm write them, for ``--hosts`` and ``--hostfile``."""

import os
import re
from collections.abc import Iterator
from itertools import islice

from dsm.base.arguments import short_repr
from dsm.base.limits import MAX_NODES
from dsm.base.parsers import decode_text
from dsm.errors import UsageError

_HOST = r"(?a)((?:\w[\w.@-]*@)?(?:\w[\w.-]*|\[[\da-fA-F:.]+\]))(?::(\d{1,9}))?"
#: Brackets at the start of a name enclose an IPv6 address instead.
_RANGES = r"(?<=[\w.-])\[((?:\d{1,9}(?:-\d{1,9})?(?:,|(?=\])))+)\]"
_MAX_BRACKETS = 8
#: This counts only for a host without ``slots=``.
_MAX_SLOTS = r" max[-_]slots ?= ?\d+"
#: PBS writes one line for each worker.
_MAX_FILE_BYTES = 16 << 20


def read_hostfile(path: str) -> str:
    """Return the text of a host file, or raise `UsageError`."""
    try:
        with open(os.path.expanduser(path), "rb") as file:
            data = file.read(_MAX_FILE_BYTES + 1)
        if len(data) <= _MAX_FILE_BYTES:
            return decode_text(data)
        reason = f"it is larger than {_MAX_FILE_BYTES >> 20} MiB"
    except OSError as error:
        reason = str(error.strerror)
    raise UsageError(f"cannot read the host file {path}: {reason}")


def parse_hosts(text: str, source: str = "--hosts") -> dict[str, int | None]:
    """Return the number of workers on each host, or None for a host that appears once without a number.

    >>> parse_hosts("alpha slots=4, n[08-09] n09 ann@[fd00::2]  # a comment")
    {'alpha': 4, 'n08': None, 'n09': 2, 'ann@fd00::2': None}
    """
    hosts: dict[str, int | None] = {}
    for entry in _entries(text, source):
        expanded = list(islice(_expand(entry), MAX_NODES + 1))
        for host in expanded:
            if not (match := re.fullmatch(_HOST, host)):
                raise UsageError(
                    f"invalid host {short_repr(entry)} in {source}. Write [USER@]HOST[:WORKERS], like "
                    "alpha:4, alpha slots=4 or node[01-04]"
                )
            name, count = re.sub(r"[][]", "", match[1]), int(match[2]) if match[2] else None
            if name in hosts:
                count = sum(1 if each is None else each for each in (hosts[name], count))
            hosts[name] = count
        if max(len(hosts), len(expanded)) > MAX_NODES:
            raise UsageError(f"{source} lists too many hosts: pass at most {MAX_NODES}")
    if not hosts:
        raise UsageError(f"invalid host list: {source} names no host. List at least one")
    return hosts


def _entries(text: str, source: str) -> Iterator[str]:
    """Yield each ``PATTERN[:WORKERS]``."""
    for written in text.removeprefix("\ufeff").splitlines():
        line = " ".join(written.partition("#")[0].split()).replace(", ", ",")
        if re.search(r"(^|,) ?,", line):
            raise UsageError(f"invalid host list in {source}: a name is missing. Add it, or remove its comma")
        line = re.sub(rf"(?i)(?:{_MAX_SLOTS})?( slots ?= ?\d+)(?:{_MAX_SLOTS})?", r"\1", line)
        line = re.sub(r"(?i) (max[-_])?slots ?= ?", ":", line)
        if number := re.search(r" (\d+)(?![^ ,])", line):
            raise UsageError(
                f"{short_repr(written)} in {source} is ambiguous: {number[1]} could be a host or a number "
                f"of workers. Write HOST:{number[1]}"
            )
        yield from re.findall(r"(?:\[[^][]*\]|[^ ,])+", line)


def _expand(pattern: str) -> Iterator[str]:
    """Lazily yield the names in a pattern such as ``rack[1-2]n[01-04,07]``."""
    match = re.search(_RANGES, pattern)
    if not match or pattern.count("[") > _MAX_BRACKETS:
        yield pattern
        return
    for part in match[1].rstrip(",").split(","):
        first, _, last = part.partition("-")
        if not (numbers := range(int(first), int(last or first) + 1)):
            raise UsageError(f"the range of hosts {part} runs backwards. Write {last}-{first}")
        for number in numbers:
            yield from _expand(f"{pattern[: match.start()]}{number:0{len(first)}}{pattern[match.end() :]}")
