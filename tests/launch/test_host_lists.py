"""`dsm run` refuses an invalid list of hosts before it starts anything."""

import pytest

from dsm.cli import run
from dsm.launch.hosts.host_list import parse_hosts


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        *[(f"--hosts={hosts}", "invalid host") for hosts in ("", ",", "-v", "a;b", "$a", "a:x", "u@-a")],
        ("--hosts a,a -n 3", "asks for 2 workers"),
        ("--hosts n[1-999999999]x[1-999999999]", "at most 1024"),
        ("--hosts a,,b", "a name is missing"),
        ("--hosts n[4-1]", "backwards"),
        ("--hosts n[1-", "invalid host"),
        ("--hostfile absent", "cannot read the host file absent"),
        ("--hostfile /dev/null", "names no host"),
        ("--hostfile /dev/zero", "larger than 16 MiB"),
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
    assert parse_hosts("a:2\r\nb, c\n") == {"a": 2, "b": None, "c": None}


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("\ufeffa\r\nb\r", {"a": None, "b": None}),
        ("a slots=4 max_slots=8\nb\tslots = 2", {"a": 4, "b": 2}),
        ("a max_slots=8,b max_slots=4 slots=2", {"a": 8, "b": 2}),
        ("# mine\na # first\n#b", {"a": None}),
        ("a\na\nb:2\nb", {"a": 2, "b": 3}),
        ("n[09-10,12]:2", {"n09": 2, "n10": 2, "n12": 2}),
        ("r[1-2]n[1]", {"r1n1": None, "r2n1": None}),
        ("a b , u@[::1]:2,", {"a": None, "b": None, "u@::1": 2}),
    ],
)
def test_the_lists_of_other_tools_are_accepted(text, hosts):
    assert parse_hosts(text) == hosts
