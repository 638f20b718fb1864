"""Everything that docs/ mentions exists: exceptions, messages, links, files, commands, options, names."""

from __future__ import annotations

import ast
import pkgutil
import re

import pytest

import dsm
from dsm.cli import VERBS
from helpers import documentation

SOURCE = documentation.ROOT / "dsm"
#: Options of other programs.
FOREIGN_OPTIONS = {"--shm-size", "--pid", "--kill", "--check", "--host"}
#: These errors need no example program, because they are base classes or indicate a bug in dsm.
WITHOUT_PROGRAM = {"DSMError", "PeerError", "InternalError"}

#: Additional documents whose links and file names are checked.
INTERNALS = [
    documentation.ROOT / "README.md",
    documentation.ROOT / "ARCHITECTURE.md",
    documentation.ROOT / "PROTOCOL.md",
    *sorted((documentation.ROOT / "docs" / "internals").glob("*.md")),
]
every_text = pytest.mark.parametrize(
    "path", documentation.PAGES + INTERNALS, ids=lambda path: path.relative_to(documentation.ROOT).as_posix()
)
every_page = pytest.mark.parametrize("path", documentation.PAGES, ids=lambda path: path.name)


def _strings():
    """Yield the string literals in the source, with a NUL in place of each placeholder."""
    for path in sorted(SOURCE.rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.JoinedStr):
                parts = (part.value if isinstance(part, ast.Constant) else "\0" for part in node.values)
                yield "".join(map(str, parts))
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield re.sub(r"\{\w+\}|%[sdg]", "\0", node.value)
    for path in sorted((SOURCE / "_native").rglob("*.[ch]")):
        yield from re.findall(r'"((?:[^"\\\n]|\\.)*)"', path.read_text())


@pytest.fixture(scope="module")
def source():
    return "\n".join(" ".join(text.split(" ")) for text in _strings())


def _in_source(part, source, pieces=3):
    """Return whether `part` can be assembled from at most `pieces` substrings of `source`."""
    if part in source:
        return True
    return pieces > 1 and any(
        part[:end] in source and _in_source(part[end:], source, pieces - 1)
        for end in range(len(part) - 1, 2, -1)
    )


def _missing(quote, source):
    parts = (part.strip() for part in quote.split("…"))
    return [part for part in parts if len(re.sub(r"\W", "", part)) > 2 and not _in_source(part, source)]


def test_a_message_missing_from_the_source_is_detected(source):
    assert _missing("page … of … had a picnic with …", source) == ["had a picnic with"]
    assert _missing("dsm run: the manager of node … ended with … before its workers did", source) == []


@every_page
def test_quoted_messages_are_in_the_source(path, source):
    text = path.read_text()
    quoted = [quote for heading in documentation.headings(text) for quote in re.findall(r'"(.+?)"', heading)]
    assert [part for quote in quoted for part in _missing(quote, source)] == []
    assert [part for quote in documentation.quotes(text) for part in _missing(quote, source)] == []


@every_page
def test_messages_in_tables_are_in_the_source(path, source):
    rows = "".join(re.findall(r"^\| message \|.*\n((?:\|.*\n)+)", path.read_text(), re.MULTILINE))
    quoted = [quote for row in rows.splitlines() for quote in re.findall("`(.+?)`", row.split("|")[1])]
    assert [part for quote in quoted for part in _missing(quote, source)] == []


def test_every_exception_is_explained_and_has_a_program_that_raises_it():
    text = (documentation.ROOT / "docs" / "errors.md").read_text()
    programs = (documentation.ROOT / "tests" / "docs" / "programs" / "errors.md").read_text()
    classes = {
        name
        for name, value in vars(dsm.errors).items()
        if isinstance(value, type) and issubclass(value, dsm.DSMError)
    }
    assert classes <= set(dsm.__all__)
    assert {name for name in classes if f"`{name}`" not in text} == set()
    assert {name for name in classes - WITHOUT_PROGRAM if f"except dsm.{name}" not in programs} == set()


@every_text
def test_link_targets_exist(path):
    text = documentation.outside(path.read_text())
    for target in re.findall(r"\]\(([^)]+)\)", text):
        if target.startswith("https://"):
            continue
        name, _, part = target.partition("#")
        file = path.parent / name if name else path
        assert file.exists(), target
        if part.startswith("dsm."):  # an anchor of the generated reference
            assert pkgutil.resolve_name(part)
        elif part:
            assert part in {
                documentation.anchor(heading) for heading in documentation.headings(file.read_text())
            }, target


@every_text
def test_files_that_are_named_exist(path):
    named = re.findall(r"`((?:dsm|tests|examples)/[\w/]+\.\w+)(?:::\w+)?`", path.read_text())
    assert [name for name in named if not (documentation.ROOT / name).exists()] == []


def _shell(text):
    return [contents for language, contents, _, _ in documentation.blocks(text) if language == "sh"]


@every_page
def test_verbs_options_and_variables_exist(path, source):
    text = path.read_text()
    prose = "\n".join([documentation.outside(text), *_shell(text)])
    verbs = set(re.findall(r"`dsm (\w+)", prose))
    verbs |= set(re.findall(r"^dsm (\w+)", "\n".join(_shell(text)), re.MULTILINE))
    assert verbs - VERBS.keys() == set()
    options = set(re.findall(r"(?<![\w-])--[a-z][a-z-]+", prose)) - FOREIGN_OPTIONS
    assert {option for option in options if option not in source} == set()
    variables = set(re.findall(r"DSM_[A-Z_]*[A-Z]", text))
    assert {variable for variable in variables if variable not in source} == set()


@every_page
def test_methods_and_counters_exist(path):
    prose = documentation.outside(path.read_text())
    for owner, cls in (("node", dsm.Node), ("lock", dsm.Lock), ("dsm", dsm)):
        named = set(re.findall(rf"`{owner}\.(\w+)", prose))
        if cls is dsm:  # do not import these modules, because they may need extras
            named -= {module.name for module in pkgutil.iter_modules(dsm.__path__)}
        assert {name for name in named if not hasattr(cls, name)} == set(), owner
    counters = set(re.findall(r"statistics\(\)\.(\w+)", prose))
    assert {name for name in counters if not hasattr(dsm.Statistics(), name)} == set()


def test_the_reference_has_every_public_name():
    text = (documentation.ROOT / "docs" / "api.md").read_text()
    assert set(dsm.__all__) - set(re.findall(r"^::: dsm\.(\w+)$", text, re.MULTILINE)) == {"__version__"}
    # The reference leaves out members that have no docstring.
    assert [name for name in vars(dsm.Node) if name[0] != "_" and not getattr(dsm.Node, name).__doc__] == []


def test_every_page_is_linked_from_the_readme_and_included_in_the_source_distribution():
    readme = (documentation.ROOT / "README.md").read_text()
    assert [path.name for path in documentation.PAGES if f"(docs/{path.name})" not in readme] == []
    assert "recursive-include docs *.md" in (documentation.ROOT / "MANIFEST.in").read_text()
