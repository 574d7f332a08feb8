#!/usr/bin/env python3
"""Derives GDOI keys, hashes and messages from fixed inputs, following RFC 2409, 6407 and 8263.

usage: derive.py > values.txt

This script shares no code with the gdoi crate, whose tests compare their results with its output. Requires openssl.
"""
import hashlib
import hmac
import struct
import subprocess


def value(name, raw):
    print(f"{name} = {raw.hex()}")
    return raw


def fixed(name, length):
    """Returns deterministic pseudorandom bytes derived from `name`."""
    return value(name, hashlib.shake_128(name.encode()).digest(length))


def encrypt(key, iv, data):
    command = ["openssl", "enc", f"-aes-{8 * len(key)}-cbc", "-nopad", "-K", key.hex(), "-iv", iv.hex()]
    return subprocess.run(command, input=data + bytes(-len(data) % 16), capture_output=True, check=True).stdout


def chain(*payloads):
    following = [kind for kind, _ in payloads[1:]] + [0]
    return b"".join(struct.pack(">BxH", after, 4 + len(body)) + body for after, (_, body) in zip(following, payloads))


def basic(kind, number):
    return struct.pack(">HH", 0x8000 | kind, number)


def variable(kind, raw):
    return struct.pack(">HH", kind, len(raw)) + raw


def prime():
    """2^2048 - 2^1984 - 1 + 2^64 * (floor(2^1918 * pi) + 124476), pi by Machin's formula (RFC 3526)."""
    unit = 1 << 1918 + 64
    arctan = lambda x: sum((-1) ** k * (unit // x ** (2 * k + 1)) // (2 * k + 1) for k in range(2048))
    pi = (16 * arctan(5) - 4 * arctan(239)) >> 64
    return 2 ** 2048 - 2 ** 1984 - 1 + (pi + 124476 << 64)


def sequence(*parts):
    """DER-encodes a SEQUENCE of integers and already encoded values."""
    content = b""
    for part in parts:
        if isinstance(part, int):
            raw = part.to_bytes(part.bit_length() // 8 + 1, "big")
            part = b"\2" + size(raw) + raw
        content += part
    return b"\x30" + size(content) + content


def size(raw):
    length = len(raw)
    return bytes([length]) if length < 128 else b"\x82" + struct.pack(">H", length) if length > 255 else bytes([0x81, length])


def prime_from(name):
    """Returns a deterministic 1024-bit prime derived from `name`."""
    number = int.from_bytes(hashlib.shake_128(name.encode()).digest(128), "big") | 3 << 1022 | 1
    while any(pow(base, number - 1, number) != 1 for base in (2, 3, 5, 7)) or number % 65537 == 1:
        number += 2
    return number


class SigningKey:
    """A 2048-bit RSA test key that signs with PKCS #1 v1.5."""

    def __init__(self):
        p, q = prime_from("p"), prime_from("q")
        self.modulus, self.private = p * q, pow(65537, -1, (p - 1) * (q - 1))
        value("signing key", sequence(0, self.modulus, 65537, self.private, p, q, self.private % (p - 1),
                                      self.private % (q - 1), pow(q, -1, p)))
        bits = b"\0" + sequence(self.modulus, 65537)
        self.public = sequence(bytes.fromhex("300d06092a864886f70d0101010500"), b"\3" + size(bits) + bits)

    def sign(self, content):
        padded = b"\0\1" + b"\xff" * (253 - len(content)) + b"\0" + content
        return pow(int.from_bytes(padded, "big"), self.private, self.modulus).to_bytes(256, "big")


def phase_1():
    pre_shared_key, cookies = fixed("pre-shared key", 20), fixed("cookies", 16)
    offer, identity = fixed("offer", 52), value("identity", bytes.fromhex("01000000c0000201"))
    nonces = fixed("nonce of the member", 16) + fixed("nonce of the key server", 24)
    own, other = (int.from_bytes(fixed(f"private value of the {end}", 32), "big") | 1 << 255
                  for end in ("member", "key server"))
    modulus = prime()
    member, server = (value(f"public value of the {end}", pow(2, private, modulus).to_bytes(256, "big"))
                      for end, private in (("member", own), ("key server", other)))
    shared = value("shared secret", pow(2, own * other, modulus).to_bytes(256, "big"))
    for name in "sha256", "sha1":
        prf = lambda key, data: hmac.new(key, data, name).digest()
        skeyid = value(f"{name} SKEYID", prf(pre_shared_key, nonces))
        d = prf(skeyid, shared + cookies + b"\0")
        a = value(f"{name} SKEYID_a", prf(skeyid, d + shared + cookies + b"\1"))
        e = value(f"{name} SKEYID_e", prf(skeyid, a + shared + cookies + b"\2"))
        material = part = prf(e, b"\0")
        material += prf(e, part)
        value(f"{name} key of AES-256", e if len(e) == 32 else material[:32])
        value(f"{name} key of AES-128", e[:16])
        iv = value(f"{name} IV", hashlib.new(name, member + server).digest()[:16])
        value(f"{name} IV of exchange 7", hashlib.new(name, iv + struct.pack(">I", 7)).digest()[:16])
        value(f"{name} HASH_I", prf(skeyid, member + server + cookies + offer + identity))
        value(f"{name} HASH_R", prf(skeyid, server + member + cookies[8:] + cookies[:8] + offer + identity))


def push():
    """Prints test vectors for a KEK, a rekey that delivers a TEK under that KEK, and the acknowledgement."""
    signing_key = SigningKey()
    spi, iv, key = fixed("SPI of the KEK", 16), fixed("IV of the KEK", 16), fixed("key of the KEK", 32)
    ends = bytes.fromhex("010350 04 c0000201" "010350 04 efc00101")
    policy = b"\x11" + ends + spi + bytes(4) + basic(2, 3) + basic(3, 256) + variable(4, struct.pack(">I", 600))
    policy += basic(5, 3) + basic(6, 1) + basic(7, 2048) + basic(9, 1)
    sa = lambda kind, body: (1, struct.pack(">IIHH", 2, 0, kind, 0) + chain((kind, body)))
    packet = lambda kind, name, content: struct.pack(">BxHB", kind, 5 + len(name) + len(content), len(name)) + name + content
    value("SA with the KEK", sa(15, policy)[1])
    value("KD with the KEK", struct.pack(">HH", 1, 0) + packet(2, spi, variable(1, iv + key) + variable(2, signing_key.public)))

    tek, tek_key = fixed("SPI of the TEK", 4), fixed("key and salt of the TEK", 20)
    subnet = bytes.fromhex("04 0000 08 0a010000 ffff0000")
    policy = b"\1\0" + subnet + subnet + b"\x14" + tek + basic(1, 1) + variable(2, struct.pack(">I", 600))
    policy += basic(4, 1) + basic(6, 128) + basic(14, 4) + basic(15, 3)
    content = [(18, struct.pack(">I", 5)), sa(16, policy),
               (17, struct.pack(">HH", 1, 0) + packet(1, tek, variable(1, tek_key)))]
    unsigned = chain(*content, (9, bytes(256)))
    header = lambda length: spi + struct.pack(">BBBBII", 18, 0x10, 33, 1, 0, length)
    digest = hashlib.sha256(b"rekey" + header(28 + len(unsigned)) + unsigned[:-260]).digest()
    digest_info = bytes.fromhex("3031300d060960864801650304020105000420")
    for name, prefix in ("DigestInfo", digest_info), ("bare hash", b""):
        encrypted = encrypt(key, iv, chain(*content, (9, signing_key.sign(prefix + digest))))
        value(f"PUSH with a {name}", header(28 + len(encrypted)) + encrypted)

    acknowledged = chain((18, struct.pack(">I", 5)), (5, bytes.fromhex("01000000c0000202")))
    for length in 512, 256:
        ack_key = hmac.new(key, b"GROUPKEY-PUSH ACK\0" + spi + struct.pack(">H", length), "sha256").digest()
        proof = hmac.new(ack_key, acknowledged, "sha256").digest()
        body = struct.pack(">BxH", 18, 36) + proof + acknowledged
        value(f"PUSH-ACK of {length} bits", spi + struct.pack(">BBBBII", 8, 0x10, 35, 0, 0, 28 + len(body)) + body)


phase_1()
push()
