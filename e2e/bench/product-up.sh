#!/bin/sh
# Starts two members of one group in two network namespaces, for a throughput benchmark.
#
#   product-up.sh up NS_A NS_B OUTER_A OUTER_B    starts members in NS_A and NS_B with these protected interface
#                                                 addresses; prints "pid N" for each, then the benchmark's target address
#   product-up.sh restart NS_A NS_B               kills and restarts the member in NS_A; prints "pid N",
#                                                 then the start time in nanoseconds since the Unix epoch
#   product-up.sh down NS_A NS_B                  stops all processes and removes everything that `up` created
#
# The key server runs in its own namespace, NS_A-ks, with a separate link to each member, so key management shares no
# link or UDP port with the measured traffic. The group policy protects all traffic between the two addresses with
# AES-256-GCM and a 5 s time-based anti-replay window.
#
# Environment: GETVPN_BIN_DIR  directory of `keyserver` and `gm-sidecar`; defaults to a PATH lookup
#              INTERFACE_A, INTERFACE_B  protected interfaces (default: gb-va, gb-vb)
#              ENCAPSULATION  ESP encapsulation, Udp or Raw (default: Udp)
#              PACKET_QUEUES  number of data path queues per member (default: 1)
# Needs root, ip (iproute2), openssl, curl.
set -eu
umask 077

usage() {
    echo "usage: $0 up NS_A NS_B OUTER_A OUTER_B | restart NS_A NS_B | down NS_A NS_B" >&2
    exit 2
}
[ $# -ge 3 ] || usage
ns_a=$2 ns_b=$3 ns_ks=$2-ks
state=/run/getvpn-bench-$ns_a
[ -z "${GETVPN_BIN_DIR:-}" ] || PATH=$GETVPN_BIN_DIR:$PATH

# The key server's address, and one network per link to it.
key_server=10.250.0.1
link_a=10.250.1 link_b=10.250.2
# A network behind the second node, for measurements with many destinations.
many=10.201.4.0/22

# runs PID: succeeds if any thread of the process is alive. Zombies count as exited, because a container's PID 1 may
# never reap them. All threads are checked, because sockets are released only when the last thread exits.
runs() {
    for thread in /proc/"$1"/task/*/stat; do
        phase=$(sed 's/.*) //' "$thread" 2>/dev/null) || continue
        case $phase in "" | Z* | X*) ;; *) return 0 ;; esac
    done
    return 1
}

down() {
    # Stop the members first, so that they can deregister from the key server.
    for node in a b ks; do
        [ -s "$state/$node.pid" ] || continue
        pid=$(cat "$state/$node.pid")
        kill "$pid" 2>/dev/null || continue
        tries=0
        while runs "$pid" && [ $tries -lt 50 ]; do
            sleep 0.1
            tries=$((tries + 1))
        done
        kill -9 "$pid" 2>/dev/null || true
    done
    ip netns del "$ns_ks" 2>/dev/null || true
    rm -rf "$state"
}

fail() {
    echo "product-up.sh: $1" >&2
    tail -n 20 "$state"/*.log >&2 2>/dev/null || true
    down
    exit 1
}

# wait_for WHAT COMMAND...: retries the command until it succeeds, for at most 20 s.
wait_for() {
    what=$1
    shift
    tries=0
    until "$@" >/dev/null 2>&1; do
        tries=$((tries + 1))
        [ $tries -lt 200 ] || fail "timed out after 20 s waiting for $what"
        sleep 0.1
    done
}

# link NS NAME NETWORK: creates a veth pair between a member's namespace and the key server's namespace.
link() {
    ip -n "$ns_ks" link add "$2" type veth peer name gb-ks netns "$1"
    ip -n "$ns_ks" addr add "$3.1/24" dev "$2"
    ip -n "$ns_ks" link set "$2" up
    ip -n "$1" addr add "$3.2/24" dev gb-ks
    ip -n "$1" link set gb-ks up
    ip -n "$1" route add "$key_server/32" via "$3.1"
}

certificate_authority() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj "/CN=bench authority" \
        -addext keyUsage=critical,keyCertSign -keyout "$state/ca.key" -out "$state/ca.pem"
}

# certificate NAME SAN
certificate() {
    openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" \
        -keyout "$state/$1.key" -out "$state/$1.csr"
    printf 'subjectAltName=%s\nextendedKeyUsage=serverAuth,clientAuth\nkeyUsage=digitalSignature\n' "$2" \
        >"$state/$1.ext"
    openssl x509 -req -in "$state/$1.csr" -CA "$state/ca.pem" -CAkey "$state/ca.key" -days 2 \
        -extfile "$state/$1.ext" -out "$state/$1.pem"
}

key_server_files() {
    mkdir "$state/data"
    openssl rand -hex 32 >"$state/sealing.key"
    for node in a b; do
        openssl rand -hex 32 >"$state/$node.psk"
        echo "- { identity: { type: FQDN, value: $node.bench }, key: $(cat "$state/$node.psk") }"
    done >"$state/psk.yaml"
    cat >"$state/ks.yaml" <<END
name: ks-0
dataDirectory: data
sealingKeyFile: sealing.key
priority: 100
ike: { addresses: ["$key_server"], port: 848, natTraversalPort: 4500 }
identity: { type: FQDN, value: ks-0.bench }
authentication: { preSharedKeysFile: psk.yaml }
cooperative:
  listen: "$key_server:9443"
  tls: { certificateFile: ks-0.pem, keyFile: ks-0.key, trustFile: ca.pem }
  initialMembers: [{ name: ks-0, address: "$key_server:9443", priority: 100 }]
admin:
  listen: "$key_server:9444"
  tls: { certificateFile: ks-0.pem, keyFile: ks-0.key, clientTrustFile: ca.pem }
metrics: { listen: "127.0.0.1:9445" }
END
}

# member_file NODE INTERFACE
member_file() {
    cat >"$state/$1.yaml" <<END
name: bench-$1
interfaces: [$2]
tunDevice: getvpn0
packetQueues: ${PACKET_QUEUES:-1}
controlSocket: $state/$1.sock
identity: { type: FQDN, value: $1.bench }
failureMode: FailClosed
groups:
- groupID: 1
  keyServers: ["$key_server:848"]
  keyServerIdentities: [{ type: FQDN, value: ks-0.bench }]
  authentication: { preSharedKeyFile: $1.psk }
END
}

# association NAME ORDER RULES
association() {
    printf '{"name":"%s","order":%s,"encryption":"Aes256Gcm","encapsulation":"%s",
"antiReplay":{"TimeBased":{"windowMs":5000}},"rules":[%s]}' "$1" "$2" "${ENCAPSULATION:-Udp}" "$3"
}

# rule NAME SOURCE DESTINATION
rule() {
    printf '{"name":"%s","action":"Permit","source":"%s","destination":"%s"}' "$1" "$2" "$3"
}

# branches FIRST LAST: prints a filler rule for each numbered network. None of these networks exists.
branches() {
    for number in $(seq "$1" "$2"); do
        rule "branch-$number" 0.0.0.0/0 "10.251.$number.0/24"
        printf ,
    done | sed 's/,$//'
}

# Prints a policy with 100 rules in three associations, each with its own SPIs and keys. The rules for the measured
# traffic come last, which is the worst case for the policy lookup.
policy() {
    printf '{"name":"bench","groupId":1,"securityAssociations":[%s,%s,%s]}' \
        "$(association east 1 "$(branches 1 49)")" "$(association west 2 "$(branches 50 96)")" \
        "$(association all 3 "$(rule a-to-many "$outer_a/32" "$many"),$(rule many-to-a "$many" "$outer_a/32"),\
$(rule a-to-b "$outer_a/32" "$outer_b/32"),$(rule b-to-a "$outer_b/32" "$outer_a/32")")"
}

# start NODE NS PROGRAM
start() {
    ip netns exec "$2" "$3" --config "$state/$1.yaml" >"$state/$1.log" 2>&1 </dev/null &
    echo $! >"$state/$1.pid"
}

admin() {
    ip netns exec "$ns_ks" curl -sS --fail-with-body --max-time 5 --cacert "$state/ca.pem" \
        --cert "$state/administrator.pem" --key "$state/administrator.key" "$@"
}

put_policy() {
    admin -X PUT -H 'content-type: application/json' --data "@$state/policy.json" \
        "https://$key_server:9444/v1/groups/bench" >>"$state/admin.log" 2>&1
}

ready() {
    kill -0 "$(cat "$state/$1.pid")" || fail "the member in namespace $2 exited"
    curl -sf --max-time 5 --unix-socket "$state/$1.sock" http://localhost/readyz
}

up() {
    down
    mkdir -p "$state"
    ip netns add "$ns_ks"
    ip -n "$ns_ks" link set lo up
    ip -n "$ns_ks" addr add "$key_server/32" dev lo
    link "$ns_a" to-a "$link_a"
    link "$ns_b" to-b "$link_b"
    {
        certificate_authority
        certificate ks-0 "DNS:ks-0.bench,IP:$key_server"
        certificate administrator DNS:administrator.bench
    } >"$state/openssl.log" 2>&1 || fail "cannot create the certificates"
    key_server_files
    member_file a "${INTERFACE_A:-gb-va}"
    member_file b "${INTERFACE_B:-gb-vb}"
    policy >"$state/policy.json"
    start ks "$ns_ks" keyserver
    wait_for "the group's policy at the key server" put_policy
    start a "$ns_a" gm-sidecar
    start b "$ns_b" gm-sidecar
    wait_for "registration of the first member" ready a "$ns_a"
    wait_for "registration of the second member" ready b "$ns_b"
    echo "pid $(cat "$state/a.pid")"
    echo "pid $(cat "$state/b.pid")"
    echo "$outer_b"
}

# Restarts the first member with SIGKILL, so that it cannot deregister or leave state for the new process.
restart() {
    pid=$(cat "$state/a.pid")
    kill -9 "$pid"
    while runs "$pid"; do :; done
    begun=$(date +%s%N)
    start a "$ns_a" gm-sidecar
    echo "pid $(cat "$state/a.pid")"
    echo "$begun"
}

case $1 in
up)
    [ $# -eq 5 ] || usage
    outer_a=$4 outer_b=$5
    up
    ;;
restart) restart ;;
down) down ;;
*) usage ;;
esac
