"""Builds the flags of `dsm run` and `dsm node` from the table of settings."""

import argparse
import os
from functools import partial
from typing import Any

from dsm.base.settings import CHECKPOINT_VARIABLES, VARIABLES, Settings, Variable, settings
from dsm.cli.arguments import Switch
from dsm.system.files.spill import check_directory

CHECKPOINT_FLAGS = [VARIABLES[name] for name in CHECKPOINT_VARIABLES]
PROFILE_FLAGS: list[Variable[Any, Any]] = [Settings.profile]
ARRAY_FLAGS: list[Variable[Any, Any]] = [Settings.consistency]
#: Only workers read these variables, and `dsm node` starts no workers.
_WORKER_FLAGS = ARRAY_FLAGS + CHECKPOINT_FLAGS + PROFILE_FLAGS
NODE_FLAGS = [row for row in VARIABLES.values() if row.flag and row not in _WORKER_FLAGS]


def add_flags(parser: argparse.ArgumentParser, rows: list[Variable[Any, Any]]) -> None:
    """Add the flags of these variables."""
    for row in rows:
        text = row.meaning.partition(". ")[0].removesuffix(".").replace("`", "")
        default = f"; default: {row.shown_default()}" if row.default else ""
        text = f"{text[0].lower()}{text[1:]} ({row.name}{default})"
        if row.metavar:
            parser.add_argument(row.flag, metavar=row.metavar, help=text)
        else:
            parser.add_argument(
                row.flag, action=Switch, parse=partial(_switch_text, row), default=None, help=text
            )


def _switch_text(row: Variable[Any, Any], word: str, flag: str) -> str:
    value = row.parse(word, flag)
    return value if isinstance(value, str) else "on" if value else "off"


def export_flags(options: argparse.Namespace, rows: list[Variable[Any, Any]]) -> None:
    """Set the variables of the given flags, so that managers and workers inherit them."""
    for row in rows:
        if (text := getattr(options, row.flag[2:].replace("-", "_"))) is not None:
            os.environ[row.name] = text


def apply_node_flags(options: argparse.Namespace, is_local: bool = True) -> None:
    """Export `NODE_FLAGS`, and raise `UsageError` for a value that a manager would refuse.

    `is_local` is False if the managers run on other hosts, which check their own directories.
    """
    settings.warn_of_unknown()
    export_flags(options, NODE_FLAGS)
    _ = settings.metadata, settings.tls_switch, settings.memory_limit
    _ = settings.check_races
    if options.page_timeout is not None:
        Settings.page_timeout.parse(options.page_timeout, "--page-timeout")
    if options.replicas is not None:
        Settings.default_replicas.parse(options.replicas, "--replicas")
    if is_local and (directory := settings.spill_directory):
        check_directory(directory)
