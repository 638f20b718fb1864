"""Teaches the API reference two conventions of dsm's source."""

import re
from itertools import takewhile

import griffe


class Conventions(griffe.Extension):
    """Adjusts docstrings before griffe parses them."""

    def on_function_instance(self, *, func, **_):
        """Split entries such as ``shape, dtype``, whose parameters would all get the first one's type."""
        if func.docstring:
            func.docstring.value = re.sub(
                r"^(\w+(?:, \w+)+)((?:\n {4}.*)+)",
                lambda entry: "\n".join(name + entry[2] for name in entry[1].split(", ")),
                func.docstring.value,
                flags=re.MULTILINE,
            )

    def on_attribute_instance(self, *, attr, agent, **_):
        """Use the ``#:`` comment above an attribute as its docstring."""
        above = (line.strip() for line in reversed(agent.code.splitlines()[: attr.lineno - 1]))
        if comment := list(takewhile(lambda line: line.startswith("#:"), above)):
            attr.docstring = griffe.Docstring("\n".join(line[3:] for line in reversed(comment)), parent=attr)
