"""Everything that one process does with an object works the same in a worker and in a remote client."""

import asyncio
import copy
import pickle
import queue
import zlib
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

import dsm
from dsm.services.store.objects.files import write_file
from dsm.services.store.objects.memory import HEADER

SAMPLE = Path(__file__).parents[3] / "vectors" / "object_v1.dsmobj"
PROGRAMS = []


def program(function):
    PROGRAMS.append(function)
    return function


@program
def sections_are_views(node, tmp):
    obj = node.new_object((2, 3), "u1", meta={"step": np.int64(12)}, tag="field")
    obj.array += 1
    obj.data[5] = 9
    assert obj.array.tolist() == [[1, 1, 1], [1, 1, 9]]
    assert (obj.meta, obj.metadata, obj.tag) == ({"step": 12}, b'{"step":12}', "field")
    assert HEADER.unpack(obj.header) == (zlib.crc32(b"field"), 11, True, 6)
    assert obj.header.readonly


@program
def dtypes_and_shapes_survive(node, tmp):
    for dtype in ("f2", ">i4", "M8[s]", "U3", [("a", "i1"), ("b", "f8", 2)]):
        for shape in ((), (0,), (2, 0), (3, 2)):
            values = np.ones(shape, dtype)
            wrapped = node.wrap_object(values)
            wrapped.deep_copy().save(tmp / "o")
            np.testing.assert_array_equal(node.load_object(tmp / "o").array, values, strict=True)
            np.testing.assert_array_equal(node.pack_object({"v": values})["v"], values, strict=True)
            assert node.get(wrapped.handle()).result() == values.tobytes()


@program
def sizes_may_be_text_and_paths_may_start_with_a_tilde(node, tmp):
    obj = node.new_object(1, meta_size="1K", capacity="4K")
    obj.resize(data_size="2 KiB")
    with mock.patch.dict("os.environ", HOME=str(tmp)):
        obj.save("~/o")
        loaded = node.load_object("~/o")
    assert (tmp / "o").exists()
    assert (len(loaded.metadata), len(loaded.data)) == (1024, 2048)


@program
def metadata_has_up_to_65535_bytes(node, tmp):
    assert node.new_object(1, meta=b"m" * 65535).meta == b"m" * 65535
    with pytest.raises(dsm.UsageError, match="needs 65536 bytes"):
        node.new_object(1, meta=bytes(65536))
    obj = node.new_object(1, meta_size=10)
    obj.meta = [1, 2]
    with pytest.raises(dsm.UsageError, match="only 10 fit"):
        obj.meta = "x" * 10
    assert obj.meta == [1, 2]


@program
def the_border_moves_within_the_capacity(node, tmp):
    obj = node.new_object((2, 2), "u1", meta=b"ab", capacity=10)
    obj.data[:] = b"cdef"
    obj.resize(3)
    assert (obj.meta, obj.data, obj.array.shape) == (b"abc", b"def", (3,))
    obj.resize(0, 10)
    assert (obj.data, obj.array.shape) == (b"abcdef\0\0\0\0", (5, 2))
    assert obj.compare(obj.deep_copy()) is None
    with pytest.raises(dsm.UsageError, match="from 0 to 9"):
        obj.resize(1, 10)


@program
def copies_share_memory_and_deep_copies_do_not(node, tmp):
    for obj in (node.new_object(3, meta=1), node.wrap_object(np.zeros(3), meta=1)):
        shallow, deep = copy.copy(obj), copy.deepcopy(obj)
        assert obj.compare(deep) is None
        obj.array[0] = 5
        obj.release()
        assert (shallow.array[0], deep.array[0]) == (5, 0)
        with pytest.raises(dsm.ClosedError, match="released"):
            obj.handle()


@program
def comparison_and_checksum_cover_every_section(node, tmp):
    obj = node.new_object(3 << 20, "u1", meta=b"abc")
    other = obj.deep_copy()
    assert other.checksum() == obj.checksum() == zlib.crc32(b"".join([obj.header, obj.metadata, obj.data]))
    sums = {obj.checksum()}
    other.array[2_000_000:] = 7
    sums.add(other.checksum())
    assert str(obj.compare(other)) == "data differs at byte 2000000: 0 != 7"
    other.meta = b"abd"
    sums.add(other.checksum())
    assert obj.compare(other) == ("metadata", 2, 99, 100)
    other.resize(4)
    assert obj.compare(other) == ("header", "meta_size", 3, 4)
    assert len(sums | {other.checksum()}) == 4
    assert node.new_object(1, "i8").compare(node.new_object(1, "f8")).where == "dtype"


@program
def wipe_also_clears_spare_capacity(node, tmp):
    obj = node.new_object(8, "u1", meta={"a": 1})
    obj.array[:] = 1
    obj.resize(data_size=2)
    obj.wipe()
    obj.resize(data_size=8)
    assert (obj.meta, obj.data) == (None, bytes(8))


def sample(node):
    values = {"x": np.arange(6, dtype="<f4").reshape(2, 3), "unit": "µm", "axes": ["a", ""], "raw": b"\0\1"}
    return node.pack_object(values, meta={"step": 12}, tag="sample")


@program
def the_stored_file_is_read_and_written(node, tmp):
    obj = node.load_object(SAMPLE)
    assert (obj.tag, obj.meta, obj.fields) == ("sample", {"step": 12}, ("x", "unit", "axes", "raw"))
    assert (obj["x"][1, 2], obj["unit"], obj["axes"], obj["raw"]) == (5, "µm", ["a", ""], b"\0\1")
    assert np.shares_memory(obj["x"], obj.array)
    sample(node).save(tmp / "o")
    assert [path.read_bytes() for path in tmp.iterdir()] == [SAMPLE.read_bytes()]


@program
def an_object_is_a_collection_of_field_names(node, tmp):
    obj = node.pack_object({"a": 1, "b": [["x"], ["y"]]})
    assert (list(obj), "a" in obj, [] in obj) == (["a", "b"], True, False)


@program
def saving_keeps_the_permissions(node, tmp):
    (path := tmp / "o").touch()
    for mode in (0o600, 0o666):
        path.chmod(mode)
        sample(node).save(path)
        assert path.stat().st_mode & 0o777 == mode


@program
def damaged_files_are_rejected(node, tmp):
    good = SAMPLE.read_bytes()
    for at in range(0, len(good), 9):
        for bad in (good[:at], good[:at] + bytes([good[at] ^ 0x80]) + good[at + 1 :]):
            (tmp / "o").write_bytes(bad)
            with pytest.raises(dsm.UsageError, match="cannot load"):
                node.load_object(tmp / "o")


@program
def a_schema_cannot_describe_pointers_or_other_memory(node, tmp):
    for dtype, offset in ((b"O", 0), (b"T", 0), (b"u8", 9), (b"nonsense", 0)):
        schema = b'{"array":{"kind":"array","dtype":"\\"%s\\"","shape":[2],"offset":%d},"fields":{}}'
        write_file(tmp / "o", "", schema % (dtype, offset), [HEADER.pack(0, 0, False, 16), bytes(16)])
        with pytest.raises(dsm.UsageError, match="invalid"):
            print(node.load_object(tmp / "o").array)


@program
def types_have_printers_and_totals(node, tmp):
    obj = node.wrap_object(b"hi\n", tag="note")
    node.register_type("note", lambda obj: bytes(obj.data).decode())
    assert obj.dump() == "hi\n"
    assert node.types()["note"] == dsm.ObjectTypeInfo("note", True, 1, 19)
    node.unregister_type("note")
    assert obj.dump().split()[-5:] == ["00000000", "68", "69", "0a", "hi."]
    del obj
    assert "note" not in node.types()


@program
def handles_reach_each_section_in_order(node, tmp):
    obj = node.new_object(10, "u1", meta=b"meta")
    obj.array[:] = range(10)
    handle = obj.handle()
    assert pickle.loads(pickle.dumps(handle)) == dsm.ObjectHandle.parse(str(handle)) == handle
    node.put(handle[2:][:2], b"ab")
    assert node.get(str(handle[1:-5])).result() == b"\1ab\4"
    assert node.get(obj.handle("metadata")).result() == b"meta"
    assert node.get(obj.handle("header")).result() == obj.header


@program
def atomics_wrap_around_and_compare(node, tmp):
    for obj in (node.new_object(2, "i8", meta=b"odd"), node.wrap_object(np.zeros(2, "i8"), meta=b"odd")):
        cell = obj.handle()[8:]
        assert node.fetch_add(cell, -3).result() == 0
        assert node.compare_exchange(cell, 0, 1).result() is False
        assert node.compare_exchange(cell, -3, 2**63 - 1).result() is True
        node.fetch_add(cell).result()
        obj.pull()
        assert obj.array.tolist() == [0, -(2**63)]


@program
def a_view_keeps_the_object_and_a_handle_does_not(node, tmp):
    obj = node.new_object(100, "u1")
    obj.array[:] = 1
    handle, view = obj.handle(), obj.array[5:].data
    del obj
    assert node.get(handle[:1]).result() == b"\1"
    del view
    successors = [node.new_object(100, "u1") for _ in range(3)]
    with pytest.raises(dsm.ClosedError, match="it was freed"):
        node.put(handle[:1], b"x").result()
    assert [node.get(each.handle()).result() for each in successors] == [bytes(100)] * 3


@program
def cleanup_follows_the_last_reference(node, tmp):
    values, cleaned = np.zeros(3), queue.Queue()
    node.publish("wrapped", node.wrap_object(values, cleanup=cleaned.put))
    view = node.need("wrapped").array
    assert np.shares_memory(view, values)
    node.drop("wrapped")
    assert cleaned.empty()
    del view
    assert cleaned.get(timeout=10) is values


@program
def the_directory_lists_replaces_and_drops(node, tmp):
    first, second = node.new_object(1, meta=1), node.new_object(1, meta=2)
    wanted = node.want("d/1", lambda obj: obj.meta)
    assert node.want("d/1", print).cancel()
    for name in ("d/2", "d/10", "d/1"):
        node.publish(name, first)
    assert wanted.result(10) == node.want("d/2", lambda obj: obj.meta).result(10) == 1
    assert (node.names("d/?"), node.names("*/1[0-9]")) == (["d/1", "d/2"], ["d/10"])
    with pytest.raises(dsm.UsageError, match="another object has that name"):
        node.publish("d/1", second)
    node.publish("d/1", second, replace=True)
    assert (node.need("d/1", 0).meta, second.references()) == (2, 2)
    assert [node.drop(name) for name in [*node.names("d/*"), "d/1"]] == [True, True, True, False]
    with pytest.raises(dsm.WaitTimeoutError, match="'d/1'"):
        node.need("d/1", timeout=0)


@program
def many_pools_close_and_start_again(node, tmp):
    survivors = []
    for kind in ("lazy", "eager"):
        for manager in ("pooled", "direct"):
            pool = node.pool("again", kind=kind, manager=manager, min_system_alloc="1M")
            survivors.append(node.pack_object({"x": b"alive"}, pool=pool))
            pool.check()
            assert pool.close() == pool.close() == 1
            managed = 4096 if manager == "direct" else 1 << 20
            assert pool.info() == dsm.ObjectPoolInfo("again", kind, manager, True, 1, 69, 69, managed)
            with pytest.raises(dsm.ClosedError, match="closed"):
                node.new_object(1, pool=pool)
    assert [node.get(each.handle()).result() for each in survivors] == [b"alive"] * 4
    survivors.clear()
    for use in (pool.info, lambda: node.new_object(1, pool=pool)):
        with pytest.raises(dsm.ClosedError, match="closed"):
            use()


@program
def a_full_pool_has_room_after_a_release(node, tmp):
    for manager in ("pooled", "direct"):
        pool = node.pool("small", max_bytes="1M", manager=manager)
        with pytest.raises(dsm.TooLargeError):
            node.new_object(1 << 20, pool=pool)
        for _ in range(5):
            with node.new_object(700_000, "u1", pool=pool), pytest.raises(dsm.FullError):
                node.new_object(700_000, "u1", pool=pool)
        assert pool.close() == 0


@program
def mistakes_are_explained(node, tmp):
    obj, frozen = node.new_object(4), node.wrap_object(bytes(8))
    handle = obj.handle()
    mistakes = {
        "Python objects": lambda: node.new_object(1, object),
        "JSON": lambda: node.new_object(1, meta={1}),
        "capacity is 7": lambda: node.new_object(1, capacity=7),
        "name of the type": lambda: node.new_object(1, tag=5),
        "C-contiguous": lambda: node.wrap_object(np.zeros(4)[::2]),
        "as bytes": lambda: node.get(handle, np.empty(4, object)),
        "field 'x'": lambda: node.pack_object({"x": {}}),
        "mask would be lost": lambda: node.pack_object({"x": np.ma.array([1], mask=[1])}),
        "'mixed'.*would change": lambda: node.pack_object({"mixed": [1, "x"]}),
        "'nul'.*would change": lambda: node.pack_object({"nul": [b"a\0"]}),
        "async function": lambda: node.wrap_object(b"x", asyncio.sleep),
        "never be awaited": lambda: node.want("x", asyncio.sleep),
        "no field named": lambda: obj["x"],
        "not a data object": lambda: node.publish("x", np.zeros(1)),
        "is None": lambda: node.need(None),
        "not a handle": lambda: node.get(obj),
        "bytes 0 to 33": lambda: handle[:33],
        "has 3 bytes": lambda: node.put(handle, b"abc"),
        "read-only buffer": lambda: node.get(handle, bytes(32)),
        "read-only memory": lambda: node.fetch_add(frozen.handle()).result(),
        "aligned": lambda: node.fetch_add(handle[1:9]).result(),
        "header": lambda: node.put(obj.handle("header")[:1], b"x").result(),
        "past the end": lambda: node.get(f"{handle}0").result(),
        "cannot move": lambda: frozen.resize(1),
        "cannot pickle": lambda: pickle.dumps(obj),
        "exists with kind": lambda: node.pool(kind="eager"),
        "not a regular file": lambda: obj.save(tmp),
    }
    for text, mistake in mistakes.items():
        with pytest.raises(dsm.UsageError, match=text):
            mistake()


@pytest.mark.parametrize("function", PROGRAMS)
def test_program(run, function, tmp_path):
    run(function, tmp_path)


def _arrow(node):
    import pyarrow

    table = pyarrow.table({"n": [1, None, 3], "s": ["a", "b", ""]})
    obj = node.pack_object({"table": table, "count": 3})
    found = node.open_object(obj.handle())["table"]
    del obj
    node.pack_object({"table": table.slice(1)})
    assert found.equals(table)


def test_an_arrow_table_is_a_field(run):
    pytest.importorskip("pyarrow")
    run(_arrow)
