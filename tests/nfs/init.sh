#!/tools/busybox sh
# The first process of the virtual machine: start an NFS server and two clients, and run job.py on them.
#
# The host alpha also runs the server.  The host beta has its own network namespace, so the kernel treats it
# as another client, with its own page cache.
set -eu
trap 'reboot -f' EXIT
/tools/busybox --install -s /tools
export PATH=/tools HOME=/tmp
mkdir -p /proc /dev /sys /tmp /run /export /nfs3 /nfs4.2 /var/lib/nfs
ln -s /run /var/run
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs dev /dev
mkdir /dev/shm
modprobe -a virtio_pci 9pnet_virtio 9p veth nfsd nfsv3 nfsv4
while read -r tag folder; do
    mkdir -p "$folder"
    mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 "$tag" "$folder"
done < /shares
rm -r /lib
ln -s /usr/bin /usr/lib /usr/lib64 /

printf '%s\n' root:x:0:0::/tmp:/bin/sh _rpc:x:1:1::/:/bin/false > /etc/passwd
printf '%s\n' '127.0.0.1 localhost' '10.0.0.1 alpha' '10.0.0.2 beta' > /etc/hosts
printf '%s\n' 'tcp tpi_cots_ord v inet tcp - -' 'local tpi_cots_ord - loopback - - -' > /etc/netconfig
printf '%s\n' 'sunrpc 111/tcp portmapper rpcbind' 'nfs 2049/tcp' > /etc/services
echo 'tcp 6 TCP' > /etc/protocols

# Both hosts can see the server's files directly.
mount -t tmpfs export /export
mv /start/saved /export

mkfifo /run/beta
unshare -mnu sh -c 'echo $$ > /run/beta; exec sleep 1000' &
read -r pid < /run/beta
on_beta="nsenter -t $pid -m -n -u"
ip link add type veth
ip link set veth1 netns "$pid"
network='hostname $0; ip address add $2/24 dev $1; ip link set $1 up; ip link set lo up'
sh -ec "$network" alpha veth0 10.0.0.1
$on_beta sh -ec "$network" beta veth1 10.0.0.2
# dsm tells hosts apart by their boot id.
cat /proc/sys/kernel/random/uuid > /run/boot_id
$on_beta mount --bind /run/boot_id /proc/sys/kernel/random/boot_id

mount -t nfsd nfsd /proc/fs/nfsd
touch /var/lib/nfs/etab /var/lib/nfs/rmtab
(
    export LD_LIBRARY_PATH=/tools
    rpcbind
    exportfs -i -o rw,fsid=0,no_root_squash,no_subtree_check 10.0.0.0/24:/export
    rpc.mountd --no-udp
    rpc.nfsd --grace-time 10 --host 10.0.0.1 4
)
for on_host in env "$on_beta"; do
    $on_host mount -t nfs -o vers=3,proto=tcp,nolock 10.0.0.1:/export /nfs3
    $on_host mount -t nfs -o vers=4.2 10.0.0.1:/ /nfs4.2
done

# The last argument of ssh is the command.
printf '%s\n' '#!/tools/sh' 'shift $(($# - 1))' "exec $on_beta sh -c \"\$1\"" > /tools/ssh
chmod +x /tools/ssh
export DSM_SSH=/tools/ssh DSM_PROGRESS=off DSM_PAGE_TIMEOUT=300 DSM_DEADLOCK_TIMEOUT=0
clone=$(cat /clone)
failed=
job() { # version, hosts, first step
    echo "NFS $1"
    cd "/nfs$1"
    "$clone/.venv/bin/python" -m dsm run --hosts "$2" --checkpoint saved --every 0 --resume \
        "$clone/tests/nfs/job.py" /export "$3" </dev/null || failed=yes
}
job 3 alpha,beta 3
job 4.2 beta,alpha 6
[ -n "$failed" ] || echo 'all NFS jobs passed'
