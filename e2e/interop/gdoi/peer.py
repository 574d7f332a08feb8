#!/usr/bin/env python3
"""A GDOI member and a GDOI key server that run until they are stopped, built from the exchanges of probe.py.

usage: peer.py member LOCAL REMOTE GROUP PRE-SHARED-KEY
       peer.py key-server LOCAL SECONDS gcm|cbc

The member registers once, and then verifies and acknowledges rekeys by unicast and multicast. It prints every TEK as
"TEK SPI KEY", and the secrets that known-answers.py needs.

The key server admits any member with probe.py's pre-shared key to a group that protects all IPv4 traffic. Every SECONDS
it multicasts a new TEK, and a new KEK before every third TEK. On SIGTERM it deletes all TEKs and exits.

Both print "good" or "BAD" for each hash and signature that they check.
"""
import hashlib
import itertools
import os
import select
import signal
import socket
import struct
import sys
import time

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import padding

import probe
from probe import D, GAP, ID, KD, MAIN, PUSH, PUSH_ACK, SA, SAK, SEQ, SIG, check

# Maps SIG_HASH_ALGORITHM to the hash name and its DigestInfo prefix (RFC 8017, section 9.2).
HASHES = {
    2: ("sha1", bytes.fromhex("3021300906052b0e03021a05000414")),
    3: ("sha256", bytes.fromhex("3031300d060960864801650304020105000420")),
}


class Member:
    def __init__(self, local):
        self.local = local
        self.sockets = [probe.bound(local)]
        self.keks = {}
        self.public_key = None

    def register(self, remote, group, key):
        self.sockets[0].settimeout(3)
        while True:
            it = probe.Phase1(self.sockets[0], (remote, 848), key)
            try:
                probe.initiate(it)
                offered, found = probe.pull(it, group)
                break
            except (TimeoutError, ConnectionError) as error:
                print(f"not registered: {error}")
                time.sleep(1)
        self.install(offered, found[KD], int.from_bytes(found[SEQ], "big"))
        print(f"pre-shared key = {key.hex()}")
        print(f"initiator cookie = {it.cookies[:8].hex()}")
        print(f"private value = {it.private:064x}")
        print("registered")

    def install(self, offered, download, sequence=-1):
        policies, _ = probe.payloads(struct.unpack_from(">H", offered, 8)[0], offered[12:])
        for kind, spi, keys in probe.key_packets(download):
            if kind == 1:
                print(f"TEK {spi.hex()} {keys[1].hex()}")
            elif kind == 2 and spi not in self.keks:
                # SA KEK: protocol, two IPv4 identities of 8 bytes, SPI, 4 reserved bytes, attributes.
                destination, settings = policies[SAK][13:17], probe.attributes(policies[SAK][37:])
                if destination[0] >> 4 == 14 and len(self.sockets) == 1:
                    self.sockets.append(probe.joined(socket.inet_ntoa(destination), self.local))
                self.public_key = keys.get(2, self.public_key)
                self.keks[spi] = {"iv": keys[1][:16], "key": keys[1][16:], "public": self.public_key,
                                  "hash": settings[5], "acknowledge": 9 in settings, "sequence": sequence}
                print(f"KEK {spi.hex()}")

    def follow(self):
        while True:
            for ready in select.select(self.sockets, [], [])[0]:
                datagram, sender = ready.recvfrom(65535)
                if datagram[:16] in self.keks and datagram[18] == PUSH:
                    self.accept(datagram, sender)

    def accept(self, datagram, sender):
        spi, kek = datagram[:16], self.keks[datagram[:16]]
        found, raw = probe.opened(datagram, kek["key"], kek["iv"])
        sequence = int.from_bytes(found[SEQ], "big")
        name, prefix = HASHES[kek["hash"]]
        digest = hashlib.new(name, probe.signed_part(datagram, raw, found[SIG])).digest()
        public_key = serialization.load_der_public_key(kek["public"])
        signed = public_key.recover_data_from_signature(found[SIG], padding.PKCS1v15(), None)
        form = {prefix + digest: "DigestInfo", digest: "BareHash"}.get(signed)
        check(f"signature of rekey {sequence}, {name} {form}", form is not None)
        if form is None:
            return
        if sequence > kek["sequence"]:
            kek["sequence"] = sequence
            if D in found:
                print(f"deleted {found[D][8:].hex()}")
            if KD in found:
                self.install(found[SA], found[KD])
        if kek["acknowledge"]:
            answer = probe.acknowledgement(kek["key"], spi, [(SEQ, found[SEQ]), (ID, probe.own_identity(self.local))])
            self.sockets[0].sendto(probe.message(spi, PUSH_ACK, 0, answer), sender)
            print(f"acknowledged rekey {sequence}")


class KeyServer:
    DELAYS = GAP, probe.basic(1, 1) + probe.basic(2, 3)

    def __init__(self, local, cbc):
        self.socket, self.cbc = probe.bound(local), cbc
        self.keks, self.sequence = [probe.Kek(local)], 0
        self.sender_ids = itertools.count(1)
        # Members that have not acknowledged a rekey yet. They might not have joined the multicast group, and would miss
        # a new KEK.
        self.joining = set()
        self.tek = self.new_tek()

    def new_tek(self):
        spi = b"\x10" + os.urandom(3)
        return probe.tek_policy(spi, "0.0.0.0", "0.0.0.0", self.cbc), probe.tek_packet(spi, self.cbc)

    def serve(self, until):
        self.socket.settimeout(2)
        while select.select([self.socket], [], [], max(until - time.monotonic(), 0))[0]:
            datagram, sender = self.socket.recvfrom(65535)
            if datagram[18] == PUSH_ACK:
                kek = next(kek for kek in self.keks if kek.spi == datagram[:16])
                check("acknowledgement", probe.acknowledged(kek, datagram) is not None)
                self.joining.discard(sender[0])
            elif datagram[18] == MAIN and datagram[8:16] == bytes(8):
                self.register(datagram, sender)

    def register(self, first, sender):
        it, kek, (policy, packet) = probe.Phase1(self.socket, sender), self.keks[-1], self.tek
        try:
            probe.respond(it, first)
            probe.grant(it, [kek.policy(), self.DELAYS, policy], [kek.packet(), packet], next(self.sender_ids), self.sequence)
            self.joining.add(sender[0])
            print(f"registered {sender[0]}")
        except TimeoutError:
            print(f"no answer from {sender[0]}")

    def push(self, content):
        self.sequence += 1
        self.socket.sendto(probe.rekey(self.keks[-1], self.sequence, content), (probe.MULTICAST, 848))

    def run(self, seconds):
        for number in itertools.count(1):
            self.serve(time.monotonic() + seconds / 2)
            if number % 3 == 0 and not self.joining:
                kek = probe.Kek(self.keks[-1].local)
                self.push([probe.policy([kek.policy()]), probe.download([kek.packet()])])
                self.keks.append(kek)
                self.sequence = 0
            self.serve(time.monotonic() + seconds / 2)
            policy, packet = self.tek = self.new_tek()
            self.push([probe.policy([self.DELAYS, policy]), probe.download([packet])])


def member(local, remote, group, key):
    it = Member(local)
    it.register(remote, int(group), key.encode())
    it.follow()


def key_server(local, seconds, cipher):
    it = KeyServer(local, cipher == "cbc")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(probe.failed))
    try:
        it.run(float(seconds))
    except SystemExit:
        it.push([(D, struct.pack(">IBBH", 2, 1, 4, 1) + bytes(4))])
        raise


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True)
    {"member": member, "key-server": key_server}[sys.argv[1]](*sys.argv[2:])
