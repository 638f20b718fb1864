"""``dsm version``: the versions of dsm, its libraries, Python and the kernel."""

import platform
from collections.abc import Iterator, Sequence
from importlib import metadata

from dsm import __version__


def main(arguments: Sequence[str]) -> int:
    """Print a line for each version; return the exit status."""
    if arguments:
        print("usage: dsm version")
        return 0 if arguments[0] in ("-h", "--help") else 2
    print("\n".join(versions()))
    return 0


def versions() -> Iterator[str]:
    """Yield a line for dsm, each library, Python and the kernel."""
    yield f"dsm {__version__}"
    for name in ("numpy", "cffi", "msgspec", "cloudpickle", "cryptography"):
        try:
            yield f"{name} {metadata.version(name)}"
        except metadata.PackageNotFoundError:
            yield f"{name} (not installed)"
    yield f"Python {platform.python_version()} ({platform.python_implementation()})"
    # Omit uname's version and node name, which can contain user and host names.
    yield f"{platform.system()} {platform.release()} {platform.machine()}"
