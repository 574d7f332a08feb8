# The second year of the site in docs/how-to/key-servers.md. Functions that start with `page_` are that page's commands.
export SIGNAL=TERM
config='--config /etc/getvpn/gm.yaml'
site() { kubectl-getvpn site "$@"; }
fails() { if "$@"; then return 1; fi; }
says() { "${@:2}" >said 2>&1 || true; cat said; grep -q -- "$1" said; }
shows() { ssh "$1" "retry sh -c 'gm-sidecar status $config | grep -i \"$2\"'"; }
reaches() { ssh paris retry ping -c 1 -W 1 -I 10.1.0.1 "$1"; }
plaintext() { nft list counter bridge wan plaintext | grep -oP 'packets \K\d+'; }
stays_out() {
  ssh rome systemctl restart gm-sidecar
  ssh rome "retry sh -c 'gm-sidecar status $config -o json | grep AuthenticationFailed'"
  fails ssh paris ping -c 1 -W 1 -I 10.1.0.1 10.2.0.1
}

nft 'table bridge wan { counter plaintext {}; chain c { type filter hook prerouting priority 0
  udp dport 4500 accept; ip saddr 10.0.0.0/8 ip daddr 10.0.0.0/8 counter name plaintext; }; }'
reaches 10.2.0.1
control=$(plaintext)
test "$control" -gt 0
page_set_up
for target in 10.2.0.1 10.7.0.1; do
  ssh paris "ip route replace default via 192.0.2.1; ping -q -i 0.05 -I 10.1.0.1 $target >/dev/null 2>&1 &"
done

# This namespace is the provider's router. It gives oslo its routes by BGP, and learns oslo's LAN once keepalived enables it.
bgp() {
  echo "router id 198.51.100.$1; protocol device { scan time 1; } protocol kernel { ipv4 { export where source = RTS_BGP; }; }
    protocol static $3 { ipv4; route $4 unreachable; $5 }
    protocol bgp { local 198.51.100.$1 as 6500$1; neighbor 198.51.100.$2 as 6500$2; hold time 9; connect retry time 1;
      connect delay time 1; error wait time 1,2; ipv4 { import all; export all; }; }"
}
echo 1 >/proc/sys/net/ipv4/ip_forward
ip address add 198.51.100.1/24 dev wan
ip route add 10.1.0.0/16 via 192.0.2.21
for name in ks-0 ks-1 ks-2 ks-3; do ssh $name ip route add default via 192.0.2.1; done
bgp 1 2 world 0.0.0.0/0 >bird.conf
bird -c bird.conf -s /run/bird.ctl
bgp 2 1 site7 10.7.0.0/16 'disabled;' | ssh oslo 'cat >/etc/bird.conf'
sed "s,/usr/bin/,$PROGRAMS/,; /enable_script_security/d" keepalived.conf | ssh oslo 'cat >/etc/keepalived.conf'
ssh oslo 'mkdir /run/bird; ip address flush dev eth0; ip link add eth1 up type veth peer name lan; ip link set lan up
  ip address add 10.7.0.2/16 dev eth1; echo 1 >/proc/sys/net/ipv4/ip_forward'
start_network() {
  ssh oslo 'ip address add 198.51.100.2/24 dev eth0; bird -c /etc/bird.conf -P /run/bird.pid
    keepalived -Pnl -f /etc/keepalived.conf -p /run/keepalived.pid >/run/keepalived.log 2>&1 &'
}
boot_oslo() {
  ip link set oslo down
  ssh oslo "for pid in \$(cat /run/keepalived.pid /run/bird.pid); do kill \$pid; tail --pid \$pid -s 0.1 -f /dev/null; done
    systemctl stop gm-sidecar; gm-sidecar cleanup $config; ip address flush dev eth0; systemctl start gm-sidecar"
  ip link set oslo up
  start_network
}
start_network
ssh oslo retry ping -c 1 -W 1 192.0.2.10

# Add a gateway, and boot it without and with the preset.
echo '---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata: { name: oslo }
spec: { groupRef: { name: wan }, failClosed: { presets: [] } }' >>wan.yaml
says 'files of `oslo` are outdated' site apply -f wan.yaml
page_add
reaches 10.7.0.1
says 'come from BIRD' ssh oslo gm-sidecar check $config
boot_oslo
shows oslo 'blocked.*BGP'
sed -i 's/presets: \[\]/presets: [RoutingProtocols, NetworkTime]/' wan.yaml
says 'changes `presets`' site apply -f wan.yaml --dry-run
site init -f wan.yaml
copy oslo
boot_oslo
reaches 10.7.0.1
says 'From 10.7.0.. .*Unreachable' ssh paris ping -c 1 -W 20 -I 10.1.0.1 10.7.0.99

# A host that no rule covers says so.
ssh rome 'echo 0 >/proc/sys/net/ipv4/ip_forward; ip address delete 10.2.0.1/32 dev lo'
shows rome 'no Permit rule covers this host'
ssh rome ip address add 10.2.0.1/32 dev lo

# Change the rules.
echo 'apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata: { name: labs }
spec: { groupRef: { name: wan }, order: 200, rules: [{ name: all, action: Permit, source: 172.16.0.0/12, destination: 172.16.0.0/12 }] }' >labs.yaml
says '+ rule labs/all' site apply -f wan.yaml -f labs.yaml
says 'labs.yaml still has it' site apply -f wan.yaml
says 'will encrypt less.*labs/all' site apply -f wan.yaml --prune --dry-run
says 'wan: unchanged' site apply -f wan.yaml -f labs.yaml
mv labs.yaml moved.yaml
says 'labs.yaml cannot be found' site apply -f wan.yaml
cp getvpn-site/records.yaml records.saved
sed -i '/labs.yaml/d' getvpn-site/records.yaml
says 'unknown which file' site apply -f wan.yaml
mv records.saved getvpn-site/records.yaml
echo '# The rule is gone.' >labs.yaml
page_change

# A thief keeps the files from before a renewal.
ssh rome cp -a /etc/getvpn /run/stolen
page_renew
site revoke rome
says 'may still accept' site admit wan rome
page_revoke
ssh rome systemctl restart gm-sidecar
reaches 10.2.0.1
page_renew
ssh rome 'cp -a /etc/getvpn /run/last; cp /run/stolen/* /etc/getvpn'
stays_out
reaches 10.7.0.1

page_remove
sed -i '/name: rome/{n;s/interfaces:/podSelector: {}, &/}' wan.yaml
page_replace
retry kubectl-getvpn site status
site status | tee said
fails grep ks-0 said
for _ in $(seq 12); do ssh oslo "systemctl restart gm-sidecar; retry gm-sidecar probe ready $config"; done
reaches 10.7.0.1
ssh rome 'cp /run/last/* /etc/getvpn; sed -i s/192.0.2.1[012]:/192.0.2.13:/ /etc/getvpn/gm.yaml'
stays_out
test "$(plaintext)" = "$control"
