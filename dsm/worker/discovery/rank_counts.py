"""Counts the ranks of a job whose launcher does not put their number in a variable."""

import os
import re
import socket
import struct

from dsm.errors import UsageError

#: Seconds within which Hydra's daemon must answer.
_ANSWER_S = 20.0
#: The version of a PALS_APINFO file, and the entry size, offset and length of its table of ranks.
_APINFO_HEADER = struct.Struct("=i60xQQi")
_APINFO_VERSIONS = range(1, 6)
#: The number of the host in an entry of that table.
_APINFO_HOST = struct.Struct("=8xi")


def ask_pals(rank: int) -> tuple[int, int]:
    """Return the number of ranks in the job, and on the host of `rank`."""
    path = os.environ.get("PALS_APINFO", "")
    try:
        with open(path, "rb") as file:
            data = file.read()
        version, step, offset, size = _APINFO_HEADER.unpack_from(data)
        if version not in _APINFO_VERSIONS or step < _APINFO_HOST.size or rank >= size:
            raise ValueError(f"unknown format, version {version}")
        hosts = [_APINFO_HOST.unpack_from(data, offset + each * step) for each in range(size)]
    except (OSError, ValueError, OverflowError, struct.error) as error:
        problem = f"names no usable file ({error})" if path else "is not set"
        total = "" if os.environ.get("PMI_SIZE") else "PMI_SIZE to the number of all ranks, and "
        raise UsageError(
            f"cannot count the ranks of this PALS job: PALS_APINFO {problem}. Set {total}PALS_LOCAL_SIZE to "
            "the number of ranks on this host"
        ) from None
    return size, hosts.count(hosts[rank])


def ask_hydra(rank: int, local_size: int) -> int:
    """Return the number of ranks under ``mpiexec -pmi-port``.

    PMI's handshake would return it too, but Hydra would then confuse this connection with that of MPI.
    """
    host, _, port = os.environ["PMI_PORT"].rpartition(":")
    try:
        with socket.create_connection((host, int(port)), _ANSWER_S) as link, link.makefile() as answers:
            link.sendall(b"cmd=get kvsname=dsm key=PMI_process_mapping\n")
            mapping = answers.readline()
            link.sendall(b"cmd=finalize\n")  # otherwise, closing may look like the death of a rank
            answers.readline()
        return size_of_mapping(mapping, rank, local_size)
    except (OSError, ValueError) as error:
        raise UsageError(
            f"cannot count the ranks of this mpiexec job through PMI_PORT: {error}. Set PMI_SIZE to the "
            "number of ranks, or leave out -pmi-port"
        ) from None


def size_of_mapping(text: str, rank: int, local_size: int) -> int:
    """Return the number of ranks in a mapping such as ``(vector,[(0,2,4)]x3,1)``, or raise `ValueError`.

    A triple has the first host, the number of hosts, and the ranks on each.  A number is one rank's host.
    """
    text, repeats = text.partition("(vector,")[2].partition(" ")[0], 1
    while repeats:
        text, repeats = re.subn(r"\[([^][]*)\]x(\d+)", lambda group: f"{group[1]}," * int(group[2]), text)
    hosts: list[int] = []
    for block in re.findall(r"\(\d+,\d+,\d+\)|\d+", text):
        first, count, each, *_ = *map(int, block.strip("()").split(",")), 1, 1
        hosts += (first + index // each for index in range(count * each))
    # Old versions of Hydra describe the hosts' slots, which the job may not fill exactly.
    if len(set(hosts)) == 1:
        return local_size
    if rank >= len(hosts) or hosts.count(hosts[rank]) != local_size:
        raise ValueError("the launcher does not list every rank")
    return len(hosts)
