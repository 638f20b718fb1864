"""A column of a Parquet file, or of a folder of parts, through pyarrow.

A numpy array has no nulls and no text of varying length.  So a column with nulls becomes floats with NaN, as
in pandas, and text gets the width of its longest value.
"""

import bisect
import contextlib
import functools
import itertools
import json
import os
import re
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from dsm.system.files import staging
from dsm.worker.files.formats import source
from dsm.worker.files.formats.source import Description, Source
from dsm.worker.files.formats.target import Sink, Target

_BATCH_ROWS = 2**16
#: The files that Spark and Dask write beside the parts.
_BOOKKEEPING = re.compile(r"_SUCCESS|_(common_)?metadata|\..*\.crc")


@contextlib.contextmanager
def open_array(path: str, key: str | None) -> Iterator[Source]:
    """Open a column by its name."""
    pa, datasets = (source.library(it, "arrow", path) for it in ("pyarrow", "pyarrow.dataset"))
    table = datasets.dataset(path, format="parquet", partitioning="hive")
    parts = sorted(table.get_fragments(), key=lambda it: source.by_number(it.path))
    schemas = [table.schema, *(it.physical_schema for it in parts)]
    names = dict.fromkeys(name for it in schemas for name in it.names)
    if key is None:
        key = source.only_key(path, [it for it in names if it not in _indices(table.schema)])
    if key not in names:
        raise source.unknown_key(path, key, names)
    fields = [pa.schema([it.field(key)]) for it in schemas if key in it.names]
    schema = pa.unify_schemas(fields, promote_options="permissive")
    groups = [group for part in parts for group in part.split_by_row_group()]
    edges = list(itertools.accumulate((it.row_groups[0].num_rows for it in groups), initial=0))
    kind = schema.field(key).type
    kind = kind.value_type if pa.types.is_dictionary(kind) else kind

    def values(group: Any) -> Any:
        rows = max(1, group.row_groups[0].num_rows)  # numpy can use a single batch without a copy
        return group.to_table(schema=schema, columns=[key], batch_size=rows, use_threads=False)[0].cast(kind)

    if kind in (pa.string(), pa.large_string(), pa.string_view()):
        kind = pa.large_string()
        dtype = _text_dtype(path, key, "U", map(values, groups))
    elif kind in (pa.binary(), pa.large_binary()):
        dtype = _text_dtype(path, key, "S", map(values, groups))
    else:
        dtype = pa.array([], kind).to_numpy(zero_copy_only=False).dtype
        if dtype.kind in "biu" and any(_has_nulls(it, key, values) for it in groups):
            kind, dtype = pa.float64(), np.dtype(float)  # the cast refuses an integer that it would round

    def read(tile: source.Tile) -> Any:
        (rows,), at = tile, bisect.bisect_right(edges, tile[0].start) - 1
        return np.asarray(
            values(groups[at])[rows.start - edges[at] : rows.stop - edges[at]].to_numpy(), dtype
        )

    def describe() -> Description:
        if not groups:
            return Description()
        options: dict[str, Any] = {
            "parquet": {"compression": _compression(groups[0].metadata)},
            "zone": {"tz": getattr(kind, "tz", None)},
        }
        return Description(chunks=[max(np.diff(edges).tolist())], options=options)

    files = [it.path for it in parts]
    yield Source((edges[-1],), dtype, read, edges=sorted(set(edges)), files=files, describe=describe)


def _indices(schema: Any) -> list[Any]:
    """Return the columns that pandas has made from an index."""
    return list((schema.pandas_metadata or {}).get("index_columns", ()))


def _compression(metadata: Any) -> str:
    """Return the codec of a file's first column, by the name that the writer takes."""
    codec: str = metadata.row_group(0).column(0).compression if metadata.num_row_groups else "SNAPPY"
    return {"UNCOMPRESSED": "NONE", "UNKNOWN": "LZ4"}.get(codec, codec)  # pyarrow cannot name Hadoop's LZ4


def _has_nulls(group: Any, key: str, values: Any) -> bool:
    """Read the column only if the file has no statistics for it."""
    metadata = group.row_groups[0].metadata
    for column in map(metadata.column, range(metadata.num_columns)):
        if column.path_in_schema == key and column.statistics and column.statistics.has_null_count:
            return bool(column.statistics.null_count)
    return bool(values(group).null_count)


def _text_dtype(path: str, key: str, letter: str, pieces: Iterator[Any]) -> np.dtype[Any]:
    compute, width = source.library("pyarrow.compute", "arrow", path), 1
    length = compute.utf8_length if letter == "U" else compute.binary_length
    for piece in pieces:
        if piece.null_count or compute.any(compute.ends_with(piece, "\0")).as_py():
            raise source.refusal(
                path, f"the text in {key!r} has nulls or ends with a zero character, which a numpy array "
                "cannot represent. Read it with pandas, and fill it"
            )  # fmt: skip
        width = max(width, compute.max(length(piece)).as_py() or 0)
    return np.dtype(f"{letter}{width}")


@contextlib.contextmanager
def create(path: str, folder: str, targets: dict[str, Target]) -> Iterator[list[Sink]]:
    """Write a file with new columns, and with the other columns of the old one.  NaN becomes null."""
    pa, pq = (source.library(it, "arrow", path) for it in ("pyarrow", "pyarrow.parquet"))
    first, types = _columns(pa, targets)
    with staging.next_version(path, folder, is_copied=False) as staged, contextlib.ExitStack() as stack:
        old = stack.enter_context(pq.ParquetFile(path)) if os.path.exists(path) else None
        kept = {it.name: it for it in old.schema_arrow} if old else {}
        others = [it for it in kept if it not in targets]
        if old and others and (old.metadata.num_rows,) != first.shape:
            raise ValueError(f"its other columns have {old.metadata.num_rows} rows. Use another path")
        fields = (kept if others else {}) | {key: pa.field(key, it) for key, it in types.items()}
        schema = pa.schema(fields.values(), _metadata(old.schema_arrow, types) if old and others else None)
        options = first.like.options.get(
            "parquet", {"compression": _compression(old.metadata)} if old else {}
        )
        writer = stack.enter_context(pq.ParquetWriter(staged, schema, **options))
        batches = old.iter_batches(_BATCH_ROWS, columns=others) if old and others else iter(())
        waiting: list[Any] = []

        def write(tile: source.Tile, *values: Any) -> None:
            columns, count = _converted(pa, types, values), len(values[0])
            if others:
                while sum(map(len, waiting)) < count:
                    waiting.append(next(batches))
                rest = pa.Table.from_batches(waiting)
                columns |= {it: rest[it][:count] for it in others}
                waiting[:] = rest[count:].to_batches()
            writer.write_table(
                pa.table([columns[it] for it in fields], schema=schema), (first.chunks or [None])[0]
            )

        yield [Sink(list(targets), write, first.chunks)]


@contextlib.contextmanager
def create_parts(path: str, folder: str, targets: dict[str, Target]) -> Iterator[list[Sink]]:
    """Write a folder with a file for each tile.  It may replace parts that have no other columns."""
    pa, pq = (source.library(it, "arrow", path) for it in ("pyarrow", "pyarrow.parquet"))
    first, types = _columns(pa, targets)
    old = list(os.scandir(path)) if os.path.exists(path) else []
    for entry in (it for it in old if not _BOOKKEEPING.fullmatch(it.name)):
        is_part = entry.is_file() and entry.name.endswith(".parquet")
        if not is_part or not targets.keys() >= {*pq.read_schema(entry.path).names}:
            raise ValueError(f"{entry.name!r} has data that the new parts would lack. Use another folder")
    os.mkdir(staged := os.path.join(folder, "next"))
    write = functools.partial(_write_part, staged, types, first)
    if first.shape == (0,):
        write((slice(0, 0),), *(np.zeros(0, it.dtype) for it in targets.values()))
    yield [Sink(list(targets), write, first.chunks, is_parallel=True)]
    staging.install(staged, path, replaces_folder=bool(old))


def _write_part(folder: str, types: dict[str, Any], first: Target, tile: source.Tile, *values: Any) -> None:
    """A name has the part's first row, with leading zeros, because other readers sort the names as text."""
    pa, pq = (source.library(it, "arrow", folder) for it in ("pyarrow", "pyarrow.parquet"))
    path = os.path.join(folder, f"part-{tile[0].start:015}.parquet")
    options = first.like.options.get("parquet", {})
    pq.write_table(pa.table(_converted(pa, types, values)), path, (first.chunks or [None])[0], **options)


def _columns(pa: Any, targets: dict[str, Target]) -> tuple[Target, dict[str, Any]]:
    """Return the first column, whose model gives the form of the files, and the types of all."""
    first, shapes = next(iter(targets.values())), {it.shape for it in targets.values()}
    if "" in targets or len(shapes) > 1 or len(first.shape) != 1:
        raise ValueError(
            "a table has named columns of one length. Pass a key and a vector, or a dict of them"
        )
    like = Description(chunks=first.chunks, options=first.like.options)
    return Target(first.shape, first.dtype, like), {key: _type(pa, it) for key, it in targets.items()}


def _converted(pa: Any, types: dict[str, Any], arrays: Sequence[Any]) -> dict[str, Any]:
    def column(kind: Any, values: Any) -> Any:
        if values.dtype.kind in "SU":  # pyarrow would end each at its first zero
            return pa.array(values.tolist(), kind)
        native = values.astype(values.dtype.newbyteorder("="), copy=False)
        return pa.array(native, from_pandas=True).cast(kind)

    return dict(zip(types, map(column, types.values(), arrays), strict=True))


def _type(pa: Any, it: Target) -> Any:
    """Return a column's type.  Times get the model's zone."""
    kind = pa.from_numpy_dtype(it.dtype.newbyteorder("="))
    return pa.timestamp(kind.unit, **it.like.options.get("zone", {})) if pa.types.is_timestamp(kind) else kind


def _metadata(schema: Any, types: dict[str, Any]) -> dict[bytes, Any]:
    """Return a table's metadata, without what pandas has noted about the columns whose type changes."""
    metadata = dict(schema.metadata or {})
    if notes := schema.pandas_metadata:
        changed = {it.name for it in schema if types.get(it.name, it.type) != it.type} - {
            *map(str, _indices(schema))
        }
        columns = [it for it in notes["columns"] if it.get("field_name", it["name"]) not in changed]
        metadata[b"pandas"] = json.dumps(notes | {"columns": columns})
    return metadata
