"""What the analyses of pages, barriers and other calls conclude about a site."""

from __future__ import annotations

from typing import NamedTuple

from dsm.profiling.model import Cause


class Diagnosis(NamedTuple):
    """The fields of a `Finding` that explain its time."""

    cause: Cause
    explanation: str
    remedy: str = ""
    is_closing: bool = False
