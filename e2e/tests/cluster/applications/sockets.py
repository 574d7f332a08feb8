"""Uses the socket API and real servers in a pod's network namespace. Runs until stdin closes.

    serve [programs]        echo servers; with `programs` also dnsmasq, Avahi and vsftpd
    call CANARY ADDRESSES   one JSON object of results for each round, then that of the stream
"""

import errno
import ftplib
import json
import os
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from socket import AF_INET, AF_INET6, IPPROTO_IP, SOCK_DGRAM, SOCK_STREAM, SOL_SOCKET

IP_PKTINFO, IP_MTU_DISCOVER, IP_PMTUDISC_DO, IP_RECVTTL = 8, 10, 2, 12
SERVER_PORTS = {"any": 7000, "address": 7001, "device": 7002, "dual": 7003}
INFO_PORT, COUNT_PORT, CLOSED_PORT, RESET_PORT, STREAM_PORT = 7004, 7005, 7006, 7007, 7008
GROUP, MDNS = "239.1.1.1", "224.0.0.251"
TIMEOUT = 10


def own_address():
    with socket.socket(AF_INET, SOCK_DGRAM) as probe:
        probe.connect(("192.0.2.1", 9))
        return probe.getsockname()[0]


def open_socket(kind, binding="any", port=0):
    sock = socket.socket(AF_INET6 if binding == "dual" else AF_INET, kind)
    sock.setsockopt(SOL_SOCKET, socket.SO_REUSEADDR, port != 0)
    if binding == "device":
        sock.setsockopt(SOL_SOCKET, socket.SO_BINDTODEVICE, b"eth0")
    sock.bind((own_address() if binding == "address" else "", port))
    return sock


def join(sock, group):
    request = socket.inet_aton(group) + socket.inet_aton(own_address())
    sock.setsockopt(IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, request)
    return sock


def spawn(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def receive_with_info(sock):
    data, control, _, peer = sock.recvmsg(65535, 256)
    fields = {kind: value for _, kind, value in control}
    index, _, destination = struct.unpack("I4s4s", fields[IP_PKTINFO])
    tos = fields[socket.IP_TOS][0]
    text = f"on {socket.if_indextoname(index)} to {socket.inet_ntoa(destination)} tos {tos}"
    return data, peer, index, text


def enable_info(sock):
    for option in (IP_PKTINFO, socket.IP_RECVTOS):
        sock.setsockopt(IPPROTO_IP, option, 1)
    return sock


def serve_tcp(listener, resets=False):
    def respond(connection):
        with connection:
            request = connection.makefile("rb").read()
            if resets:
                connection.setsockopt(SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            else:
                connection.sendall(request)

    listener.listen(64)
    while True:
        spawn(respond, listener.accept()[0])


def serve_udp(sock):
    while True:
        sock.sendto(*sock.recvfrom(65535))


def serve_info(sock):
    """Responds on the interface of the request, as DNS and DHCP servers do."""
    while True:
        _, peer, index, text = receive_with_info(sock)
        info = struct.pack("I4s4s", index, socket.inet_aton(own_address()), bytes(4))
        sock.sendmsg([text.encode()], [(IPPROTO_IP, IP_PKTINFO, info)], 0, peer)


def start_programs(directory):
    os.chmod(directory, 0o755)
    files = {
        "file": "x" * 100_000,
        "avahi.conf": "[server]\nhost-name=server\nenable-dbus=no\nuse-ipv6=no\n",
        "vsftpd.conf": f"listen=YES\nanon_root={directory}\nsecure_chroot_dir={directory}\nanonymous_enable=YES\nseccomp_sandbox=NO\n",
    }
    for name, text in files.items():
        with open(f"{directory}/{name}", "w") as file:
            file.write(text)
    dnsmasq = "dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file= --no-resolv --address=/example.test/192.0.2.7"
    commands = [
        dnsmasq,
        f"{dnsmasq} --port=5300 --interface=eth0",
        f"avahi-daemon --no-drop-root --no-chroot --no-rlimits --file={directory}/avahi.conf",
        f"vsftpd {directory}/vsftpd.conf",
    ]
    script = 'mount -t tmpfs none /run; PATH="$PATH:/usr/sbin"; exec {}'.format
    return [subprocess.Popen(["unshare", "--mount", "sh", "-ec", script(it)], stdin=subprocess.DEVNULL) for it in commands]


def serve(has_programs):
    with open("/proc/sys/net/ipv4/icmp_ratelimit", "w") as file:
        file.write("0")
    for binding, port in SERVER_PORTS.items():
        spawn(serve_tcp, open_socket(SOCK_STREAM, binding, port))
        spawn(serve_udp, open_socket(SOCK_DGRAM, binding, port))
    spawn(serve_tcp, open_socket(SOCK_STREAM, port=RESET_PORT), True)
    spawn(serve_info, join(enable_info(open_socket(SOCK_DGRAM, port=INFO_PORT)), GROUP))
    stream, numbers = join(open_socket(SOCK_DGRAM, port=STREAM_PORT), GROUP), []
    stream.setsockopt(SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)

    def count():
        while True:
            numbers.append(stream.recv(1500)[:8])

    def report(sock):
        while True:
            peer = sock.recvfrom(1)[1]
            sock.sendto(json.dumps([len(numbers), len(set(numbers))]).encode(), peer)

    spawn(count)
    spawn(report, open_socket(SOCK_DGRAM, port=COUNT_PORT))
    with tempfile.TemporaryDirectory() as directory:
        programs = start_programs(directory) if has_programs else []
        sys.stdin.read()
        for program in programs:
            program.terminate()
            program.wait()


def tcp(address, binding="any", size=100_000):
    """Sends a request and closes its sending side, which makes the server respond."""
    with open_socket(SOCK_STREAM, binding) as sock:
        sock.connect(address)
        sock.sendall(bytes(size))
        sock.shutdown(socket.SHUT_WR)
        return len(sock.makefile("rb").read())


def udp(address, binding="any", size=100, options=()):
    with open_socket(SOCK_DGRAM, binding) as sock:
        for option in options:
            sock.setsockopt(*option)
        sock.connect(address)
        sock.send(bytes(size))
        return len(sock.recv(65535))


def packet_info(destination, responder, binding="any", size=1, options=()):
    with enable_info(open_socket(SOCK_DGRAM, binding)) as sock:
        for option in [(IPPROTO_IP, socket.IP_TOS, 32), (SOL_SOCKET, socket.SO_BROADCAST, 1), *options]:
            sock.setsockopt(*option)
        sock.sendto(bytes(size), (destination, INFO_PORT))
        while True:
            data, peer, _, text = receive_with_info(sock)
            if peer[0] == responder:
                return f"{data.decode()}; response {text}"


def own_multicast():
    with join(open_socket(SOCK_DGRAM), GROUP) as sock:
        sock.sendto(b"loop", (GROUP, sock.getsockname()[1]))
        return sock.recv(9).decode()


def received_ttl(address):
    with open_socket(SOCK_DGRAM) as sock:
        sock.setsockopt(IPPROTO_IP, IP_RECVTTL, 1)
        sock.sendto(b"?", address)
        return struct.unpack("I", sock.recvmsg(1, 64)[1][0][2])[0]


def segment_size(address):
    with socket.create_connection(address) as sock:
        return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)


def query(name):
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    return struct.pack("!6H", 0, 0, 1, 0, 0, 0) + labels + struct.pack("!BHH", 0, 1, 1)


def dns(address, kind):
    request = query("example.test")
    with open_socket(kind) as sock:
        sock.connect(address)
        sock.send(struct.pack("!H", len(request)) + request if kind == SOCK_STREAM else request)
        return socket.inet_ntoa(sock.recv(512)[-4:])


def mdns(server):
    """Repeats the query like any client, because Avahi limits the rate of its responses."""
    with join(open_socket(SOCK_DGRAM, port=5353), MDNS) as sock:
        sock.setsockopt(IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(own_address()))
        sock.setsockopt(IPPROTO_IP, socket.IP_MULTICAST_TTL, 255)
        sock.settimeout(0.3)
        for _ in range(30):
            sock.sendto(query("server.local"), (MDNS, 5353))
            try:
                while socket.inet_aton(server) not in sock.recv(1500):
                    pass
                return "resolved"
            except TimeoutError:
                pass
        raise TimeoutError


def ftp(server, is_passive):
    with ftplib.FTP(server, "anonymous", timeout=TIMEOUT) as client:
        client.set_pasv(is_passive)
        chunks = []
        client.retrbinary("RETR file", chunks.append)
        return sum(map(len, chunks))


def list_experiments(addresses):
    """Returns each experiment's function and arguments by name, for the addresses that are given."""
    experiments = {"proxy tcp": (tcp, (addresses["proxy"], 80)), "proxy udp": (udp, (addresses["proxy"], 80))}
    if "near" not in addresses:
        return experiments
    near, far = addresses["near"], addresses["far"]
    if "replicated" in addresses:
        return {"multicast to another node": (packet_info, GROUP, far)}
    echo = (far, SERVER_PORTS["any"])
    for client in ("any", "address", "device"):
        for server, port in SERVER_PORTS.items():
            experiments[f"tcp from {client} to {server}"] = (tcp, (far, port), client)
            experiments[f"udp from {client} to {server}"] = (udp, (far, port), client)
        for size in (1472, 8000, 65000):
            experiments[f"{size} bytes from {client}"] = (udp, echo, client, size)
        experiments[f"packet info from {client}"] = (packet_info, far, far, client)
        experiments[f"multicast from {client}"] = (packet_info, GROUP, near, client)
        experiments[f"tcp error from {client}"] = (tcp, (far, CLOSED_PORT), client)
        experiments[f"udp error from {client}"] = (udp, (far, CLOSED_PORT), client)
    interface = (IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(own_address()))
    for size in (1, 1472, 8000):
        experiments[f"{size} bytes of multicast on eth0"] = (packet_info, GROUP, near, "any", size, [interface])
    for port in (53, 5300):
        experiments[f"dnsmasq udp {port}"] = (dns, (near, port), SOCK_DGRAM)
        experiments[f"dnsmasq tcp {port}"] = (dns, (near, port), SOCK_STREAM)
    return experiments | {
        "tcp to a Service": (tcp, (addresses["service"], 80)),
        "tcp from device to a Service": (tcp, (addresses["service"], 80), "device"),
        "Service without endpoints": (tcp, (addresses["empty"], 80)),
        "reset": (tcp, (far, RESET_PORT)),
        "own multicast": (own_multicast,),
        "broadcast": (packet_info, "255.255.255.255", near),
        "subnet broadcast": (packet_info, near.rsplit(".", 1)[0] + ".255", near),
        "Avahi": (mdns, near),
        "passive FTP": (ftp, near, True),
        "active FTP": (ftp, near, False),
        "interfaces": (lambda: [name for _, name in socket.if_nameindex()],),
        "received TTL": (received_ttl, echo),
        "segment size": (segment_size, echo),
        "1472 bytes without fragmentation": (udp, (near, 7000), "any", 1472, [(IPPROTO_IP, IP_MTU_DISCOVER, IP_PMTUDISC_DO)]),
    }


def run(function, *arguments):
    try:
        return function(*arguments)
    except (OSError, EOFError) as error:
        return "error: " + errno.errorcode.get(getattr(error, "errno", None), type(error).__name__)


def call(canary, addresses):
    socket.setdefaulttimeout(TIMEOUT)
    waiting, sent = spawn(sys.stdin.read), 0

    def stream():
        nonlocal sent
        sock = open_socket(SOCK_DGRAM)
        while waiting.is_alive():
            sock.sendto(struct.pack("!Q", sent) + canary.encode(), (GROUP, STREAM_PORT))
            sent += 1
            time.sleep(0.01)

    streaming = spawn(stream) if "stream" in addresses else None
    experiments = list_experiments(addresses)
    while True:
        print(json.dumps({name: run(*experiment) for name, experiment in experiments.items()}), flush=True)
        waiting.join(0.5)
        if not waiting.is_alive():
            break
    if streaming:
        streaming.join()
        time.sleep(0.5)
        with open_socket(SOCK_DGRAM) as sock:
            sock.sendto(b"?", (addresses["near"], COUNT_PORT))
            received, different = json.loads(sock.recv(99))
        print(json.dumps({"sent": sent, "received": received, "different": different}))


if sys.argv[1] == "serve":
    serve("programs" in sys.argv)
else:
    call(sys.argv[2], json.loads(sys.argv[3]))
