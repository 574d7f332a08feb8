# What other software installs on a host. The test calls `FEATURE add` or `FEATURE del` in the host's network namespace.
# $CORE is the namespace of the router, and $GUEST that of the feature's container, VM or remote machine.

set_sysctls() { # NAME=VALUE...
    for setting; do echo "${setting#*=}" >"/proc/sys/$(echo "${setting%=*}" | tr . /)"; done
}

disable_dad() { ip netns exec "$1" sh -c 'echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad'; }

base() {
    disable_dad "$CORE"
    set_sysctls net.ipv6.conf.default.accept_dad=0 net.ipv4.ip_forward=0
    ip link set lo up
    for n in 0 1; do
        ip link add eth$n type veth peer name uplink$n netns "$CORE"
        ip -n "$CORE" address add 10.2$n.0.1/24 dev uplink$n
        ip -n "$CORE" address add fd00:12$n::1/64 dev uplink$n nodad
        ip -n "$CORE" link set uplink$n up
        ip address add 10.2$n.0.2/24 dev eth$n
        ip address add fd00:12$n::2/64 dev eth$n nodad
        ip link set eth$n up
    done
    ip -n "$CORE" route add 10.22.0.0/15 via 10.20.0.2
    ip -n "$CORE" route add fd00:122::/64 via fd00:120::2
    default_routes add 0 metric 100
}

default_routes() { # ACTION UPLINK OPTION VALUE
    ip route "$1" default via "10.2$2.0.1" "$3" "$4"
    ip route "$1" default via "fd00:12$2::1" dev "eth$2" "$3" "$4"
}

guest() { # ACTION BRIDGE FIRST_THREE_BYTES
    if [ "$1" = del ]; then
        ip link del "$2"
        return
    fi
    set_sysctls net.ipv4.ip_forward=1
    disable_dad "$GUEST"
    ip link add "$2" up type bridge
    ip link add "$2-p" master "$2" up type veth peer name eth0 netns "$GUEST"
    ip address add "$3.1/24" dev "$2"
    ip -n "$GUEST" address add "$3.2/24" dev eth0
    ip -n "$GUEST" link set eth0 up
    ip -n "$GUEST" route add default via "$3.1"
}

table() { # ACTION NAME CHAINS
    if [ "$1" = add ]; then nft "table inet $2 { $3; }"; else nft delete table inet "$2"; fi
}

containers() { # ACTION BRIDGE FIRST_THREE_BYTES PUBLISHED_PORTS
    guest "$@"
    table "$1" "$2" "
        chain prerouting {
            type nat hook prerouting priority -100
            iifname != $2 fib daddr type local meta l4proto { tcp, udp } th dport $4 dnat ip to $3.2
        }
        chain forward {
            type filter hook forward priority 0
            ct state established,related accept
            ct status dnat accept
            oifname $2 drop
        }
        chain postrouting { type nat hook postrouting priority 100; ip saddr $3.0/24 oifname != $2 masquerade; }"
}

docker() { containers "$1" docker0 172.17.0 10000-14999; }

# Podman's default network is inside the protected range.
podman() { containers "$1" podman0 10.88.0 15000-19999; }

libvirt() {
    guest "$1" virbr0 192.168.122
    table "$1" libvirt "
        chain forward { type filter hook forward priority 0; oifname virbr0 ct state != { established, related } reject; }
        chain postrouting {
            type nat hook postrouting priority 100
            ip saddr 192.168.122.0/24 ip daddr != 192.168.122.0/24 meta l4proto { tcp, udp } masquerade to :1024-65535
            ip saddr 192.168.122.0/24 ip daddr != 192.168.122.0/24 masquerade
        }"
}

site() {
    guest "$1" lan0 10.22.0
    [ "$1" = add ] || return 0
    set_sysctls net.ipv6.conf.all.forwarding=1
    ip address add fd00:122::1/64 dev lan0 nodad
    ip -n "$GUEST" address add fd00:122::2/64 dev eth0 nodad
    ip -n "$GUEST" route add default via fd00:122::1
}

# A router before the site fragments IPv4 packets.
narrow_path() { ip -n "$CORE" route "$1" 10.22.0.0/24 via 10.20.0.2 mtu lock 1300; }

route_source() {
    ip address "$1" 10.20.0.77/24 dev eth0
    [ "$1" = del ] || ip route add 10.1.0.0/16 via 10.20.0.1 src 10.20.0.77
}

keepalived() {
    ip address "$1" 10.20.0.99/32 dev eth0
    ip address "$1" fd00:120::99/128 dev eth0 nodad preferred_lft 0
}

duplicate_address() {
    set_sysctls net.ipv6.conf.eth0.accept_dad=1
    ip -n "$CORE" address "$1" fd00:120::66/128 dev uplink0 preferred_lft 0
    ip address "$1" fd00:120::66/64 dev eth0
}

backup_uplink() { default_routes "$1" 1 metric 200; }

preferred_uplink() { default_routes "$1" 1 metric 50; }

# nm-cloud-setup routes by source address on a VM with two interfaces.
network_manager() {
    default_routes "$1" 1 table 30401
    ip rule "$1" pref 30350 lookup main suppress_prefixlength 0
    ip rule "$1" pref 30401 from 10.21.0.2 lookup 30401
}

early_source_rule() {
    default_routes "$1" 1 table 100
    ip rule "$1" pref 100 from 10.21.0.2 lookup 100
}

# While a member runs, the kernel resolves this gateway to the member's device.
route_without_device() { ip route "$1" default via fd00:120::1 table 300; }

default_in_other_table() {
    default_routes "$1" 0 table 201
    ip -4 rule "$1" pref 32800 lookup 201
    ip -6 rule "$1" pref 32800 lookup 201
    if [ "$1" = add ]; then default_routes del 0 metric 100; else default_routes add 0 metric 100; fi
}

# Both next hops are on one link. Otherwise masquerading would pick a random address, also without a member.
routing_daemon() {
    ip -n "$CORE" address "$1" 10.21.0.254/24 dev uplink1
    ip address "$1" 10.23.0.2/32 dev lo
    ip route "$1" blackhole 10.22.0.0/15 proto bgp
    seq -f "route $1 10.64.%g.0/24 via 10.21.0.1 proto bgp metric 20" 0 200 | ip -batch -
    [ "$1" = del ] || ip route add 10.1.2.0/24 proto bgp src 10.23.0.2 nexthop via 10.21.0.1 nexthop via 10.21.0.254
}

# A remote subnet inside the protected range, which only table 52 routes.
tailscale() {
    guest "$1" tailscale0 100.64.0
    ip rule "$1" pref 5210 fwmark 0x80000/0xff0000 lookup main
    ip rule "$1" pref 5250 fwmark 0x80000/0xff0000 unreachable
    ip rule "$1" pref 5270 lookup 52
    ip -n "$GUEST" address "$1" 10.52.0.2/32 dev eth0
    [ "$1" = del ] || ip route add 10.52.0.0/24 dev tailscale0 table 52
}

openvpn() { guest "$1" tun0 10.8.0; }

# The member's ports are open, as docs/how-to/gateway.md requires.
stateful_firewall() {
    table "$1" filter "
        chain input {
            type filter hook input priority 0; policy drop
            udp dport { 848, 4500 } accept
            ct state vmap { established : accept, related : accept, invalid : drop }
            meta l4proto { icmp, icmpv6 } accept
            th dport 20000-24999 accept
        }
        chain forward { type filter hook forward priority 0; ct state invalid drop; }"
}

strict_rp_filter() {
    if [ "$1" = add ]; then mode=1; else mode=0; fi
    for name in all default eth0 eth1; do set_sysctls net.ipv4.conf.$name.rp_filter=$mode; done
}

firewalld() {
    table "$1" firewalld "
        chain prerouting {
            type filter hook prerouting priority 10
            icmpv6 type { nd-router-advert, nd-neighbor-solicit } accept
            meta nfproto ipv6 fib saddr . mark . iif oif missing drop
        }"
}
