#!/bin/sh
# Print one line that tells what the build lacks and how to install it; print nothing if it has all it needs.
# usage: prerequisites.sh PYTHON
python=$1
packages=
missing=

need() { # need PACKAGE DESCRIPTION
    packages="$packages $1"
    missing="${missing:+$missing, }$2"
}

no_python() { # no_python REASON
    echo "dsm needs Python 3.14 or newer, but $python $1. Debian 13 and older have no such package: install it with" \
        "pyenv, uv or conda. Then put it first in PATH, or add PYTHON=/path/to/python3 to every make command"
    exit 0
}

if ! command -v "$python" >/dev/null 2>&1 || ! version=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null); then
    no_python "is missing or does not run"
elif ! "$python" -c 'import sys; sys.exit(sys.version_info < (3, 14))'; then
    no_python "is $version"
else
    # python3-venv and python3-dev belong to the system's default Python, which may be an older one.
    "$python" -c 'import venv, ensurepip' 2>/dev/null || need "python$version-venv" "the venv module of $python"
    include=$("$python" -c 'import sysconfig; print(sysconfig.get_path("include"))')
    [ -f "$include/Python.h" ] || need "python$version-dev" "Python's headers ($include/Python.h)"
fi

if ! command -v "${CC:-gcc}" >/dev/null 2>&1; then
    need gcc "a C compiler (${CC:-gcc})"
elif ! printf '#include <stdint.h>\n#include <pthread.h>\n#include <linux/futex.h>\n' | "${CC:-gcc}" -fsyntax-only -x c - 2>/dev/null; then
    need libc6-dev "the C library's headers"
fi

[ -z "$missing" ] || echo "missing: $missing. Install with: apt-get install$packages"
