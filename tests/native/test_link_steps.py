"""Links and fast paths under AddressSanitizer and UBSan.  link_steps.c describes the checks."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from helpers.c_source import NATIVE
from helpers.matrix import repeats
from sanitizers.build import SANITIZE

GCC = ["gcc", "-std=c11", "-g", "-D_GNU_SOURCE", *SANITIZE]
GCC += ["-no-pie"]  # older sanitizers crash if the kernel loads the program at some random addresses


def test_c_and_python_share_random_streams_in_order(tmp_path):
    program = tmp_path / "steps"
    empty = subprocess.run([*GCC, "-xc", "-", "-o", program], input=b"int main(void) {}", check=False)
    if empty.returncode or subprocess.run([program], check=False, timeout=60).returncode:
        pytest.skip("the sanitizers do not work on this system")
    sources = [NATIVE / "manager" / name for name in ("links.c", "tls.c", "paths.c", "manager.c")]
    sources += [NATIVE / "common" / name for name in ("priority.c", "signal_safe/os.c")]
    steps = Path(__file__).with_name("link_steps.c")
    subprocess.run([*GCC, "-I", NATIVE, steps, *sources, "-ldl", "-o", program], check=True)
    result = subprocess.run(
        [program, str(repeats(100))], check=False, capture_output=True, text=True, timeout=120
    )
    assert result.returncode == 0, result.stderr
