"""Builds the C shim; everything else is in pyproject.toml, which has no place for `cffi_modules`."""

import sysconfig

from setuptools import setup

if sysconfig.get_config_var("Py_GIL_DISABLED"):
    raise SystemExit(
        "cannot install dsm for a free-threaded Python: dsm relies on the global interpreter lock to raise "
        "page errors and to share state between its threads. Use a standard build of Python"
    )

setup(
    cffi_modules=["dsm/_native/build_shim.py:ffibuilder"],
    # The shim uses the stable ABI, so one wheel serves this and every later CPython.
    options={"bdist_wheel": {"py_limited_api": "cp311"}},
)
