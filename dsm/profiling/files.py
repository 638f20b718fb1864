"""Writes the three files of a profile."""

import contextlib
import os
import socket
from collections.abc import Sequence

import msgspec

from dsm.base.text import join_numbers, printable
from dsm.errors import UsageError
from dsm.profiling.report import render_report
from dsm.profiling.screen import render_screen
from dsm.profiling.summary import summarize
from dsm.profiling.trace import render_trace
from dsm.profiling.usage import trim_written
from dsm.protocol.wire.monitoring.profile import Recording
from dsm.system.files.replacement import Replacement


def write_profile(directory: str, encoded: Sequence[bytes], incomplete: Sequence[int]) -> str:
    """Write the files for these recordings, and return the text to print, which reports any failure.

    `incomplete` lists the nodes whose recordings end early.
    """
    recordings = [msgspec.msgpack.decode(each, type=Recording) for each in encoded]
    recordings = [it for it in recordings if it.has_sections] or recordings
    trim_written(recordings)
    summary = summarize(recordings, incomplete)
    if incomplete:
        nodes = f"node{'s' * (len(incomplete) > 1)} {join_numbers(incomplete)}"
        summary.notes.append(f"The last seconds of {nodes}, which did not answer, are missing.")
    files = {
        "summary.json": msgspec.json.format(msgspec.json.encode(summary)) + b"\n",
        "trace.json": render_trace(recordings),
        "report.html": render_report(summary, recordings),
    }
    host = socket.gethostname()
    try:
        os.makedirs(directory, exist_ok=True)
        for name, data in files.items():
            _replace(os.path.join(directory, name), data)
        outcome = f"report on {host}: {os.path.join(directory, 'report.html')}"
    except (OSError, UsageError) as error:
        outcome = f"cannot write the profile to {directory} on {host}: {getattr(error, 'strerror', error)}"
    return f"{render_screen(summary)}{printable(outcome)}\n"


def _replace(path: str, data: bytes) -> None:
    with contextlib.closing(Replacement(path)) as replacement:
        with open(replacement.fd, "wb", closefd=False) as file:
            file.write(data)
        replacement.commit()
