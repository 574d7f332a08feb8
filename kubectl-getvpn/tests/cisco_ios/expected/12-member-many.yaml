# Notes of the import, one for each thing that is not as it was:
#   12-member-many.cfg: hint: this member takes part in several groups: the one whose GroupMember comes first in its configuration decides first
#   12-member-many.cfg:2: hint: group `BLUE`: its policy is in the key servers' configurations; import these too
#   12-member-many.cfg:5: hint: group `RED`: its policy is in the key servers' configurations; import these too
#   12-member-many.cfg:9: hint: `client recovery-check interval 300`: members register again by themselves when they meet an SPI they do not know, at most once a minute
#   12-member-many.cfg:10: lost: group `UNUSED`: no crypto map joins it, so there is no member to import
#   12-member-many.cfg:14: hint: no fail-close: before the first registration traffic goes unencrypted, as on IOS; `failureMode: FailClosed` holds it back
#   12-member-many.cfg:14: changed: interface Loopback0 is not protected: members register from the address of a protected interface
#   12-member-many.cfg:17: hint: no fail-close: before the first registration traffic goes unencrypted, as on IOS; `failureMode: FailClosed` holds it back
#   12-member-many.cfg:19: lost: `crypto map WAN 30 ipsec-isakmp`: an entry for tunnels between two routers; only group members are imported
#   12-member-many.cfg:22: hint: interface GigabitEthernet0/0 is called eth0 here; write the name it has on the host
#   12-member-many.cfg:23: lost: interface GigabitEthernet0/0 is in VRF CUST: members know one routing table only, VRF-aware GET VPN is not offered
#   12-member-many.cfg:25: hint: interface GigabitEthernet0/1 is called eth1 here; write the name it has on the host
#   12-member-many.cfg:27: hint: interface Tunnel1 is called eth2 here; write the name it has on the host
#   12-member-many.cfg:28: lost: interface Tunnel1 is protected as a tunnel already; GET VPN over DMVPN is not offered
#   12-member-many.cfg:31: lost: `permit udp any any eq 5060`: IOS drops what a member's own list permits; here the group's rules decide about it
#   12-member-many.cfg:32: lost: `deny udp any any`: `permit udp any any eq 5060` in front of it holds part of it back, which flows cannot say; the entry is left out, so that nothing more goes unencrypted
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
