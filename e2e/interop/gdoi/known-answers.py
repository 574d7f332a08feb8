#!/usr/bin/env python3
"""Recomputes and verifies the keys, hashes and signatures in a GDOI capture, given two secrets.

usage: known-answers.py CAPTURE.pcap SECRETS.txt [PLAIN.pcap]

Prints each derived value as an unindented "name = hex" line for tests to parse, and each payload indented below its
message. Exits with status 1 if a hash, signature or key does not match the capture.
Writes the decrypted datagrams to PLAIN.pcap. View them with: tshark -d udp.port==848,isakmp -O isakmp -r PLAIN.pcap
SECRETS.txt holds the pre-shared key, the initiator's cookie and its private Diffie-Hellman value.
Supports main mode with a pre-shared key, AES-CBC, and SHA-1 or SHA-256. Requires openssl.
"""
import hashlib
import hmac
import re
import struct
import subprocess
import sys
import tempfile

PAYLOAD = {1: "SA", 4: "KE", 5: "ID", 6: "CERT", 7: "CR", 8: "HASH", 9: "SIG", 10: "NONCE", 11: "N", 12: "D",
           13: "VID", 15: "SAK", 16: "SAT", 17: "KD", 18: "SEQ", 20: "NAT-D", 21: "NAT-OA", 22: "GAP"}
KEK = {1: "KEK_MANAGEMENT_ALGORITHM", 2: "KEK_ALGORITHM", 3: "KEK_KEY_LENGTH", 4: "KEK_KEY_LIFETIME",
       5: "SIG_HASH_ALGORITHM", 6: "SIG_ALGORITHM", 7: "SIG_KEY_LENGTH", 9: "KEK_ACK_REQUESTED"}
TEK = {1: "SA Life Type", 2: "SA Life Duration", 4: "Encapsulation Mode", 5: "Authentication Algorithm",
       6: "Key Length", 14: "Address Preservation", 15: "SA Direction"}
GAP = {1: "ACTIVATION_TIME_DELAY", 2: "DEACTIVATION_TIME_DELAY", 3: "SENDER_ID_REQUEST"}
KD = {1: ("TEK", {1: "TEK_ALGORITHM_KEY", 2: "TEK_INTEGRITY_KEY", 3: "TEK_SOURCE_AUTH_KEY"}),
      2: ("KEK", {1: "KEK_ALGORITHM_KEY", 2: "SIG_ALGORITHM_KEY"}),
      4: ("SID", {1: "NUMBER_OF_SID_BITS", 2: "SID_VALUE"})}
EXCHANGE = {2: "main mode", 5: "informational", 32: "PULL", 33: "PUSH", 35: "PUSH-ACK"}
PI = {14: (2048, 1918, 124476), 5: (1536, 1406, 741804)}  # group: bits, shift of pi, constant (RFC 3526)
wrong = 0


def value(name, raw, wire=None):
    """Prints a derived value and compares it with the captured value `wire`, if given."""
    global wrong
    print(f"{name} = {raw.hex()}")
    if wire is not None and wire != raw:
        wrong += 1
        print(f"  WRONG: the wire has {wire.hex()}")


def prime(group):
    """2^n - 2^(n-64) - 1 + 2^64 * (floor(2^shift * pi) + constant)"""
    bits, shift, constant = PI[group]
    unit = 1 << (shift + 64)
    arctan = lambda x: sum((-1) ** k * (unit // x ** (2 * k + 1)) // (2 * k + 1) for k in range(bits))
    pi = (16 * arctan(5) - 4 * arctan(239)) >> 64
    return 2 ** bits - 2 ** (bits - 64) - 1 + (pi + constant << 64)


def aes_cbc(key, iv, data):
    return subprocess.run(["openssl", "enc", "-d", f"-aes-{len(key) * 8}-cbc", "-nopad", "-K", key.hex(),
                           "-iv", iv.hex()], input=data, capture_output=True, check=True).stdout


def attributes(raw):
    """Parses ISAKMP attributes into [(type, integer or bytes)]."""
    found = []
    while len(raw) >= 4:
        kind, short = struct.unpack_from(">HH", raw)
        if kind & 0x8000:
            found.append((kind & 0x7fff, short))
            raw = raw[4:]
        else:
            found.append((kind, raw[4:4 + short]))
            raw = raw[4 + short:]
    return found


def show_attributes(raw, names, indent):
    for kind, content in attributes(raw):
        print(f"{indent}{names.get(kind, kind)}: {content if isinstance(content, int) else content.hex()}")


def identity(raw):
    """Parses an identity in a SAK or SAT payload: type, port, one-byte length and data."""
    kind, port, length = struct.unpack_from(">BHB", raw)
    return f"type {kind} port {port} {raw[4:4 + length].hex()}", raw[4 + length:]


def payloads(kind, raw):
    """Parses a payload chain. Returns [(type, payload including header)] and the trailing padding."""
    found = []
    while kind:
        following, length = struct.unpack_from(">BxH", raw) if len(raw) >= 4 else (0, 0)
        if not 4 <= length <= len(raw):
            sys.exit("invalid payload length: the message is truncated or a secret is wrong")
        found.append((kind, raw[:length]))
        kind, raw = following, raw[length:]
    return found, raw


def key_packets(kd):
    """Parses a KD payload into [(type, SPI, attributes)]."""
    found, raw = [], kd[8:]
    while raw:
        kind, length, size = struct.unpack_from(">BxHB", raw)
        found.append((kind, raw[5:5 + size], raw[5 + size:length]))
        raw = raw[length:]
    return found


def show(kind, raw, indent="  "):
    body, inner = raw[4:], indent + "  "
    print(f"{indent}{PAYLOAD.get(kind, kind)}, {len(raw)} bytes", end="")
    if kind == 1:
        following = struct.unpack_from(">H", body, 8)[0]
        print(f": DOI {struct.unpack_from('>I', body)[0]}" + ("" if following else f" {body[8:].hex()}"))
        for each, content in payloads(following, body[12:])[0] if following else []:
            show(each, content, inner)
    elif kind == 15:
        source, rest = identity(body[1:])
        destination, rest = identity(rest)
        print(f": protocol {body[0]}, from {source}, to {destination}, SPI {rest[:16].hex()}")
        show_attributes(rest[20:], KEK, inner)
    elif kind == 16:
        source, rest = identity(body[2:])
        destination, rest = identity(rest)
        print(f": protocol-ID {body[0]}, protocol {body[1]}, from {source}, to {destination}, "
              f"transform {rest[0]}, SPI {rest[1:5].hex()}")
        show_attributes(rest[5:], TEK, inner)
    elif kind == 22:
        print()
        show_attributes(body, GAP, inner)
    elif kind == 17:
        print()
        for packet, spi, content in key_packets(raw):
            name, names = KD.get(packet, (packet, {}))
            print(f"{inner}{name} packet, SPI {spi.hex() or 'none'}")
            show_attributes(content, names, inner + "  ")
    else:
        print(f": {body.hex()}")


def datagrams(path):
    """Yields (time, headers up to and including UDP, message) for each datagram in a capture."""
    with open(path, "rb") as file:
        data = file.read()
    at = 24
    while at < len(data):
        seconds, fraction, length = struct.unpack_from("<III", data, at)
        frame = data[at + 16:at + 16 + length]
        at += 16 + length
        if frame[12:14] == b"\x08\x00" and frame[23] == 17:
            udp = 14 + (frame[14] & 15) * 4
            yield (seconds, fraction), frame[:udp + 8], frame[udp + 8:udp + struct.unpack_from(">H", frame, udp + 4)[0]]


def signed(public_key, signature):
    """Recovers the DigestInfo or bare hash from an RSA PKCS #1 v1.5 signature."""
    with tempfile.NamedTemporaryFile() as key:
        key.write(public_key)
        key.flush()
        return subprocess.run(["openssl", "pkeyutl", "-verifyrecover", "-pubin", "-keyform", "DER", "-inkey", key.name],
                              input=signature, capture_output=True, check=True).stdout


class MainMode:
    """Phase 1 keys, derived from the first four main mode messages."""

    def __init__(self, messages, psk, private):
        content = [{kind: raw[4:] for kind, raw in payloads(each[16], each[28:])[0]} for each in messages]
        self.sa, self.cookies = content[0][1], messages[1][:16]
        transform = dict(attributes(content[1][1][24:]))  # Skip the DOI, situation, and proposal and transform headers.
        self.hash = {2: hashlib.sha1, 4: hashlib.sha256}[transform[2]]
        self.public = content[2][4], content[3][4]
        nonces = content[2][10] + content[3][10]
        modulus, length = prime(transform[4]), len(self.public[0])
        power = lambda base: pow(base, int.from_bytes(private, "big"), modulus).to_bytes(length, "big")
        value("g^xi", power(2), self.public[0])
        shared = power(int.from_bytes(self.public[1], "big"))
        value("g^xy", shared)
        self.skeyid = self.prf(psk, nonces)
        derive = lambda before, number: self.prf(self.skeyid, before + shared + self.cookies + bytes([number]))
        d = derive(b"", 0)
        self.a = derive(d, 1)
        e = derive(self.a, 2)
        self.iv = self.hash(self.public[0] + self.public[1]).digest()[:16]
        for name, raw in ("SKEYID", self.skeyid), ("SKEYID_d", d), ("SKEYID_a", self.a), ("SKEYID_e", e):
            value(name, raw)
        size = transform.get(14, 128) // 8
        material = e
        if len(e) < size:  # SHA-1 with AES-192 or AES-256
            material = part = self.prf(e, b"\0")
            while len(material) < size:
                part = self.prf(e, part)
                material += part
        self.key = material[:size]
        value("key of phase 1", self.key)
        value("IV of main mode", self.iv)

    def prf(self, key, data):
        return hmac.new(key, data, self.hash).digest()

    def proof(self, initiator, identification):
        """Computes HASH_I or HASH_R."""
        turn = 1 if initiator else -1
        cookies = self.cookies if initiator else self.cookies[8:] + self.cookies[:8]
        return self.prf(self.skeyid, b"".join(self.public[::turn]) + cookies + self.sa + identification)


def main():
    with open(sys.argv[2], encoding="ascii") as file:
        secrets = dict(line.strip().split(" = ") for line in file if " = " in line)
    secrets = {name: bytes.fromhex(content) for name, content in secrets.items()}
    opening, pulls, plain, phase1, kek, acks = [], {}, [], None, None, [{"spi": b""}]
    for time, header, message in datagrams(sys.argv[1]):
        first, _, exchange, flags, number, length = struct.unpack_from(">BBBBII", message, 16)
        if exchange not in (33, 35) and message[:8] != secrets["initiator cookie"]:
            continue  # Skip other members' sessions.
        body, found = message[28:], []
        name = f"{EXCHANGE.get(exchange, exchange)}"
        if exchange == 2:
            opening.append(message)
            name += f" {len(opening)}"
        elif exchange == 32:
            pull = pulls.setdefault(number, {"seen": 0, "nonces": [b"", b""]})
            pull["seen"] += 1
            name += f" {pull['seen']}"
        print(f"\n# {name}, {length} bytes")
        if flags & 1:
            if exchange == 2:
                key, iv = phase1.key, phase1.iv
                phase1.iv = message[-16:]
            elif exchange == 33:
                if not kek or kek["spi"] != message[:16]:
                    print("  no KEK for this message")
                    continue
                key, iv = kek["key"], kek["iv"]
            else:
                if exchange == 5 or pull["seen"] == 1:
                    iv = phase1.hash(phase1.iv + message[20:24]).digest()[:16]
                else:
                    iv = pull["iv"]
                key = phase1.key
                if exchange == 32:
                    pull["iv"] = message[-16:]
            value(f"IV of {name}", iv)
            body = aes_cbc(key, iv, body)
        found, padding = payloads(first, body)
        body = body[:len(body) - len(padding)]
        content = {kind: raw[4:] for kind, raw in found}
        for kind, raw in found:
            show(kind, raw)
        if exchange == 2 and len(opening) == 4:
            phase1 = MainMode(opening, secrets["pre-shared key"], secrets["private value"])
        elif exchange == 2 and len(opening) > 4:
            value("HASH_I" if len(opening) == 5 else "HASH_R", phase1.proof(len(opening) == 5, content[5]), content[8])
        elif exchange == 32:
            nonces = [b"", pull["nonces"][0], b"".join(pull["nonces"]), b"".join(pull["nonces"])][pull["seen"] - 1]
            value(f"HASH({pull['seen']})", phase1.prf(phase1.a, message[20:24] + nonces + body[len(found[0][1]):]), content[8])
            if pull["seen"] < 3:
                pull["nonces"][pull["seen"] - 1] = content[10]
        elif exchange == 33:
            # The signature covers the header with the unpadded message length.
            head = message[:24] + struct.pack(">I", 28 + len(body))
            digest = hashlib.sha256(b"rekey" + head + body[:-4 - len(content[9])]).digest()
            value(f"digest of PUSH {int.from_bytes(content[18], 'big')}", digest, signed(kek["public"], content[9])[-32:])
            print(f"  padding of {len(padding)} bytes")
            acks = [kek]
        elif exchange == 35 and acks[0]["spi"] == message[:16]:
            # RFC 8263 is ambiguous about whether the length in this derivation is 256 or 512 bits.
            ack_key = hmac.new(acks[0]["key"], b"GROUPKEY-PUSH ACK\0" + message[:16] + b"\2\0", hashlib.sha256).digest()
            value("HASH of PUSH-ACK", hmac.new(ack_key, body[len(found[0][1]):], hashlib.sha256).digest(), content[8])
        for kind, spi, packet in key_packets(b"\0\0\0\0" + content[17]) if 17 in content else []:
            keys = dict(attributes(packet))
            if kind == 2:
                kek = {"spi": spi, "iv": keys[1][:16], "key": keys[1][16:], "public": keys.get(2) or kek["public"]}
        plain.append((time, header, message[:16] + bytes([first, 16, exchange, 0]) + message[20:24]
                      + struct.pack(">I", 28 + len(body)) + body))
    if not phase1:
        sys.exit("no main mode with this initiator cookie")
    if len(sys.argv) > 3:
        with open(sys.argv[3], "wb") as file:
            file.write(struct.pack("<IHHiIII", 0xa1b2c3d4, 2, 4, 0, 0, 65535, 1))
            for (seconds, fraction), header, message in plain:
                frame = bytearray(header + message)
                struct.pack_into(">H", frame, 16, len(frame) - 14)
                struct.pack_into(">HH", frame, len(header) - 4, 8 + len(message), 0)
                file.write(struct.pack("<IIII", seconds, fraction, len(frame), len(frame)) + frame)
    print(f"\n# {wrong} wrong" if wrong else "\n# all agree")
    sys.exit(bool(wrong))


main()
