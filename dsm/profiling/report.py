"""Renders report.html: the files in static/ and the profile as JSON, in one page.

The scripts turn strings only into text nodes.  The page's security policy forbids all other scripts and
all requests.
"""

import base64
import hashlib
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from importlib import resources
from itertools import islice
from string import Template

from dsm.profiling.costs import JobCosts
from dsm.profiling.encoding import encode, first_within
from dsm.profiling.model import Summary
from dsm.profiling.pictures import picture_of
from dsm.profiling.timelines import MAX_RANKS, AlignedTimelines, align
from dsm.protocol.wire.monitoring.profile import Recording

#: Modules without conflicting names, each after those that it imports.
_SCRIPTS = ("elements.js", "breakdown.js", "timeline.js", "pictures.js", "report.js")
_STYLES = ("theme.css", "report.css")
_MAX_TOTAL_BINS = 64_000
_MAX_ITEMS = 500


def render_report(summary: Summary, recordings: Sequence[Recording]) -> bytes:
    """Return the contents of report.html."""
    timelines = align(recordings, _MAX_TOTAL_BINS)
    job = JobCosts(recordings)
    names = dict.fromkeys([*(it.name for it in summary.arrays), *job.arrays])  # those without waits come last
    arrays = {name: job.arrays[name] for name in names}
    costs = defaultdict(list)
    for site, cost in job.sites.items():
        costs[site.target].append(cost)
    times = {it.name: it for it in summary.arrays}
    pictures = (
        {
            "name": name,
            "seconds": times[name].seconds if name in times else {},
            "moved_bytes": sum(it.moved_bytes for it in nodes.values()),
            "picture": picture_of(nodes, costs[name]) if nodes else None,
        }
        for name, nodes in arrays.items()
    )
    profile = {
        "program": summary.program,
        "headline": summary.headline,
        "seconds": summary.seconds,
        "notes": summary.notes,
        "nodes": len(recordings),
        "axis": {"began": timelines.began, "bin_s": timelines.bin_s, "bins": timelines.bins},
        "findings": _excerpt(summary.findings, len(summary.findings), 300_000),
        "ranks": _excerpt(_ranks(summary, timelines), len(summary.ranks), 2_000_000, MAX_RANKS),
        "lines": _excerpt(summary.lines, len(summary.lines), 300_000),
        "arrays": _excerpt(pictures, len(arrays), 1_500_000),
    }
    script = re.sub(r"(?m)^import .*\n", "", _read(*_SCRIPTS))
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    page = Template(_read("report.html"))
    return page.substitute(
        style=_read(*_STYLES), script=script, digest=digest, profile=encode(profile)
    ).encode()


def _read(*names: str) -> str:
    return "".join((resources.files(__package__) / "static" / name).read_text("utf-8") for name in names)


def _excerpt(items: Iterable[object], count: int, max_bytes: int, max_items: int = _MAX_ITEMS) -> object:
    kept = list(first_within(max_bytes, islice(items, max_items)))
    return {"items": kept, "left_out": count - len(kept)}


def _ranks(summary: Summary, timelines: AlignedTimelines) -> Iterator[object]:
    for it in sorted(summary.ranks, key=lambda it: (it.rank, it.node)):
        percentages = timelines.percentages.get((it.rank, it.node))
        yield {"times": it, "series": [] if percentages is None else percentages.T.tolist()}
