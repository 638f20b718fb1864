"""Another minor version of Python that has dsm.  `make newer` and `make versions` install them."""

import os
import sys
from pathlib import Path

import pytest

from helpers.documentation import ROOT

OWN_VERSION = "{}.{}".format(*sys.version_info)


def other_python():
    """Return its path and its version, or skip the test."""
    markers = Path(ROOT, ".venv").glob("python3.*/installed")
    for marker in sorted(markers, key=os.path.getmtime, reverse=True):  # older ones may lack a dependency
        if (version := marker.parent.name.removeprefix("python")) != OWN_VERSION:
            return str(marker.parent / "bin" / "python"), version
    pytest.skip("needs another version of Python: run `make newer`")
