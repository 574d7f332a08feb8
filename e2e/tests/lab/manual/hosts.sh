# Creates the hosts of docs/how-to/key-servers.md as namespaces, each with its own /etc, /run and /var/lib.
# `ssh` enters a host, and `systemctl` runs the command of the packaged unit.
ip link set lo up
ip link add wan up type bridge
ip address add 192.0.2.1/24 dev wan
declare -A hosts
ssh() { nsenter --target "${hosts[${1#root@}]}" --net --mount bash -ec "${*:2}"; }
systemctl() {
  local unit=${*: -1}
  if [[ $1 =~ stop|disable|restart ]]; then
    kill "-${SIGNAL:-KILL}" "$(cat "/run/$unit.pid")"
    timeout 30 tail --pid "$(cat "/run/$unit.pid")" -s 0.1 -f /dev/null
  fi
  if [[ $1 =~ start|enable ]]; then
    $(sed -n 's|^ExecStart=/usr/bin/||p' "$REPOSITORY/$unit/package/$unit.service") >>"/run/$unit.log" 2>&1 &
    echo $! >"/run/$unit.pid"
    [ "$unit" = keyserver ] || retry gm-sidecar probe live --config /etc/getvpn/gm.yaml
  fi
}
retry() { timeout 90 bash -c 'until "$@" >/dev/null 2>&1; do sleep 0.2; done' - "$@"; }
export -f systemctl retry
for host in ks-0:10 ks-1:11 ks-2:12 ks-3:13 paris:21 rome:22 oslo:23; do
  name=${host%:*}
  read -r "hosts[$name]" < <(unshare --net --mount sh -c 'echo $$; exec sleep infinity')
  ip link add "$name" up master wan type veth peer name eth0 netns "${hosts[$name]}"
  ssh "$name" "mount -t tmpfs none /run; mount -t tmpfs none /var/lib; cp -a /etc /run; mount --bind /run/etc /etc
    ip link set lo up; ip link set eth0 up; ip address add 192.0.2.${host#*:}/24 dev eth0"
done
ssh paris 'ip address add 10.1.0.1/32 dev lo; ip route add 10.2.0.0/16 via 192.0.2.22'
ssh rome 'ip address add 10.2.0.1/32 dev lo; ip route add 10.1.0.0/16 via 192.0.2.21'
trap '[ $? = 0 ] || for name in "${!hosts[@]}"; do ssh "$name" "tail -n 8 /run/*.log" || true; done' EXIT
