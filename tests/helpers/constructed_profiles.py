"""Recordings and summaries for the tests of the files that show them."""

import numpy as np

from dsm.profiling.model import ArrayTimes, Finding, LineTimes, RankTimes, Summary
from dsm.protocol.wire.monitoring.profile import ACTIVITIES, ArrayRecording, RankRecording, Recording, Site

BEGAN = 1_800_000_000.0


def timeline(*activities):
    """Each activity fills one bin."""
    return bytes(255 * (it == activity) for activity in activities for it in ACTIVITIES)


def bitmap(cells):
    return sum(1 << it for it in cells).to_bytes(128, "little").rstrip(b"\0")


def seconds(**given):
    return dict.fromkeys(ACTIVITIES, 0.0) | given


def summary_of(recordings, text="a[i] += 1"):
    """Has `text` in every string.  The higher a rank is, the more it computes."""
    ranks = [
        RankTimes(it.rank, node.node, node.host, 7, seconds(computing=1.0 + it.rank, pages=3.0))
        for node in recordings
        for it in node.ranks
    ]
    sites = sorted({it for node in recordings for it in node.sites})
    names = dict.fromkeys(it.name for node in recordings for it in node.arrays)
    return Summary(
        text,
        4.0,
        {activity: sum(it.seconds[activity] for it in ranks) for activity in ACTIVITIES},
        False,
        [text],
        [
            Finding(0.5, 2, 1, it.file, it.line, text, [it.target], "false sharing", text, text)
            for it in sites
        ],
        ranks,
        [LineTimes(it.file, it.line, text, seconds(computing=1.0, pages=2.0)) for it in sites],
        [ArrayTimes(name, seconds(pages=2.0)) for name in names],
    )


def noisy_job(nodes, ranks_per_node, arrays, name):
    """Random timelines and bitmaps, which take the most space."""
    random = np.random.default_rng(0)
    sites = [Site(f"{name}.py", line, "access", f"{name}{line}") for line in range(arrays)]
    recordings = []
    for node in range(nodes):
        ranks = range(node * ranks_per_node, (node + 1) * ranks_per_node)
        bits = {"read": random.bytes(128), "written": random.bytes(128)}
        recordings.append(
            Recording(
                node,
                name[:64],
                BEGAN + node,
                BEGAN + node + 512,
                [RankRecording(rank, 512, timeline=random.bytes(512 * len(ACTIVITIES))) for rank in ranks],
                sites,
                [name] * arrays,
                arrays=[
                    ArrayRecording(it.target, (3000, 512), 3000 * 4096, 3000, "release", **bits)
                    for it in sites
                ],
                waits=[(at % arrays, rank, at, 2 * random.random()) for rank in ranks for at in range(50)],
            )
        )
    return recordings
