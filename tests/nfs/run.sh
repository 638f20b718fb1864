#!/bin/sh
# `make nfs`: boot Debian's kernel under qemu, and run init.sh in it.
#
# The kernel and the NFS server are unpacked into .venv, not installed.  The virtual machine has no network
# device, and sees this machine's /usr, its Python and the clone read-only.
set -eu
clone=$PWD
cache=$clone/.venv/nfs

if [ "$(uname -m)" != x86_64 ] || ! command -v qemu-system-x86_64 >/dev/null; then
    echo "make nfs needs Debian on x86-64, and qemu. Run: apt-get install qemu-system-x86" >&2
    exit 1
fi

unpack() (
    rm -rf "$cache"
    mkdir -p "$cache/packages"
    cd "$cache"
    kernel=$(apt-cache depends linux-image-amd64 | sed -n 's/.*Depends: //p')
    libraries=$(apt-cache depends nfs-kernel-server rpcbind | grep -oE 'lib(event|tirpc|wrap|sqlite|nl).*')
    apt-get download -qq $kernel busybox-static nfs-kernel-server rpcbind $libraries
    for package in *.deb; do
        dpkg-deb -x "$package" packages
    done
    mkdir -p root/lib/modules root/tools root/etc
    cp packages/usr/sbin/rpc.* packages/usr/sbin/exportfs root/tools
    cp $(find packages -path '*/bin/busybox' -o -path '*/sbin/rpcbind') root/tools
    find packages -name 'lib*.so.*' -exec cp -L {} root/tools \;
    modules=$(dirname "$(find packages -name modules.builtin)")
    (cd "$modules/.." && find . -type f | grep -E '/(virtio|9p|netfs|fscache|sunrpc|lockd|nfs[^/]*|dns_resolver)/|/veth' |
        xargs cp --parents -t "$cache/root/lib/modules")
    root/tools/busybox depmod -b root "$(basename "$modules")"
    mv packages/boot/vmlinuz-* kernel
    rm -r packages ./*.deb
)
[ -e "$cache/kernel" ] || unpack

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cp -a "$cache/root" "$work"
cp tests/nfs/init.sh "$work/root/init"
echo "$clone" > "$work/root/clone"
# Emulation is slow, so the first job runs here.  Each job on NFS can then both resume and save.
mkdir "$work/root/start"
(cd "$work/root/start" &&
    "$clone/.venv/bin/python" -m dsm run -n 3 --checkpoint saved --every 0 "$clone/tests/nfs/job.py" . 0 &&
    rm ./*.npy)
set --
for folder in /usr "$(.venv/bin/python -c 'import sys; print(sys.base_prefix)')" "$clone"; do
    echo "share$# $folder" >> "$work/root/shares"
    set -- "$@" -virtfs "local,path=$folder,mount_tag=share$#,security_model=none,readonly=on,multidevs=remap"
done
(cd "$work/root" && find . | tools/busybox cpio -o -H newc > ../initramfs 2>/dev/null)

# With -icount, the guest's clock counts instructions, so a busy machine causes no timeouts in it.
timeout --foreground 900 qemu-system-x86_64 -nodefaults -display none -serial stdio -no-reboot \
    -cpu Nehalem -icount shift=2 -m 2G -kernel "$cache/kernel" -initrd "$work/initramfs" \
    -append 'console=ttyS0 loglevel=1 panic=-1 mitigations=off norandmaps cryptomgr.notests' "$@" </dev/null | tee "$work/console"
grep -q '^all NFS jobs passed' "$work/console"
