"""When a manager raises its priority."""

from __future__ import annotations

import subprocess

import pytest

from helpers.c_source import NATIVE

SHORT, LONG = 50_000, 1_000_000
SOURCE = """
#include "common/priority.c"
#include <stdlib.h>
/* Each argument is a pause in ns. */
int main(int count, char **words) {
  struct dsm_priority priority = {0};
  for (int i = 1; i < count; i++) dsm_priority_paused(&priority, atoll(words[i]));
  puts(priority.is_raised ? "preempts" : "waits");
}
"""


@pytest.fixture(scope="module")
def preempts(tmp_path_factory):
    built = tmp_path_factory.mktemp("priority") / "priority"
    command = ["gcc", "-D_GNU_SOURCE", f"-I{NATIVE}", "-xc", "-", "-o", built]
    subprocess.run(command, input=SOURCE, text=True, check=True)

    return lambda pauses: subprocess.check_output([built, *map(str, pauses)], text=True) == "preempts\n"


def test_only_frequent_long_pauses_raise_a_managers_priority(preempts):
    assert preempts(([SHORT] * 4 + [LONG]) * 4)
    assert not preempts(([SHORT] * 5 + [LONG]) * 20)


def test_a_peers_python_does_not_keep_the_priority_raised(preempts):
    assert preempts([LONG] * 4 + ([SHORT] * 16 + [LONG]) * 3)
    assert not preempts([LONG] * 4 + ([SHORT] * 31 + [LONG]) * 3)
