"""`dsm run` refuses an invalid list of hosts before it starts anything."""

import pytest

from dsm.cli.launch import run
from dsm.cli.launch.hosts import ssh


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        *[(f"--hosts={hosts}", "invalid host") for hosts in ("", "a,", "-v", "a;b", "$a", "a:x", "u@-a")],
        ("--hosts a,a", "twice"),
        ("--hosts a:0", "cannot run 0 workers on a"),
        ("--hosts a:2,b:2 -n 5", "asks for 4 workers"),
        ("--hosts a,b -n 1", "asks for 2 workers"),
        ("--hosts a --nodes 2", "not allowed with"),
        ("--hosts a,b --metadata etcd", "etcd://HOST:PORT"),
        ("--hosts a -x NEVER_SET", "it is not set"),
    ],
)
def test_invalid_options_are_explained(arguments, text, capsys):
    with pytest.raises(SystemExit, match="2"):
        run.main(arguments.split())
    assert text in capsys.readouterr().err


def test_hosts_may_be_on_separate_lines():
    assert ssh.parse_hosts("a:2\r\nb, c\n") == {"a": 2, "b": None, "c": None}
