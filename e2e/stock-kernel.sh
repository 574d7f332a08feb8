#!/bin/bash
# Runs a command as root on Debian's stock kernel under QEMU, without a network. `cargo xtask test-kernel` calls it.
#
#   stock-kernel.sh PACKAGE DIRECTORY COMMAND...
#
# PACKAGE is a metapackage such as linux-image-amd64. It is unpacked into DIRECTORY and never installed. The guest
# sees this machine's files, and its own changes stay in memory.
set -euo pipefail
image=$(apt-cache depends "$1" | awk '/Depends: linux-image/ && !seen++ { print $2 }')
directory=$2/${image:?$1 is not a kernel metapackage}
shift 2
mkdir -p "$directory"
cd "$directory"

if [ ! -e unpacked/complete ]; then
    apt-get download -qq "$image" busybox-static
    for package in *.deb; do dpkg-deb -x "$package" unpacked; done
    rm ./*.deb
    depmod -b unpacked "$(ls unpacked/lib/modules)"
    touch unpacked/complete
fi
version=$(ls unpacked/lib/modules)

rm -rf initrd
mkdir -p initrd/{modules,host,changes,new}
cp unpacked/bin/busybox initrd/
index=10
for module in $(modprobe -d unpacked -S "$version" -aD virtio_pci 9pnet_virtio 9p overlay | awk '$1 == "insmod" && !seen[$2]++ { print $2 }'); do
    index=$((index + 1))
    xz -dcf "$module" >initrd/modules/$index.ko
done
cat >initrd/init <<'END'
#!/busybox sh
for module in /modules/*; do /busybox insmod "$module"; done
/busybox mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 host /host
/busybox mount -t tmpfs none /changes
/busybox mkdir /changes/upper /changes/work
/busybox cp /job /busybox /changes/upper
/busybox mount -t overlay -o lowerdir=/host,upperdir=/changes/upper,workdir=/changes/work none /new
exec /busybox switch_root /new /bin/bash /job
END
cat >initrd/job <<END
export PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/run TMPDIR=/run
mount -t proc none /proc; mount -t sysfs none /sys; mount -t devtmpfs none /dev; mount -t tmpfs none /run
mkdir -p /lib/modules
mount --bind ${directory@Q}/unpacked/lib/modules /lib/modules
modprobe -a aesni-intel tun veth nf_tables
ip link set lo up
uname -sr
${*@Q}
echo "guest exit code: \$?"
/busybox reboot -f
END
chmod +x initrd/init
(cd initrd && find . | ./busybox cpio -o -H newc) >initrd.cpio

timeout 1800 qemu-system-x86_64 -accel tcg -cpu max,-erms,-la57 -m 2048 -nic none -nodefaults -display none -serial stdio -no-reboot \
    -virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap \
    -kernel "unpacked/boot/vmlinuz-$version" -initrd initrd.cpio \
    -append 'console=ttyS0 quiet panic=-1 cryptomgr.notests=1 tsc=reliable' </dev/null | tee log
grep -q '^guest exit code: 0' log
