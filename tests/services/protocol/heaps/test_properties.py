"""Properties of heaps come from an argument, the environment, a file or the default, in this order."""

from __future__ import annotations

import enum
import re
from pathlib import Path

import pytest

from dsm.errors import UsageError
from dsm.services.protocol.heaps.properties import PROPERTIES, heap_options

ROOT = Path(__file__).parents[4]
VARIABLES = {key: row.name for key, row in PROPERTIES.items()}

#: Values by argument, environment, file and default.
CASES = {
    "kind": ("eager", "lazy", "eager", "lazy"),
    "min_system_alloc": (4096, "1M", "32K", 16 << 20),
    "max_bytes": ("1G", "512M", 65536, 0),
    "page_size": (65536, "8K", 16384, 4096),
    "consistency": ("release", "sequential", "release", "sequential"),
    "debug": (True, "0", True, False),
}
MEANS = {"1M": 1 << 20, "32K": 32 << 10, "1G": 1 << 30, "512M": 512 << 20, "8K": 8192, "0": False}


def _file(tmp_path, text):
    path = tmp_path / "dsm.toml"
    path.write_text(text)
    return {"DSM_CONFIG": str(path)}


def _toml(key, value):
    shown = f'"{value}"' if isinstance(value, str) else str(value).lower()
    return f"[heap]\n{key} = {shown}\n"


@pytest.mark.parametrize("key", CASES)
def test_argument_environment_file_default(tmp_path, key):
    argument, environment, file, default = CASES[key]

    def found(given, environ):
        options, chosen = heap_options("h", {key: given}, environ)
        assert chosen == ((key,) if given is not None else ())
        return getattr(options, key)

    both = {VARIABLES[key]: str(environment), **_file(tmp_path, _toml(key, file))}
    assert found(argument, both) == MEANS.get(argument, argument)
    assert found(None, both) == MEANS.get(environment, environment)
    assert found(None, _file(tmp_path, _toml(key, file))) == MEANS.get(file, file)
    assert found(None, {}) == default == PROPERTIES[key].default


@pytest.mark.parametrize("kind", ["eager", "lazy"])
def test_each_kind_has_its_own_manager_property(tmp_path, kind):
    default, other = "pooled", "direct"
    key = f"{kind}_manager"

    def found(given, environ):
        return heap_options("h", {"kind": kind, "manager": given}, environ)[0].manager

    assert found(None, {}) == default == PROPERTIES[key].default
    assert found(None, _file(tmp_path, _toml(key, other))) == other
    assert found(None, {VARIABLES[key]: default, **_file(tmp_path, _toml(key, other))}) == default
    assert found(other, {VARIABLES[key]: default}) == other
    # The property of the other kind has no effect.
    others = "lazy_manager" if kind == "eager" else "eager_manager"
    assert found(None, {VARIABLES[others]: other}) == default


@pytest.mark.parametrize(
    ("key", "value", "said"),
    [
        ("kind", "fast", "must be 'eager' or 'lazy'"),
        ("kind", 5, "must be 'eager' or 'lazy'"),
        ("eager_manager", "malloc", "must be 'pooled' or 'direct'"),
        ("lazy_manager", "tcmalloc", "must be 'pooled' or 'direct'"),
        ("min_system_alloc", "100", "must be 4096 to"),
        ("min_system_alloc", "1X", "give a number of bytes, or a number with the suffix K, M, G or T"),
        ("min_system_alloc", -1, "-1"),
        ("max_bytes", 100, "at least 4096 bytes, or 0"),
        ("max_bytes", 1 << 63, "at least 4096 bytes, or 0"),
        ("page_size", 5000, "must be a power of two"),
        ("page_size", "4M", "must be a power of two"),
        ("consistency", "bounded", "must be 'sequential' or 'release'"),
        ("debug", "perhaps", "must be on or off"),
    ],
)
def test_a_refused_value_is_named_with_its_place(tmp_path, key, value, said):
    if key in ("eager_manager", "lazy_manager"):
        argument = {"manager": value, "kind": key.split("_")[0]}
    else:
        argument = {key: value}
    with pytest.raises(UsageError) as caught:
        heap_options("h", argument, {})
    assert said in str(caught.value) and (key in str(caught.value) or "manager" in str(caught.value))
    with pytest.raises(UsageError) as caught:
        heap_options("h", {}, {VARIABLES[key]: str(value)})
    assert said in str(caught.value) or "bytes" in str(caught.value)
    assert VARIABLES[key] in str(caught.value)
    if value != 1 << 63:  # TOML has no such number
        environ = _file(tmp_path, _toml(key, value))
        with pytest.raises(UsageError) as caught:
            heap_options("h", {}, environ)
        assert said in str(caught.value) and f"{key} in [heap] of {environ['DSM_CONFIG']}" in str(
            caught.value
        )


@pytest.mark.parametrize(
    "contents",
    [
        b"[heap]\nkind = 'eager'\n\xff",
        b"a = " + b"[" * 100_000,
        b"[heap]\nmax_bytes = " + b"9" * 5000,
        b"[heap]\nkind = 'eager'\nkind = 'lazy'",
        b"\0" * 100,
    ],
)
def test_an_invalid_file_is_refused(tmp_path, contents):
    (tmp_path / "dsm.toml").write_bytes(contents)
    with pytest.raises(UsageError, match=r"cannot read DSM_CONFIG='.*dsm\.toml': invalid TOML: "):
        heap_options("h", {}, {"DSM_CONFIG": str(tmp_path / "dsm.toml")})


def test_a_directory_instead_of_a_file_is_refused(tmp_path):
    with pytest.raises(UsageError, match=r"cannot read DSM_CONFIG='.*': Is a directory"):
        heap_options("h", {}, {"DSM_CONFIG": str(tmp_path)})


@pytest.mark.parametrize("text", ["1.5", "true", "[1, 2]", "{a = 1}", "nan", "1979-05-27", "9" * 30, "''"])
@pytest.mark.parametrize("key", ["kind", "min_system_alloc", "max_bytes", "page_size", "consistency"])
def test_values_of_other_types_name_the_file_and_the_key(tmp_path, key, text):
    environ = _file(tmp_path, f"[heap]\n{key} = {text}\n")
    with pytest.raises(UsageError) as caught:
        heap_options("h", {}, environ)
    assert f"{key} in [heap] of {environ['DSM_CONFIG']} is " in str(caught.value)


def test_a_heap_smaller_than_a_page_is_refused():
    with pytest.raises(UsageError, match=r"max_bytes is 8192, less than one page \(16384 bytes\)"):
        heap_options("h", {"max_bytes": 8192}, {"DSM_HEAP_PAGE_SIZE": "16K"})
    assert heap_options("h", {"max_bytes": 16384, "page_size": 16384}, {})[0].max_bytes == 16384


def test_unknown_names_are_refused(tmp_path):
    with pytest.raises(UsageError, match=r"unknown property DSM_HEAP_SIZE; .* one of DSM_HEAP_KIND"):
        heap_options("h", {}, {"DSM_HEAP_SIZE": "5"})
    with pytest.raises(UsageError, match=r"unknown properties 'manager', 'size' in \[heap\] of .* kind, "):
        heap_options("h", {}, _file(tmp_path, "[heap]\nsize = 5\nmanager = 'pooled'\n"))
    with pytest.raises(UsageError, match=r"heap is 5 in .*; it must be a table"):
        heap_options("h", {}, _file(tmp_path, "heap = 5\n"))
    with pytest.raises(UsageError, match="invalid TOML"):
        heap_options("h", {}, _file(tmp_path, "heap: 5\n"))
    with pytest.raises(UsageError, match="No such file"):
        heap_options("h", {}, {"DSM_CONFIG": str(tmp_path / "absent.toml")})
    assert heap_options("h", {}, _file(tmp_path, "[other]\nsize = 5\n"))[0].kind == "lazy"
    assert heap_options("h", {}, {"DSM_HEAP_KIND": "", "DSM_CONFIG": ""})[0].kind == "lazy"


def test_the_documentation_has_every_property():
    text = (ROOT / "docs" / "heaps.md").read_text()
    rows = dict(re.findall(r"^\| `(\w+)` \| `(DSM_HEAP_\w+)` \|", text, re.MULTILINE))
    assert rows == VARIABLES


def test_a_word_may_be_a_member_of_an_enum():
    kinds = enum.Enum("Kinds", {"DIRECT": "direct"}, type=str)
    assert heap_options("h", {"manager": kinds.DIRECT}, {}) == heap_options("h", {"manager": "direct"}, {})
