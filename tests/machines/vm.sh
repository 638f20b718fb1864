#!/bin/bash
# Run a command as root in an emulated machine, in a copy of the clone.  Exit with the command's status.
# usage: vm.sh amd64|arm64|arm64-16k [COMMAND...]     Without a command, only download what the machine needs.
#
# The machine runs Debian, which is unpacked into .venv, not installed.  Its programs come from $release, and its
# kernel from this host's release.  It has one processor and no network device, and keeps all files in its memory.
# FILES lists further files to copy.
set -euo pipefail
flavor=$1 arch=${1%%-*} clone=$PWD
shift
cache=$clone/.venv/machines/$arch
python=$clone/.venv/bin/python
release='forky' # Debian 14, the first with Python 3.14
packages='base-files bash coreutils dash e2fsprogs grep hostname iproute2 kmod mount netbase procps python3 sed util-linux'
packages+=' libpython3-dev libstdc++6'
wheels='cffi cloudpickle numpy msgspec threadpoolctl matplotlib cryptography ml_dtypes pytest pytest-timeout hypothesis'
case $arch in
amd64) cpu=x86_64 console=ttyS0 model='-cpu Nehalem' needs=qemu-system-x86
    packages+=' nfs-kernel-server ibverbs-providers python3-pyverbs' ;;
# Neoverse N1 is the core of Graviton 2.  Newer ones have pointer authentication, which is slow to emulate.
arm64) cpu=aarch64 console=ttyAMA0 model='-M virt -cpu neoverse-n1' packages+=' etcd-server gcc libc6-dev'
    needs='qemu-system-arm gcc-aarch64-linux-gnu libc6-dev-arm64-cross' ;;
*) echo "no machine named '$flavor'. Use amd64, arm64 or arm64-16k" >&2 && exit 2 ;;
esac
if ! hash "qemu-system-$cpu" "$cpu-linux-gnu-gcc" apt-get cpio xz 2>/dev/null; then
    echo "the virtual machine needs Debian and qemu. Run: apt-get install $needs cpio xz-utils" >&2
    exit 1
fi

system=$cache/system-$(md5sum <<<"$release, $packages, $wheels" | cut -c -16).cpio
modules='/(netfs|fscache|sunrpc|lockd|nfs[^/]*|dns_resolver|ext4|jbd2)/'
modules+='|/(veth|bridge|stp|llc|sch_(netem|tbf)|brd|loop|mbcache|crc(16|32c?_generic))\.'
modules+='|/(rdma_rxe|ib_core|ib_uverbs|(ip6_)?udp_tunnel)\.'
kernel=$cache/$flavor-$(md5sum <<<"$modules" | cut -c -16)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
archive() { cpio --quiet -o -H newc -R 0:0; }
apt() { # apt-get or apt-cache for an empty system
    "apt-$1" -o Dir::State="$work" -o Dir::State::status=/dev/null -o Dir::Cache="$work" -o Debug::NoLocking=1 \
        -o APT::Sandbox::User="$(id -un)" -o APT::Architecture="$arch" -o APT::Architectures="$arch" "${@:2}"
}
unpack() { # into a new folder, and change to it
    mkdir -p "$1"/usr/{bin,sbin,lib,lib64} && cd "$1" && ln -s usr/* .
    for package in "${@:2}"; do dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink; done
}

download_system() (
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    if [ -z "$mirror" ]; then
        echo "cannot download Debian $release: apt has no package list from a Debian mirror. Run: apt-get update" >&2
        exit 1
    fi
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $release main" >"$work/sources.list"
    sources=(-o Dir::Etc::SourceList="$work/sources.list" -o Dir::Etc::SourceParts=-)
    apt get "${sources[@]}" update -qq
    apt get "${sources[@]}" install -qq --download-only --no-install-recommends $packages
    unpack "$work/system" "$work"/archives/*.deb
    version=$(readlink usr/bin/python3)
    "$python" -m pip install -qq --no-compile --no-warn-conflicts --target "usr/local/lib/$version/dist-packages" \
        --only-binary :all: --python-version "${version#python}" --platform={manylinux2014,manylinux_2_28}_$cpu $wheels
    rm -rf usr/share/{doc,locale,man} usr/lib/python3*/config-* usr/bin/*lto-dump* usr/lib/gcc/*/*/lto1
    find usr/local -name tests -prune -exec rm -r {} +
    "$python" -m compileall -qq -s . -p / ./usr/{,local/}lib/"$version"
    rm -rf "$cache"/{system*.cpio,include,*.so}
    cp -a usr/include "$cache"
    find . | archive >../system.cpio && mv ../system.cpio "$system"
)

download_kernel() (
    cd "$work"
    apt get update -qq
    newest=$(apt cache pkgnames linux-image- | grep -E "[0-9]\.[0-9]+\..*[0-9]-$flavor\$" | sort -V | tail -n 1)
    apt get download -qq "$newest"
    unpack kernel "$work"/linux-image-*.deb
    find usr/lib/modules -name '*.ko*' | grep -vE "$modules" | xargs rm
    find usr/lib/modules -name '*.xz' -exec xz -d {} +
    find usr/lib/modules | archive >"$kernel.cpio"
    mv boot/vmlinuz-* "$kernel.kernel"
)

if [ ! -e "$system" ] || [ ! -e "$kernel.kernel" ]; then
    echo "downloading Debian for $flavor into $cache ..."
    mkdir -p "$cache" "$work"/{lists,archives}/partial
    [ -e "$system" ] || download_system
    [ -e "$kernel.kernel" ] || download_kernel
fi
(($#)) || exit 0

# Compile the C and the Python code here, because the machine would take minutes.
copy=$work/root$clone
mkdir -p "$copy"
"$python" -m compileall -q dsm tests
tar -c --exclude '*.so' dsm tests examples docs ./*.md pyproject.toml ${FILES:-} | tar -x -C "$copy"
shim=$cache/$(find dsm/_native -name '*.[ch]' -o -name build_shim.py | sort | xargs cat | md5sum | cut -c -16).so
if [ ! -e "$shim" ]; then
    CC=$cpu-linux-gnu-gcc CFLAGS="-Werror -I$(echo "$cache"/include/python3*) -idirafter $cache/include" \
        LDFLAGS=-Wl,--no-warn-search-mismatch "$python" "$copy/dsm/_native/build_shim.py"
    rm -f "$cache"/*.so && mv "$copy"/dsm/_native/*.so "$shim"
fi
cp "$shim" "$copy/dsm/_native/_shim.abi3.so"

cat >"$work/root/init" <<END
#!/bin/bash
export PATH=/usr/sbin:/usr/bin HOME=/root LANG=C.UTF-8 TMPDIR=/var/tmp PYTHONPATH=${clone@Q} IN_TEST_MACHINE=1
$(export -p | grep '^declare -x DSM_')
mount -t proc proc /proc; mount -t sysfs sysfs /sys; mount -t devtmpfs dev /dev; mount -t cgroup2 none /sys/fs/cgroup
mkdir /dev/shm /dev/pts; mount -t tmpfs shm /dev/shm; mount -t devpts pts /dev/pts; ln -s /proc/self/fd /dev
echo +memory >/sys/fs/cgroup/cgroup.subtree_control
echo root:x:0:0::/root:/bin/sh >/etc/passwd; echo 127.0.0.1 localhost >/etc/hosts
rm -r /var/run; ln -s /run /var; hostname localhost; ip link set lo up; stty -onlcr
depmod; modprobe -a brd loop
mkfs.ext4 -q -O ^has_journal,^metadata_csum /dev/ram0; mount -o discard,noinit_itable /dev/ram0 /var/tmp; chmod 1777 /var/tmp
cd ${clone@Q}; uname -srm
setsid -w ${*@Q} </dev/null
echo "exit status \$?"
stty onlcr # waits until the output is written; the kernel then panics, which ends qemu
END
chmod +x "$work/root/init"
[ ! -d "$work/root/tmp" ] || chmod 1777 "$work/root/tmp"
(cd "$work/root" && find . | archive) | cat "$system" "$kernel.cpio" - >"$work/initramfs"

# With -icount, the clock counts instructions and skips idle time, so a slow or busy host causes no timeouts.
"qemu-system-$cpu" $model -m 8G -icount shift=0,sleep=off -nodefaults -display none -serial stdio -no-reboot \
    -kernel "$kernel.kernel" -initrd "$work/initramfs" </dev/null \
    -append "console=$console loglevel=0 panic=-1 mitigations=off norandmaps cryptomgr.notests init_on_alloc=0 \
        brd.rd_nr=1 brd.rd_size=$((4 << 20))" | tee "$work/console" | sed -u '/^exit status [0-9]*\r*$/,$d'
status=$(sed -n 's/^exit status \([0-9]*\).*/\1/p' "$work/console")
exit "${status:-1}"
