"""Builds the C shim and adds the manual to the wheel; everything else is in pyproject.toml."""

import sysconfig
from pathlib import Path

from setuptools import setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py

#: Installed under dsm/share, in the layout of the clone, so that the links between them work.
SHARED = ("*.md", "docs/**/*.md", "docs/*.png", "examples/**/*.py", "examples/**/*.sh", "examples/*.c",
          "examples/*.ipynb")  # fmt: skip

if sysconfig.get_config_var("Py_GIL_DISABLED"):
    raise SystemExit(
        "cannot install dsm for a free-threaded Python: dsm relies on the global interpreter lock to raise "
        "page errors and to share state between its threads. Use a standard build of Python"
    )


class BuildWithManual(build_py):
    """Copies the manual and the examples into the package.  An editable install uses those of the clone."""

    def run(self):
        super().run()
        if self.editable_mode:
            return
        for pattern in SHARED:
            for source in Path().glob(pattern):
                target = Path(self.build_lib, "dsm", "share", source)
                self.mkpath(str(target.parent))
                self.copy_file(str(source), str(target))


class BuildForAllVersions(build_ext):
    """Names the shim so that every Python imports it.  3.15 would add the platform to the suffix."""

    def get_ext_filename(self, fullname):
        return str(Path(*fullname.split("."))) + ".abi3.so"


setup(
    cmdclass={"build_ext": BuildForAllVersions, "build_py": BuildWithManual},
    cffi_modules=["dsm/_native/build_shim.py:ffibuilder"],
    # The shim uses the stable ABI, so one wheel serves this and every later CPython.
    options={"bdist_wheel": {"py_limited_api": "cp314"}},
)
