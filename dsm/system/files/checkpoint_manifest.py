"""The manifest, which describes everything in a checkpoint.

The format is permanent, so these types are separate from those in messages.  A new field needs a default.
If older releases cannot safely ignore it, it also needs a new `VERSION`.
"""

import zlib
from pathlib import Path
from typing import Literal

import msgspec

from dsm.errors import UsageError

#: The highest version that this release reads.  It writes the lowest one that can describe the contents.
VERSION = 2
FILE_NAME = "manifest.json"


class SavedLayout(msgspec.Struct, omit_defaults=True):
    """See `ArrayLayout`."""

    shape: tuple[int, ...]
    dtype: str
    order: str
    align: Literal["rows"] | None = None

    @property
    def is_plain(self) -> bool:
        """False if the rows are aligned or the dtype needs an extension."""
        return not self.align and '{"module":' not in self.dtype


class SavedObject(msgspec.Struct):
    """See `PickledObject`."""

    kind: str
    signature: int


class SavedBlocks(msgspec.Struct, omit_defaults=True):
    """See `AllocatedRun`."""

    address: int
    size: int
    used: str = ""
    nbytes: int = 0
    align: int = 0
    place: str = ""


class SavedRegion(msgspec.Struct):
    """A region; see `RegionOptions`.  Its position in the manifest is the number of its data file."""

    name: str | None
    nbytes: int
    page_size: int
    consistency: str
    home: str | int
    fill: bytes
    layout: SavedLayout | None
    max_staleness_ns: int
    use: str
    heap: str | None
    #: None for the job's default.
    replicas: int | None
    #: Only for regions of heaps.
    address: int = 0
    blocks: list[SavedBlocks] = []
    #: Length of the data file's header, and the checksum of the data after it.
    offset: int = 0
    checksum: int = 0
    #: True if its pages came from a file on demand, so that it may not fit into memory.
    on_demand: bool = False
    writer: int | None = None
    pickled: SavedObject | None = None

    @property
    def version(self) -> int:
        """The lowest version of the format that can describe the region."""
        return 2 if self.pickled or (self.layout and not self.layout.is_plain) else 1


class SavedHeap(msgspec.Struct):
    """A heap; see `HeapOptions`."""

    name: str
    kind: str
    manager: str
    min_system_alloc: int
    max_bytes: int
    page_size: int
    consistency: str
    debug: bool
    #: Requested bytes of the blocks in its extents, for statistics.
    requested: int = 0


class Manifest(msgspec.Struct):
    """The state of a job, without the contents of its memory."""

    program: str
    step: int
    atomics: dict[str, int]
    heaps: list[SavedHeap]
    regions: list[SavedRegion]


class _Signature(msgspec.Struct):
    """The fields that every version has."""

    format: Literal["dsm checkpoint"]
    version: int


class _SealedManifest(_Signature):
    crc32: int
    contents: msgspec.Raw


def encode_manifest(manifest: Manifest) -> bytes:
    """Return the bytes of a manifest file."""
    contents = msgspec.json.format(msgspec.json.encode(manifest), indent=1)
    version = max((region.version for region in manifest.regions), default=1)
    sealed = _SealedManifest("dsm checkpoint", version, zlib.crc32(contents), msgspec.Raw(contents))
    return msgspec.json.encode(sealed) + b"\n"


def read_manifest(checkpoint: Path) -> Manifest:
    """Read the manifest of a checkpoint; raise `UsageError` if it is damaged or too new."""
    path = checkpoint / FILE_NAME
    try:
        data = path.read_bytes()
        version = msgspec.json.decode(data, type=_Signature).version
        if version > VERSION:
            raise UsageError(
                f"cannot resume from {checkpoint}: it has format version {version}, but this release reads "
                f"versions up to {VERSION}. Upgrade dsm"
            )
        sealed = msgspec.json.decode(data, type=_SealedManifest)
        if zlib.crc32(bytes(sealed.contents)) != sealed.crc32:
            raise damaged(path, "does not match its checksum")
        return msgspec.json.decode(sealed.contents, type=Manifest)
    except FileNotFoundError:
        raise damaged(path, "is missing") from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise damaged(path, f"is not a dsm manifest ({error})") from None


def damaged(path: Path, problem: str) -> UsageError:
    """Return the error for a damaged file in a checkpoint."""
    return UsageError(
        f"cannot resume from {path.parent}: {path.name} {problem}. Restore the checkpoint from a backup, or "
        "start over with another directory"
    )
