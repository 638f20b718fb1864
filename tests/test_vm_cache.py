"""`tests/machines/vm.sh` downloads again when its release or packages change.  Downloads are faked."""

import os
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).with_name("machines") / "vm.sh"
FAKES = {
    **dict.fromkeys(("python", "qemu-system-x86_64", "x86_64-linux-gnu-gcc", "xz"), ""),
    "apt-get": 'echo "$@"',  # also serves as the mirror's address
    "apt-cache": "echo linux-image-6.1.0-1-amd64",
    "cpio": "cat",
    "dpkg-deb": """
        mkdir -p boot usr/include usr/local usr/lib/modules
        touch boot/vmlinuz-1 usr/lib/modules/unused.ko
        ln -s python3.14 usr/bin/python3
        tar -c -T /dev/null
    """,
}


@pytest.mark.parametrize("variable", ["release", "packages", "wheels"])
def test_a_changed_list_replaces_the_cached_system(tmp_path, variable):
    tools = tmp_path / ".venv/bin"
    tools.mkdir(parents=True)
    for name, text in FAKES.items():
        (tools / name).write_text(f"#!/bin/sh\n{text}\n")
        (tools / name).chmod(0o755)

    def downloads(script):
        command, environment = ["bash", "-c", script, "vm.sh", "amd64"], {"PATH": f"{tools}:{os.defpath}"}
        return b" install " in subprocess.check_output(command, cwd=tmp_path, env=environment)

    old = SCRIPT.read_text()
    new = old.replace(f"\n{variable}='", f"\n{variable}='another ")
    assert [downloads(script) for script in (old, old, new, new)] == [True, False, True, False]
    assert len(list(tmp_path.glob(".venv/machines/amd64/system*"))) == 1
