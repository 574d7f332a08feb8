# Import notes, one for each difference from the original configuration:
#   12-member-many.cfg: hint: this member belongs to several groups; their rules apply in the order in which the GroupMembers appear in its configuration
#   12-member-many.cfg:2: hint: group `BLUE`: its policy is in the key servers' configurations; import these too
#   12-member-many.cfg:5: hint: group `RED`: its policy is in the key servers' configurations; import these too
#   12-member-many.cfg:9: hint: `client recovery-check interval 300`: members re-register automatically when they receive an unknown SPI, at most once a minute
#   12-member-many.cfg:10: lost: group `UNUSED`: no crypto map joins it, so there is no member to import
#   12-member-many.cfg:14: hint: no fail-close: traffic is sent unencrypted until the first registration, as on IOS; `failureMode: FailClosed` blocks it
#   12-member-many.cfg:14: changed: interface Loopback0 is not protected: members register from the address of a protected interface
#   12-member-many.cfg:17: hint: no fail-close: traffic is sent unencrypted until the first registration, as on IOS; `failureMode: FailClosed` blocks it
#   12-member-many.cfg:19: lost: `crypto map WAN 30 ipsec-isakmp`: this entry is for a point-to-point tunnel; only group members are imported
#   12-member-many.cfg:22: hint: interface GigabitEthernet0/0 is imported as eth0; replace that with the interface's name on the host
#   12-member-many.cfg:23: lost: interface GigabitEthernet0/0 is in VRF CUST: members use a single routing table; VRF-aware GET VPN is not supported
#   12-member-many.cfg:25: hint: interface GigabitEthernet0/1 is imported as eth1; replace that with the interface's name on the host
#   12-member-many.cfg:27: hint: interface Tunnel1 is imported as eth2; replace that with the interface's name on the host
#   12-member-many.cfg:28: lost: interface Tunnel1 already has tunnel protection; GET VPN over DMVPN is not supported
#   12-member-many.cfg:31: lost: `permit udp any any eq 5060`: IOS drops traffic that a member's local access list permits; getvpn applies the group's rules instead
#   12-member-many.cfg:32: lost: `deny udp any any`: the earlier entry `permit udp any any eq 5060` blocks part of this traffic, which flows cannot express; the entry is omitted so that no additional traffic is unencrypted
---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata:
  name: dual
spec:
  groupRef:
    name: blue
  interfaces:
    - eth0
    - eth1
    - eth2
  localInterface: eth0
  bypass:
    # line 30: deny tcp any host 10.5.5.5 eq 8443
    - name: acl-120-10
      protocol: TCP
      source: 0.0.0.0/0
      destination: 10.5.5.5/32
      destinationPorts:
        - "8443"
  failureMode: FailOpen
---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata:
  name: dual-2
spec:
  groupRef:
    name: red
  interfaces:
    - eth0
    - eth1
    - eth2
  localInterface: eth1
  failureMode: FailOpen
