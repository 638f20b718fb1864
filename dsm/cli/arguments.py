"""Parses the arguments that several commands take, in all the forms of docs/configuration.md."""

import argparse
import math
import os
from collections.abc import Callable, Sequence
from typing import Any

from dsm.base import parsers
from dsm.base.units import seconds_of
from dsm.errors import UsageError


class Switch(argparse.Action):
    """A flag that means on.  In a `CommandParser`, it also takes a word, as in ``--tls=off``.

    `parse` converts the word to the value to store.
    """

    def __init__(
        self, option_strings: Sequence[str], dest: str, parse: Callable[[str, str], object] = parsers.switch,
        default: object = False, help: str | None = None,
    ) -> None:  # fmt: skip
        super().__init__(option_strings, dest, nargs=0, default=default, help=help)
        self.parse = parse

    def __call__(
        self, parser: argparse.ArgumentParser, namespace: argparse.Namespace, *_: Any, **__: Any
    ) -> None:
        """Store the value of the word."""
        flag, has_word, word = self.option_strings[0].partition("=")
        try:
            setattr(namespace, self.dest, self.parse(word if has_word else "on", flag))
        except UsageError as error:
            parser.error(str(error))


class CommandParser(argparse.ArgumentParser):
    """The parser of a verb, in which each ``store_true`` flag is a `Switch`."""

    def __init__(self, **options: Any) -> None:
        #: By flag, including each ``--flag=word`` that has been declared.
        self._switches: dict[str, Switch] = {}
        self._operands: list[argparse.Action] = []
        super().__init__(**options)
        self.register("action", "store_true", Switch)

    def add_argument(self, *names: Any, **options: Any) -> argparse.Action:
        """Add an argument.  Switches and operands must not be added through a group."""
        action = super().add_argument(*names, **options)
        if isinstance(action, Switch):
            self._switches[action.option_strings[0]] = action
        elif not action.option_strings:
            self._operands.append(action)
        return action

    def parse(self, arguments: Sequence[str]) -> argparse.Namespace:
        """Parse a command line.  A switch's word may follow a blank if it cannot be an operand."""
        program = next((each.dest for each in self._operands if each.nargs == argparse.REMAINDER), None)
        words = list(arguments)

        def join(at: int) -> bool:
            flag = words[at - 1] if 0 < at < len(words) else ""
            if (
                is_word := flag.startswith("--")
                and "=" not in flag
                and flag in self._switches
                and parsers.is_switch_word(words[at])
            ):
                words[at - 1 : at + 1] = [f"{flag}={words[at]}"]
            return is_word

        if not self._operands:
            for at in reversed(range(len(words))):
                join(at)
        while True:
            self._declare(words)
            if program is None:
                return self.parse_intermixed_args(words)  # options may appear between operands
            options = self.parse_args(words)
            rest = getattr(options, program)
            if not rest or os.path.exists(rest[0]) or not join(len(words) - len(rest)):
                return options

    def _declare(self, words: Sequence[str]) -> None:
        """Declare each ``--flag=word`` as another flag.

        With ``nargs="?"`` instead, a switch would swallow the program in ``dsm run --tls program.py``.
        """
        for word in words:
            if (switch := self._switches.get(word.partition("=")[0])) and word not in self._switches:
                self.add_argument(
                    word, action=Switch, dest=switch.dest, parse=switch.parse, help=argparse.SUPPRESS
                )


def duration(text: str) -> float:
    """Convert a duration to seconds.  The command checks the range."""
    try:
        seconds = seconds_of(text, "the duration")
    except UsageError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if math.isnan(seconds):
        raise argparse.ArgumentTypeError(f"{text!r} is not a duration: pass seconds, or text such as 1h30m")
    return seconds
