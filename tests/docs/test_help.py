"""`dsm --help` and `help(dsm)` lead to the manual, and type checkers see the names that `dsm` exports."""

import ast
from pathlib import Path

import dsm
from dsm.cli import main
from helpers.documentation import ROOT


def test_the_help_names_the_manual_and_the_examples(capsys):
    assert main(["--help"]) == 0
    for text in (capsys.readouterr().out, dsm.__doc__):
        manual, examples = (Path(line.split(maxsplit=1)[1]) for line in text.splitlines()[-2:])
        assert manual.read_text().startswith("# Tutorial")
        assert (examples / "kmeans.py").is_file()


def test_type_checkers_see_exactly_the_exported_names():
    tree = ast.parse((ROOT / "dsm" / "__init__.py").read_text())
    typed = {node.name for node in ast.walk(tree) if isinstance(node, ast.alias) and node.asname == node.name}
    assert typed | {"__version__"} == set(dsm.__all__)
