"""Each divided call gives what numpy gives."""

import re

import numpy
import pytest

from dsm.numpy import table
from helpers.matrix import EVERYTHING
from whole.statements import GROUPS

#: The modules with numpy's tests of the divided functions.  All of them together take ten minutes.
MODULES = [
    "lib.tests.test_histograms", "lib.tests.test_arraypad", "lib.tests.test_nanfunctions",
    "fft.tests.test_pocketfft", "_core.tests.test_shape_base",
]  # fmt: skip
MORE_MODULES = [
    "lib.tests.test_function_base", "lib.tests.test_arraysetops", "lib.tests.test_shape_base",
    "fft.tests.test_helper", "linalg.tests.test_linalg", "_core.tests.test_indexing",
    "_core.tests.test_einsum", "_core.tests.test_numeric", "_core.tests.test_ufunc", "_core.tests.test_umath",
]  # fmt: skip


@pytest.mark.timeout(660)
@pytest.mark.parametrize("ranks", [1, 2, 3, 4])
def test_generated_calls_give_numpys_results(python, ranks):
    first = 100 * ranks
    output = python(
        "-m", "whole.comparison", ranks, first, first + (8 if EVERYTHING else 1), timeout=600
    ).stdout
    assert re.search(r"^[1-9]\d+ parallel calls, 0 differences$", output, re.MULTILINE), output


@pytest.mark.timeout(660)
def test_the_statements_divide_every_function_of_the_table(python):
    assert "never divided:\n" in python("-m", "whole.comparison", 2, 0, 4, timeout=600).stdout


def test_the_statements_name_every_function_that_numpy_composes():
    words = set(re.findall(r"\w+", str(GROUPS)))
    listed = [it for group in table.GROUPS.values() for _, functions in group for it in functions]
    assert {it.__name__ for it in listed} <= words


def test_no_module_of_the_package_hides_a_name_of_numpy():
    import dsm.numpy

    replaced = {name for name in dir(numpy) if getattr(dsm.numpy, name) is not getattr(numpy, name)}
    assert {it for it in replaced if not it.startswith("_")} == {*dsm.numpy.names.REPLACED, "ma", "random"}


@pytest.mark.timeout(660)
@pytest.mark.parametrize("module", MODULES + MORE_MODULES * EVERYTHING)
def test_numpys_own_tests_pass(python, module):
    options = "-q", "-p", "no:cacheprovider", "-p", "whole.numpy_suite", "--pyargs", f"numpy.{module}"
    assert re.search(r"[1-9]\d+ parallel calls", python("-m", "pytest", *options, timeout=600).stdout)
