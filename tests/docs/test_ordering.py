"""docs/internals/ordering.md: every cited rule is there, and every test, file and name it mentions exists."""

import re

import pytest

from helpers import barriermutants, documentation
from helpers.budgets import budgets
from helpers.lockmutants import locks
from helpers.takeovermutants import takeovers
from simulator.runner import MODELS

PAGE = documentation.ROOT / "docs" / "internals" / "ordering.md"
TRACES = documentation.ROOT / "tests" / "simulator" / "traces"
#: Number -> text of the rule's section.
RULES = {
    int(number): text
    for number, text in re.findall(r"^## Rule (\d+): (.*?)(?=^## |\Z)", PAGE.read_text(), re.M | re.S)
}
MUTANTS = {name: model.mutants for name, model in MODELS.items()} | {"takeovers": takeovers, "locks": locks}
MUTANTS["barriers"] = barriermutants.mutant
MUTANTS["budgets"] = budgets
every_rule = pytest.mark.parametrize("number", RULES)


def _sources():
    for place in ("dsm", "tests", "docs", "examples"):
        for path in sorted((documentation.ROOT / place).rglob("*")):
            if path.suffix in (".py", ".c", ".h", ".txt", ".md") and path.name != "_shim.py":
                yield path
    yield from (documentation.ROOT / name for name in ("ARCHITECTURE.md", "PROTOCOL.md", "README.md"))


def test_rules_are_numbered_without_gaps():
    assert list(RULES) == list(range(1, len(RULES) + 1))


def test_every_cited_rule_exists():
    cited = {}
    for path in _sources():
        # A citation may be broken over two lines of a comment.
        text = re.sub(r"\s+(?:[#*] ?)?\s*", " ", path.read_text())
        for numbers in re.findall(r"[Oo]rdering rules? (\d+(?:(?:, | and |, and )\d+)*)", text):
            cited |= dict.fromkeys(map(int, re.findall(r"\d+", numbers)), path)
    assert len(cited) > 10
    assert {number: path for number, path in cited.items() if number not in RULES} == {}


@every_rule
def test_the_page_lists_the_mutants_of_a_rule(number):
    listed = re.findall(r"`(\w+): ([\w-]+)`", RULES[number])
    declared = [
        (model, name)
        for model in MUTANTS
        for name, mutant in MUTANTS[model].items()
        if number in mutant.rules
    ]
    assert listed
    assert sorted(listed) == sorted(declared)


@every_rule
def test_traces_of_a_rule_exist(number):
    traces = re.findall(r"`([\w/]+\.txt)`", RULES[number])
    assert [name for name in traces if not (TRACES / name).exists()] == []


@every_rule
def test_code_of_a_rule_exists(number):
    (code,) = re.findall(r"^\* \*\*Code:\*\*(.*?)(?=^\* \*\*)", RULES[number], re.M | re.S)
    files = re.findall(r"`(dsm/[\w/]+\.\w+)`", code)
    assert files
    text = "".join((documentation.ROOT / name).read_text() for name in files)
    names = {part for name in re.findall(r"`([\w.]+)`", code) for part in name.split(".")}
    assert [name for name in names if not re.search(rf"(?:def|class) {name}\b|self\.{name}\b", text)] == []
