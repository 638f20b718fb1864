"""Three implementations of diffs that must agree.

`Shim` is the shim as this machine runs it.  `Plain` is the same C code compiled without instructions that
only some processors have.  `payload` is a slow reference in numpy.
"""

from __future__ import annotations

import ctypes
import struct
import subprocess
from pathlib import Path
from types import SimpleNamespace

import numpy as np

from dsm import _native
from dsm._native import ffi, lib

NATIVE = Path(_native.__file__).parent
PAGE = 4096


def aligned(size):
    memory = np.zeros(size + PAGE, np.uint8)
    return memory[-memory.ctypes.data % PAGE :][:size]


class Shim:
    """The shim as this machine runs it.  A payload is a sequence of entries, one for each changed block."""

    functions = lib

    def diff(self, frames, twins, width=1):
        """Return the payload of all changes, which the twins then have too."""
        out, payload = ffi.new("uint8_t[]", self.functions.dsm_entry_max()), b""
        widths = ffi.new("uint8_t *", width), ffi.new("uint8_t *"), ffi.NULL
        for block in range(frames.size // PAGE):
            at = _bytes(frames[block * PAGE :]), _bytes(twins[block * PAGE :])
            payload += ffi.buffer(out, self.functions.dsm_diff_block(at, at, widths, block, out))[:]
        return payload

    def entries(self, payload):
        """Split a payload; None if an entry is malformed."""
        found, left = [], memoryview(payload)
        while left and (size := self.functions.dsm_check_entry(_bytes(left), len(left))):
            found.append(left[:size])
            left = left[size:]
        return None if left else found

    def patch(self, frames, payload, twins=None, kept=None, is_writable=True):
        """Store a valid payload, except for the bytes of each block that are true in `kept`."""
        mask = ffi.NULL if kept is None else np.packbits(kept, bitorder="little").view(np.uint64).tolist()
        for each in map(_bytes, self.entries(payload)):
            at = self.functions.dsm_entry_block(each) * PAGE
            twin = ffi.NULL if twins is None else _bytes(twins[at:])
            self.functions.dsm_store_entry(each, mask, _bytes(frames[at:]), twin, is_writable)


def _bytes(buffer):
    return ffi.from_buffer("uint8_t[]", buffer)


class Plain(Shim):
    """The same C code, built for any processor."""

    def __init__(self, directory):
        library = directory / "plain.so"
        flags = [
            "-std=c11",
            "-O2",
            "-Wall",
            "-Wextra",
            "-Werror",
            "-D_GNU_SOURCE",
            "-DDSM_PLAIN",
            "-shared",
            "-fPIC",
        ]
        sources = [str(NATIVE / name) for name in ("manager/diffs/diff.c", "common/signal_safe/os.c")]
        subprocess.run(["gcc", *flags, f"-I{NATIVE}", *sources, "-o", str(library)], check=True)
        loaded = ctypes.CDLL(str(library))
        self.functions = SimpleNamespace()
        for name in (name for name in dir(lib) if hasattr(loaded, name)):
            address = ctypes.cast(getattr(loaded, name), ctypes.c_void_p).value
            setattr(self.functions, name, ffi.cast(ffi.typeof(ffi.addressof(lib, name)), address))


# -- the reference -----------------------------------------------------------------------------------------

BLOCK = 4096
RUNS, MASK, FULL, DENSE, WORDS = 1, 2, 3, 4, 5


def entry(block: int, encoding: int, body: bytes) -> bytes:
    return struct.pack("<IHH", block, encoding, len(body)) + body + b"\0" * (-len(body) % 8)


def runs_of(changed: np.ndarray) -> list[tuple[int, int]]:
    """Return (offset, length) of each run of true values."""
    edges = np.flatnonzero(np.diff(np.concatenate(([False], changed, [False])).astype(np.int8)))
    return [(int(low), int(high - low)) for low, high in edges.reshape(-1, 2)]


def bodies(frame: np.ndarray, twin: np.ndarray) -> dict[int, bytes]:
    """Return every possible encoding of the changes to a block."""
    changed = frame != twin
    if not changed.any():
        return {}
    data = frame[changed].tobytes()
    runs, mask = runs_of(changed), np.packbits(changed, bitorder="little").tobytes()
    found = {
        RUNS: struct.pack("<H", len(runs)) + b"".join(struct.pack("<HH", *run) for run in runs) + data,
        MASK: mask + data,
        DENSE: mask + frame.tobytes(),
    }
    if len(runs) > 127 and (changed[::8].repeat(8) == changed).all():
        found[WORDS] = np.packbits(changed[::8], bitorder="little").tobytes() + data
    if changed.all():
        found[FULL] = data
    return found


def payload(frames: np.ndarray, twins: np.ndarray, page_size: int, runs: list[tuple[int, int]]) -> bytes:
    """Return the diff of some runs of pages, in the encodings that C chooses."""
    out = b""
    for page, count in runs:
        for block in range(page * page_size // BLOCK, (page + count) * page_size // BLOCK):
            part = slice(block * BLOCK, (block + 1) * BLOCK)
            found = bodies(frames[part], twins[part])
            if found:
                encoding = min(found, key=lambda each: len(found[each]))
                changed = frames[part] != twins[part]
                if changed.sum() >= 3072 and len(runs_of(changed)) > 8:  # faster than packing the bytes
                    encoding = DENSE
                out += entry(block, encoding, found[encoding])
    return out


def parse(data: bytes) -> list[tuple[int, int, dict[int, int]]]:
    """Return (block, encoding, {offset: value}) of each entry."""
    found = []
    at = 0
    while at < len(data):
        block, encoding, length = struct.unpack_from("<IHH", data, at)
        body = data[at + 8 : at + 8 + length]
        if encoding == FULL:
            offsets = list(range(BLOCK))
        elif encoding == WORDS:
            bits = np.unpackbits(np.frombuffer(body[:64], np.uint8), bitorder="little")
            offsets, body = np.flatnonzero(bits.repeat(8)).tolist(), body[64:]
        elif encoding in (MASK, DENSE):
            bits = np.unpackbits(np.frombuffer(body[:512], np.uint8), bitorder="little")
            offsets, body = np.flatnonzero(bits).tolist(), body[512:]
            body = body if encoding == MASK else bytes(body[offset] for offset in offsets)
        else:
            (count,) = struct.unpack_from("<H", body)
            pairs = [struct.unpack_from("<HH", body, 2 + 4 * i) for i in range(count)]
            offsets = [offset + i for offset, size in pairs for i in range(size)]
            body = body[2 + 4 * count :]
        found.append((block, encoding, dict(zip(offsets, body, strict=True))))
        at += 8 + length + -length % 8
    return found
