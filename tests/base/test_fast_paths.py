"""The record of the fast paths that are off."""

from typing import get_args

import pytest

from dsm._native import lib
from dsm.base.fast_paths import FastPath, Obstacle, by_cost, explain


def test_c_uses_the_same_bits():
    in_c = {
        name.removeprefix("DSM_PATH_"): getattr(lib, name)
        for name in dir(lib)
        if name.startswith("DSM_PATH_")
    }
    assert in_c and in_c == {name: FastPath[name] for name in in_c}


@pytest.mark.parametrize("obstacle", get_args(Obstacle))
def test_each_obstacle_has_a_reason(obstacle):
    assert by_cost([obstacle, obstacle]) == (obstacle,)
    assert ", because " in explain(obstacle)


def test_a_path_is_named_only_with_its_costliest_obstacle():
    assert explain("spilled", ["evicting"]).startswith("no remote access or bulk transfers in C, because")
    assert explain("small limit", ["evicting"]) == ""
