#!/usr/bin/python3
"""Seals and opens ESP with scapy, which shares no code with getvpn.

Reads one JSON object from stdin and writes one to stdout.

  {"do": "open", "spi": "c0ffee01", "key": "<hex of key and salt>", "algorithm": "AES-GCM",
   "packet": "<hex of an IP packet with ESP or ESP in UDP>"}
      -> {"inner": "<hex of the inner IP packet>"}

  {"do": "seal", "spi": …, "key": …, "algorithm": …, "sequence": 1, "iv": "<hex, 8 bytes>",
   "inner": "<hex of an IP packet>", "udp": true}
      -> {"packet": "<hex of the IP packet with ESP>"}
"""
import json
import sys

from scapy.layers.inet import IP, UDP
from scapy.layers.inet6 import IPv6
from scapy.layers.ipsec import ESP, SecurityAssociation


def ip(raw):
    return IP(raw) if raw[0] >> 4 == 4 else IPv6(raw)


def association(job, source, destination, udp):
    version = IPv6 if ":" in source else IP
    return SecurityAssociation(
        ESP,
        spi=int(job["spi"], 16),
        crypt_algo=job["algorithm"],
        crypt_key=bytes.fromhex(job["key"]),
        tunnel_header=version(src=source, dst=destination),
        nat_t_header=UDP(sport=4500, dport=4500) if udp else None,
    )


def main():
    job = json.load(sys.stdin)
    if job["do"] == "open":
        packet = ip(bytes.fromhex(job["packet"]))
        udp = packet.haslayer(UDP) and not packet.haslayer(ESP)
        if udp:
            # Parse the payload explicitly. Any source port is valid, but scapy detects ESP only by port 4500.
            packet[UDP].payload = ESP(bytes(packet[UDP].payload))
        opened = association(job, packet.src, packet.dst, packet.haslayer(UDP)).decrypt(packet)
        json.dump({"inner": bytes(opened).hex()}, sys.stdout)
    else:
        inner = ip(bytes.fromhex(job["inner"]))
        sealed = association(job, inner.src, inner.dst, job["udp"]).encrypt(
            inner, seq_num=job["sequence"], iv=bytes.fromhex(job["iv"]))
        json.dump({"packet": bytes(sealed).hex()}, sys.stdout)


main()
