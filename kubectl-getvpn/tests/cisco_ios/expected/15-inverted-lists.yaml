# Import notes, one for each difference from the original configuration:
#   15-inverted-lists.cfg:2: hint: group `G`: its policy is in the key servers' configurations; import these too
#   15-inverted-lists.cfg:11: hint: interface Ethernet0 is imported as eth0; replace that with the interface's name on the host
#   15-inverted-lists.cfg:14: lost: `permit icmp any host 10.1.1.1`: IOS drops traffic that a member's local access list permits; getvpn applies the group's rules instead
#   15-inverted-lists.cfg:14: hint: `permit icmp any host 10.1.1.1`: not needed: a member without keys blocks all traffic that no flow allows
#   15-inverted-lists.cfg:15: lost: `deny icmp any any`: the earlier entry `permit icmp any host 10.1.1.1` blocks part of this traffic, which flows cannot express; the entry is omitted so that no additional traffic is unencrypted
#   15-inverted-lists.cfg:16: hint: `deny icmp any host 10.1.1.1`: never matches, `permit icmp any host 10.1.1.1` comes first
#   15-inverted-lists.cfg:17: changed: `permit tcp any any established`: unsupported condition `established`; all packets that match the rest of the entry are blocked
#   15-inverted-lists.cfg:17: lost: `permit tcp any any established`: IOS drops traffic that a member's local access list permits; getvpn applies the group's rules instead
#   15-inverted-lists.cfg:17: hint: `permit tcp any any established`: not needed: a member without keys blocks all traffic that no flow allows
#   15-inverted-lists.cfg:18: lost: `deny tcp any any eq 22`: the earlier entry `permit tcp any any established` blocks part of this traffic, which flows cannot express; the entry is omitted so that no additional traffic is unencrypted
#   15-inverted-lists.cfg:19: lost: `deny udp any any eq 123 dscp ef`: unsupported condition `dscp ef`; the entry is omitted so that no additional traffic is unencrypted
---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata:
  name: inv
spec:
  groupRef:
    name: g
  interfaces:
    - eth0
  bypass:
    # line 20: deny udp any any eq ntp
    - name: fc-10
      protocol: UDP
      source: 0.0.0.0/0
      destination: 0.0.0.0/0
      destinationPorts:
        - "123"
  failureMode: FailClosed
  failClosed:
    allowClear:
      # line 20: deny udp any any eq ntp
      - name: fc-10
        protocol: UDP
        source: 0.0.0.0/0
        destination: 0.0.0.0/0
        destinationPorts:
          - "123"
    localBypass: Exclude
