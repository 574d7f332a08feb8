#!/usr/bin/python3
"""Prints the test vectors of docs/reference/pair-keys.md, with no code of getvpn or AWS-LC."""
import struct

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from scapy.layers.inet import IP, UDP
from scapy.layers.ipsec import ESP, SecurityAssociation

TEK, GROUP_ID, SPI = bytes([1] * 36), 1, 0x4001


def derive(secret, label, keys):
    return HKDF(hashes.SHA384(), 36, TEK, label + struct.pack(">II", GROUP_ID, SPI) + keys).derive(secret)


a, b = (ec.derive_private_key(int.from_bytes(bytes([n] * 32), "big"), ec.SECP256R1()) for n in (1, 2))
public_a, public_b = (
    key.public_key().public_bytes(serialization.Encoding.X962, serialization.PublicFormat.CompressedPoint) for key in (a, b)
)
z = a.exchange(ec.ECDH(), b.public_key())
a_to_b = derive(z, b"getvpn pair v1", public_a + public_b)
addresses = {"src": "10.0.0.1", "dst": "10.0.0.2"}
inner = IP(bytes(IP(id=7, flags="DF", **addresses) / UDP(sport=5000, dport=5001) / b"hello"))
sa = SecurityAssociation(ESP, spi=SPI, crypt_algo="AES-GCM", crypt_key=a_to_b, tunnel_header=IP(**addresses))
sealed = sa.encrypt(inner, seq_num=1, iv=bytes.fromhex("0000010000000001"))
assert bytes(sa.decrypt(IP(bytes(sealed)))) == bytes(inner)

for name, value in {
    "public A": public_a,
    "public B": public_b,
    "Z": z,
    "A to B": a_to_b,
    "B to A": derive(z, b"getvpn pair v1", public_b + public_a),
    "hello": derive(b"", b"getvpn hello v1", b""),
    "inner": bytes(inner),
    "ESP": bytes(sealed[ESP]),
}.items():
    print(f"{name:8} = {value.hex()}")
