#!/bin/bash
# `make wheel`: build a wheel for glibc 2.28, and run the README's parallel loop with it on a bare system.
#
# conda-forge's sysroot has the C library of RHEL 8's clones.  This host's gcc compiles against it.  The bare
# system consists of that library and conda-forge's Python and shell, so it has no compiler.
set -euo pipefail
cpu=$(uname -m) cache=$PWD/.venv/wheel
sysroot=$cache/python/$cpu-conda-linux-gnu/sysroot
if [ ! -e "$cache/ready" ]; then
    hash micromamba 2>/dev/null || { echo "cannot download glibc 2.28: micromamba is missing. Install it" >&2 && exit 1; }
    rm -rf "$cache"
    micromamba create -q -y -p "$cache/python" --override-channels -c conda-forge \
        "sysroot_linux-${cpu#x86_}=2.28" python=3.14 pip libstdcxx bash
    "$cache/python/bin/python" -m venv "$cache/tools"
    "$cache/tools/bin/pip" install -qq auditwheel patchelf 'setuptools>=77' cffi
    "$cache/tools/bin/pip" download -qq -d "$cache/wheels" --only-binary :all: \
        --platform={manylinux2014,manylinux_2_28}_"$cpu" cffi cloudpickle cryptography numpy msgspec threadpoolctl
    touch "$cache/ready"
fi
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

mkdir "$work/source"
tar -c --exclude '*.so' --exclude __pycache__ dsm docs examples ./*.md LICENSE pyproject.toml setup.py | tar -x -C "$work/source"
# Without -B, Debian's gcc would prefer the host's libraries.  The other variables replace conda's flags.
compiler="gcc --sysroot=$sysroot -B$sysroot/usr/lib64"
CC=$compiler LDSHARED="$compiler -shared" CFLAGS='-DNDEBUG -fwrapv -fstack-protector-strong' \
    "$cache/tools/bin/pip" wheel -q --no-deps --no-build-isolation -w "$work/built" "$work/source"
root=$work/root
PATH=$cache/tools/bin:$PATH auditwheel repair --plat "manylinux_2_28_$cpu" --only-plat -w "$root/wheels" "$work"/built/*.whl

mkdir -p "$root"/{bin,proc,dev,tmp,python}
cp -a "$sysroot"/lib{,64} "$cache/wheels" "$root"
cp -a "$cache"/python/{bin,lib} "$root/python"
ln -s /python/bin/bash "$root/bin/sh"
sed '1,/^## First parallel loop/d' README.md | sed -n '/^```python/,/^```$/{/^```$/q;/^```/!p}' >"$root/first.py"
bare() {
    unshare --map-root-user --mount sh -ec 'mount --rbind /proc "$0/proc"; mount --rbind /dev "$0/dev"
        exec env -i PATH=/python/bin "$(command -v unshare)" --root "$0" "$@"' "$root" "$@"
}
bare python -c 'import os; print(os.confstr("CS_GNU_LIBC_VERSION"))'
bare python -m pip install -qq --no-index --find-links /wheels dsm
bare python first.py | grep -x '333332833333500000 from 1 workers'
bare dsm run -n 4 --nodes 2 first.py | grep '333332833333500000 from 4 workers'
mkdir -p dist
cp -v "$root"/wheels/dsm-*.whl dist
