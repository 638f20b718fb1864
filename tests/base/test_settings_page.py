"""docs/configuration.md matches the table of settings.  Run this file as a script to update the page."""

import inspect
import re
from pathlib import Path

from dsm.base.settings import VARIABLES, Settings

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "configuration.md"
#: A type is the last word of its parser's name, except for these.
TYPES = {"timeout": "duration", "directory": "path", "options": "text", "metadata": "text", "address": "hex"}


def current_page():
    lines = []
    for heading, attribute in re.findall(
        r"(?m)^    (?:# (.*)|(\w+) = Variable)", inspect.getsource(Settings)
    ):
        if heading:
            lines += [
                "",
                f"### {heading}",
                "",
                "| variable | type | default | meaning |",
                "|---|---|---|---|",
            ]
            continue
        row = getattr(Settings, attribute)
        kind = row.parse.__name__.rpartition("_")[2]
        names = ", ".join(f"`{name}`" for name in (row.name, row.flag) if name)
        lines.append(f"| {names} | {TYPES.get(kind, kind)} | {row.shown_default()} | {row.meaning} |")
    return re.sub(r"(?s)(?<=-->\n).*(?=<!-- End)", lambda _: "\n".join([*lines, "", ""]), PAGE.read_text())


def test_the_page_is_current():
    assert PAGE.read_text() == current_page(), f"run python {__file__}"
    assert all(f"| `{name}`" in PAGE.read_text() for name in VARIABLES)


def test_no_variable_that_dsm_uses_is_unknown():
    source = "".join(path.read_text() for path in (ROOT / "dsm").rglob("*.py"))
    names = re.findall(r'"(DSM_\w*[A-Z])"', source)
    assert names and not Settings(dict.fromkeys(names, "1")).unknown()


if __name__ == "__main__":
    PAGE.write_text(current_page())
