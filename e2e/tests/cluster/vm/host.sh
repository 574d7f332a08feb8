#!/bin/sh
# Installs $PACKAGE into the root directory $ROOT, with nginx and a program that sends to $PEER from boot on.
set -eu
cp "$PACKAGE" "$ROOT/root/gm-sidecar.deb"
chroot "$ROOT" dpkg --install /root/gm-sidecar.deb

# nginx resolves its upstream when it starts, and stays failed if it cannot.
echo 'nameserver 10.100.0.1' >"$ROOT/etc/resolv.conf"
echo 'server { listen 8080; location / { return 200; } location /api { proxy_pass http://backend.test; } }' \
    >"$ROOT/etc/nginx/conf.d/site.conf"
cat >"$ROOT/etc/systemd/system/sender.service" <<END
[Service]
ExecStart=/bin/bash -c 'while :; do echo datagram 2>/dev/null >/dev/udp/$PEER; sleep 0.5; done'
[Install]
WantedBy=multi-user.target
END
systemctl --root="$ROOT" enable nginx sender
