"""Where the manager stores a long payload of pages."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dsm.base.types import RegionInfo, RegionOptions
from dsm.manager.pages.payloads import Payloads
from dsm.manager.storage.frames import Frames
from dsm.protocol.coherence.messages import Kind

PAGE = 4096
DATA = SimpleNamespace(kind=Kind.DATA, region=7, page=2, count=20)


@pytest.fixture
def frames():
    frames = Frames(RegionInfo(7, RegionOptions(nbytes=32 * PAGE, page_size=PAGE), 1 << 40, (0,)))
    yield frames
    assert frames.close()


def _sink(frames, engine):
    """Return the length of the sink's memory, and its file and offset if it has any."""
    found = []
    link = Mock(sink=lambda target, *place: found.extend([target and len(target), *place]))
    Payloads(engine, {7: frames}).begin(link, DATA, 20 * PAGE)
    return found


@pytest.mark.parametrize(("stored", "uses_file"), [(0, True), (1, True), (20, False)])
def test_a_payload_goes_to_the_file_while_its_last_frame_is_unallocated(frames, stored, uses_file):
    frames.write(2, memoryview(b"\1" * stored * PAGE))
    assert _sink(frames, Mock()) == [20 * PAGE, frames.frames_fd if uses_file else -1, 2 * PAGE]


@pytest.mark.parametrize(("wanted", "length"), [([(2, 1)], 20 * PAGE), ([], None)])
def test_a_partly_invalidated_payload_goes_to_scratch_memory_or_is_dropped(frames, wanted, length):
    engine = Mock(accepts=lambda message: False, wanted_runs=lambda message: wanted)
    assert _sink(frames, engine) == [length]
