"""docs/numpy.md lists what `dsm.numpy` divides.  Run this file as a script to update the page."""

import re
from pathlib import Path

import numpy as np

from dsm.numpy import table
from dsm.numpy.divided import Divided

PAGE = Path(__file__).parents[2] / "docs" / "numpy.md"
#: `Divided` defines these itself, because they copy or overwrite a whole array.
COPYING = [name for name in vars(Divided) if name[0] != "_" and name not in table.METHODS]


def listed(names):
    return ", ".join(f"`{name}`" for name in names)


def name_of(function):
    """Return a function's name below `numpy`."""
    modules = {"": np, "fft.": np.fft, "linalg.": np.linalg}
    name = function.__name__
    return next(prefix + name for prefix, it in modules.items() if getattr(it, name, None) is function)


def current_page():
    methods = [name for name in table.UFUNC_PATTERNS if name != "__call__"]
    rows = {
        "ufuncs": f"operators, calls of all elementwise ufuncs, and their {listed(methods)}",
        "matrix product": "`@`, `matmul`",
        "assignment": "`a[1:] = b`, `a += b`, `a[mask] = b`, `a[indices] = b`",
        "indexing": "`a[mask]`, `a[indices]`, `a[:, indices]`; a slice is a view, as in numpy",
        "methods that copy or overwrite": listed(sorted(COPYING)),
        **{
            heading: listed(name_of(it) for _, functions in group for it in functions)
            for heading, group in table.GROUPS.items()
        },
        "your own function": "[`map_blocks`](#your-own-function)",
    }
    lines = ["", "| pattern | calls |", "|---|---|", *(f"| {key} | {text} |" for key, text in rows.items())]
    return re.sub(r"(?s)(?<=-->\n).*(?=<!-- End)", lambda _: "\n".join([*lines, "", ""]), PAGE.read_text())


def test_the_page_is_current():
    assert PAGE.read_text() == current_page(), f"run python {__file__}"
    assert all(f"`{name_of(function)}`" in PAGE.read_text() for function in table.PATTERNS)


if __name__ == "__main__":
    PAGE.write_text(current_page())
