#!/bin/sh
# In the virtual machine: start an NFS server and two clients, and run job.py on them.
# The argument is the folder with the first checkpoint.
#
# The host alpha also runs the server.  The host beta has its own network namespace, so the kernel treats it
# as another client, with its own page cache.
set -eu
[ -n "${IN_TEST_MACHINE:-}" ] || { echo "this script reconfigures its machine. Run: make nfs" >&2 && exit 2; }
clone=$PWD
mkdir -p /export /nfs3 /nfs4.2
modprobe -a veth nfsd nfsv3 nfsv4
echo _rpc:x:1:1::/:/bin/false >> /etc/passwd
printf '%s\n' '10.0.0.1 alpha' '10.0.0.2 beta' >> /etc/hosts

# Both hosts can see the server's files directly.
mount -t tmpfs export /export
mv "$1" /export

mkfifo /run/beta
unshare -mnu --propagation unchanged sh -c 'echo $$ > /run/beta; exec sleep 1000' &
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
rpcbind
exportfs -i -o rw,fsid=0,no_root_squash,no_subtree_check 10.0.0.0/24:/export
rpc.mountd --no-udp
rpc.nfsd --grace-time 10 --host 10.0.0.1 4
for on_host in env "$on_beta"; do
    $on_host mount -t nfs -o vers=3,proto=tcp,nolock 10.0.0.1:/export /nfs3
    $on_host mount -t nfs -o vers=4.2 10.0.0.1:/ /nfs4.2
done

# The last argument of ssh is the command.
printf '%s\n' '#!/bin/sh' 'shift $(($# - 1))' "exec $on_beta sh -c \"\$1\"" > /run/ssh
chmod +x /run/ssh
export DSM_SSH=/run/ssh DSM_PROGRESS=off DSM_PAGE_TIMEOUT=300 DSM_DEADLOCK_TIMEOUT=0
failed=
job() { # version, hosts, first step
    echo "NFS $1"
    cd "/nfs$1"
    python3 -m dsm run --hosts "$2" --checkpoint saved --every 0 --resume \
        "$clone/tests/nfs/job.py" /export "$3" </dev/null || failed=yes
}
job 3 alpha,beta 3
job 4.2 beta,alpha 6
[ -z "$failed" ] && echo 'all NFS jobs passed'
