"""Makes sure that new Python interpreters import this copy of the package.

``python -m`` puts the current directory first on the module search path.  That directory may contain another
copy of ``dsm``, such as a clone that has not been built, or a module with the same name as one in the
standard library.  The option ``-P`` keeps the directory off the path.
"""

import os
import sys

#: The directory that contains this package.
PACKAGE_ROOT = os.path.normpath(os.path.join(os.path.realpath(__file__), "../../../.."))


def module_command(module: str, *arguments: str) -> list[str]:
    """Return the command that runs a module of this package."""
    return [sys.executable, "-P", "-m", module, *arguments]


def job_hash_seed() -> str:
    """Return a PYTHONHASHSEED for all ranks of a new job, so that their sets of strings have one order."""
    seed = os.environ.get("PYTHONHASHSEED", "")
    return seed if seed.strip().isdecimal() else str(int.from_bytes(os.urandom(4)))


def search_path() -> str:
    """Return a PYTHONPATH with which a child imports this package and inherits this process's search path."""
    return os.pathsep.join([PACKAGE_ROOT, *(each or os.getcwd() for each in sys.path)])
