"""Where the manager stores a payload of pages."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dsm._native import lib
from dsm.base.types import RegionInfo, RegionOptions
from dsm.manager.pages.payloads import Payloads
from dsm.manager.storage.frames import Frames
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Flag, Kind, Message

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


@pytest.fixture
def waiting(frames):
    """An engine that has requested the first four pages, whose frames hold nines, and a maker of answers."""
    engine = Engine(1)
    engine.add_region(frames.region)
    region = engine.regions[7]
    region.native.frames = frames.address
    frames.write(0, memoryview(b"\x09" * 4 * PAGE))
    engine.run(lambda: region.ask(0, 4, False, lib.FOR_READ_AHEAD), 0)
    (asked,) = region.requests()
    return engine, lambda page, count: Message(Kind.DATA, 7, page, count, asked.request, 1, Flag.SPECULATIVE)


def test_only_the_wanted_pages_after_the_skipped_bytes_are_stored(frames, waiting):
    engine, data = waiting
    engine.message(data(2, 1), 0)
    Payloads(engine, {7: frames}).store(data(0, 4), bytearray(b"\1" * 4 * PAGE), skipped=100)
    assert frames.view(0, 4) == b"\x09" * 100 + b"\1" * (2 * PAGE - 100) + b"\x09" * PAGE + b"\1" * PAGE


def test_a_trimmed_page_gets_its_zeros_back(frames, waiting):
    engine, data = waiting
    Payloads(engine, {7: frames}).store(data(1, 1), bytearray(b"\1" * 128))
    assert frames.view(1, 2) == (b"\1" * 128).ljust(PAGE, b"\0") + b"\x09" * PAGE
