# Notes of the import, one for each thing that is not as it was:
#   15-inverted-lists.cfg:2: hint: group `G`: its policy is in the key servers' configurations; import these too
#   15-inverted-lists.cfg:11: hint: interface Ethernet0 is called eth0 here; write the name it has on the host
#   15-inverted-lists.cfg:14: lost: `permit icmp any host 10.1.1.1`: IOS drops what a member's own list permits; here the group's rules decide about it
#   15-inverted-lists.cfg:14: hint: `permit icmp any host 10.1.1.1`: not needed: without keys everything is held back that no flow lets through
#   15-inverted-lists.cfg:15: lost: `deny icmp any any`: `permit icmp any host 10.1.1.1` in front of it holds part of it back, which flows cannot say; the entry is left out, so that nothing more goes unencrypted
#   15-inverted-lists.cfg:16: hint: `deny icmp any host 10.1.1.1`: never matches, `permit icmp any host 10.1.1.1` comes first
#   15-inverted-lists.cfg:17: changed: `permit tcp any any established`: there is no condition `established`; the entry holds back all packets that fit the rest
#   15-inverted-lists.cfg:17: lost: `permit tcp any any established`: IOS drops what a member's own list permits; here the group's rules decide about it
#   15-inverted-lists.cfg:17: hint: `permit tcp any any established`: not needed: without keys everything is held back that no flow lets through
#   15-inverted-lists.cfg:18: lost: `deny tcp any any eq 22`: `permit tcp any any established` in front of it holds part of it back, which flows cannot say; the entry is left out, so that nothing more goes unencrypted
#   15-inverted-lists.cfg:19: lost: `deny udp any any eq 123 dscp ef`: there is no condition `dscp ef`; the entry is left out, so that nothing more goes unencrypted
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
