"""Carries out the effects of `dsm.protocol.replication.pages` on this node's frames and links."""

from functools import partial

from dsm.manager.pages.driver import PageDriver
from dsm.protocol.coherence.messages import ReadFrames, SendContents, SendPageReport, WriteFrames
from dsm.protocol.wire.header import Family, pack
from dsm.protocol.wire.page_backups import REPORT_KIND


def connect_backup_batches(pages: PageDriver) -> None:
    """Register the effects with the driver."""
    pages.handle_effects(
        {
            ReadFrames: partial(_read_frames, pages),
            WriteFrames: partial(_write_frames, pages),
            SendContents: lambda effect: pages.send_data(effect.node, effect.message, effect.contents),
            SendPageReport: partial(_send_report, pages),
        }
    )


def _read_frames(pages: PageDriver, effect: ReadFrames) -> None:
    frames = pages.frames[effect.region]
    size = frames.page_size
    copies = (frames.copy(page, count) for page, count in effect.runs.tolist())
    contents = [bytes(copy[at : at + size]) for copy in copies for at in range(0, len(copy), size)]
    pages.run(lambda: effect.then(contents))


def _write_frames(pages: PageDriver, effect: WriteFrames) -> None:
    frames = pages.frames[effect.region]
    (frames.store if frames.live else frames.write)(effect.page, memoryview(effect.contents))


def _send_report(pages: PageDriver, effect: SendPageReport) -> None:
    link = pages.links.get(effect.node)
    if link is not None:
        node, length = pages.engine.node, len(effect.payload)
        link.send(
            pack(Family.BACKUP_BATCHES, REPORT_KIND, 0, node, pages.epoch, length, 0, 0, 0, 0, 0),
            effect.payload,
        )
