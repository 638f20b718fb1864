"""Types of command-line arguments that several commands take."""

from __future__ import annotations

import argparse
import math

from dsm.base.units import seconds_of
from dsm.errors import UsageError


def duration(text: str) -> float:
    """Convert a duration to seconds.  The command checks the range."""
    try:
        seconds = seconds_of(text, "the duration")
    except UsageError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if math.isnan(seconds):
        raise argparse.ArgumentTypeError(f"{text!r} is not a duration: pass seconds, or text such as 1h30m")
    return seconds
