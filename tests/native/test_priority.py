"""When a manager raises its priority, and when a service thread takes the default time slice."""

from __future__ import annotations

import subprocess

import pytest

from helpers.c_source import NATIVE

SHORT, LONG = 50_000, 1_000_000
SOURCE = """
#include "common/priority.c"
#include <stdlib.h>
/* Each argument is a pause in ns; 0 lets the service thread sleep. */
int main(int count, char **words) {
  struct dsm_priority priority = {0};
  bool is_manager = words[1][0] == 'm';
  struct dsm_burst burst = is_manager ? (struct dsm_burst){0} : dsm_burst_init();
  if (!is_manager && burst.slice == DSM_SLICE_FIXED) return puts("unsupported"), 0;
  for (int i = 2; i < count; i++) {
    uint64_t pause_ns = atoll(words[i]);
    if (is_manager) dsm_priority_paused(&priority, pause_ns);
    else if (pause_ns) dsm_burst_count(&burst, pause_ns);
    else dsm_burst_end(&burst);
  }
  struct attributes attributes;
  get_attributes(&attributes);
  if (!is_manager && attributes.flags & RESET_ON_FORK) return 1; /* it would rule out SCHED_FIFO */
  puts((is_manager ? priority.is_raised : attributes.slice_ns == SHORT_SLICE_NS) ? "preempts" : "waits");
}
"""


@pytest.fixture(scope="module")
def preempts(tmp_path_factory):
    built = tmp_path_factory.mktemp("priority") / "priority"
    command = ["gcc", "-D_GNU_SOURCE", f"-I{NATIVE}", "-xc", "-", "-o", built]
    subprocess.run(command, input=SOURCE, text=True, check=True)

    def run(role, pauses):
        answer = subprocess.check_output([built, role, *map(str, pauses)], text=True).strip()
        if answer == "unsupported":
            pytest.skip("needs Linux 6.12")
        return answer == "preempts"

    return run


def test_only_frequent_long_pauses_raise_a_managers_priority(preempts):
    assert preempts("manager", ([SHORT] * 4 + [LONG]) * 4)
    assert not preempts("manager", ([SHORT] * 5 + [LONG]) * 20)


def test_a_peers_python_does_not_keep_the_priority_raised(preempts):
    assert preempts("manager", [LONG] * 4 + ([SHORT] * 16 + [LONG]) * 3)
    assert not preempts("manager", [LONG] * 4 + ([SHORT] * 31 + [LONG]) * 3)


def test_a_service_thread_has_the_default_slice_only_in_a_burst(preempts):
    assert preempts("service", ([SHORT] * 4 + [LONG]) * 20)
    assert not preempts("service", [SHORT] * 16)
    assert preempts("service", [SHORT] * 16 + [0])
    assert not preempts("service", [SHORT] * 40 + [0, LONG])


def test_a_service_thread_that_polled_in_vain_waits_for_a_new_burst(preempts):
    assert preempts("service", [SHORT] * 16 + [0] + [SHORT] * 15)
    assert not preempts("service", [SHORT] * 17 + [0, SHORT])
