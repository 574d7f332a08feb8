#!/bin/sh
# Installs Debian 12 into the directory $1: a stock kernel, systemd, a container runtime and nginx.
set -eu
root=$1
packages=linux-image-cloud-amd64,systemd-sysv,udev,dbus,apparmor,kmod,procps,iproute2,iptables,nftables
packages=$packages,containerd,runc,containernetworking-plugins,nginx

mkdir -p "$root/etc/dpkg/dpkg.cfg.d" "$root/etc/initramfs-tools/conf.d" "$root/usr/share/initramfs-tools/modules.d"
echo force-unsafe-io >"$root/etc/dpkg/dpkg.cfg.d/no-sync"
# Emulation is slow, so the initramfs gets only what mounts the disk.
printf 'MODULES=list\nCOMPRESS=gzip\n' >"$root/etc/initramfs-tools/conf.d/minimal"
printf 'virtio_pci\nvirtio_blk\nvirtio_net\next4\n' >"$root/usr/share/initramfs-tools/modules.d/virtio"
unshare --mount debootstrap --variant=minbase --include="$packages" bookworm "$root"

# The test's commands arrive on a serial port, which works while a member blocks the network.
cat >"$root/usr/local/bin/serial-shell" <<'END'
#!/bin/bash
exec <>/dev/ttyS1 >&0 2>&1
stty raw -echo
echo '@status 0'
while IFS= read -r -d '' script; do
    bash -ec "$script" </dev/null
    printf '\n@status %d\n' $?
done
END
chmod +x "$root/usr/local/bin/serial-shell"
cat >"$root/etc/systemd/system/serial-shell.service" <<'END'
[Service]
ExecStart=/usr/local/bin/serial-shell
[Install]
WantedBy=multi-user.target
END
systemctl --root="$root" enable serial-shell systemd-networkd
systemctl --root="$root" disable containerd nginx
systemctl --root="$root" mask getty.target timers.target e2scrub_reap.service
rm -f "$root"/var/cache/apt/archives/*.deb "$root/etc/hostname"
