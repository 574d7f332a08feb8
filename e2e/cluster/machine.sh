# Sets up a cluster machine. Runs as PID 1 in new mount, PID, network and UTS namespaces. Gives the machine private
# /var/lib, /var/log, /run and /tmp directories, so that its writes do not appear at those paths on the host. All mounts
# disappear when the last process exits.
#
# Arguments: the init binary, the machine's state directory, then the host directories to keep at the same paths.
set -eu
init=$1 own=$2
shift 2

# Drop the inherited netns mounts, so that this machine does not keep the host's named namespaces alive.
umount -R -l /run/netns 2>/dev/null || true

# crun does not support hosts that mount cgroup v2 beside v1.
if grep -qs 'BinaryName = .*/crun"' "$own/etc/containerd.toml"; then
    umount /sys/fs/cgroup/unified 2>/dev/null || true
fi

# Bind-mount the directories to keep under /mnt before their parents are mounted over.
mount -t tmpfs -o size=1m stash /mnt
number=0
for directory in "$@"; do
    mkdir "/mnt/$number"
    mount --bind "$directory" "/mnt/$number"
    number=$((number + 1))
done
mkdir -p /mnt/own "$own/log" "$own/tmp"
mount --bind "$own" /mnt/own
for covered in /var/lib /run; do
    mount -t tmpfs -o mode=755 machine "$covered"
done
chmod 1777 /mnt/own/tmp
mount --bind /mnt/own/tmp /tmp
mount --bind /mnt/own/log /var/log
number=0
for directory in "$@"; do
    mkdir -p "$directory"
    mount --bind "/mnt/$number" "$directory"
    number=$((number + 1))
done
for kept in kubelet containerd cni etcd; do
    mkdir -p "/mnt/own/lib/$kept" "/var/lib/$kept"
    mount --bind "/mnt/own/lib/$kept" "/var/lib/$kept"
done

# The kubelet requires certain host-wide sysctls. Bind-mount files with the expected values over them, so that the
# host's settings stay unchanged.
want() {
    if [ -e "/proc/sys/$1" ]; then
        mkdir -p "/mnt/own/sys/${1%/*}"
        echo "$2" >"/mnt/own/sys/$1"
        mount --bind "/mnt/own/sys/$1" "/proc/sys/$1"
    fi
}
want kernel/keys/root_maxbytes 25000000
want kernel/keys/root_maxkeys 1000000
want kernel/panic 10
want kernel/panic_on_oops 1
want vm/overcommit_memory 1
want vm/panic_on_oom 0

umount -R -l /mnt
mkdir -p /run/netns /run/lock

# containerd and the kubelet need shared mount propagation to pass mounts into pods.
mount --make-rshared /
exec "$init"
