# Import notes, one for each difference from the original configuration:
#   04-group-a.cfg:2: changed: `encryption aes 256`: registration is encrypted with AES-256-GCM
#   04-group-a.cfg:2: changed: the members' registration SA lifetime is reduced to 600 s, because it must not exceed the key servers' lifetime
#   04-group-a.cfg:18: hint: `replay counter window-size 64`: the counter-based anti-replay window has a fixed size
#   04-group-b.cfg:2: hint: group `WAN-OF-B`: another key server of `wan`; the policy is taken from the first key server
#   04-group-member-1.cfg:6: changed: interface Loopback0 is not protected: members register from the address of a protected interface
#   04-group-member-1.cfg:7: hint: no fail-close: traffic is sent unencrypted until the first registration, as on IOS; `failureMode: FailClosed` blocks it
#   04-group-member-1.cfg:9: hint: interface Gi0/0 is imported as eth0; replace that with the interface's name on the host
#   04-group-member-1.cfg:10: hint: MTU 1400 is not imported: members read the MTU from the interface and size packets accordingly
#   04-group-member-2.cfg:5: lost: 10.0.0.9 is not a key server of group `wan`
#   04-group-member-2.cfg:6: hint: no fail-close: traffic is sent unencrypted until the first registration, as on IOS; `failureMode: FailClosed` blocks it
#   04-group-member-2.cfg:8: hint: interface Gi0/0 is imported as eth0; replace that with the interface's name on the host
#   04-group-member-2.cfg:10: hint: interface Gi0/1 is imported as eth1; replace that with the interface's name on the host
#   result: hint: SecurityAssociation `wan-sa-1`: rule `acl-101-10` covers public addresses (`0.0.0.0/0`): encrypted packets show the addresses of hosts, so send them over a private network only
---
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: wan
spec:
  groupID: 77
  description: "Imported from group WAN of KS-A"
  keyServers:
    replicas: 2
    priorities:
      - ordinal: 0
        priority: 75
      - ordinal: 1
        priority: 90
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: wan-psk
  registration:
    proposals:
      - encryption: AES256GCM
        prf: SHA512
        dhGroup: ECP256
    keyServerLifetimeSeconds: 600
    memberLifetimeSeconds: 600
  rekey:
    transport: Unicast
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: wan-sa-1
spec:
  groupRef:
    name: wan
  order: 100
  transform:
    encryption: AES128GCM
  antiReplay:
    mode: Counter
  rules:
    # line 24: permit ip any any
    - name: acl-101-10
      action: Permit
      source: 0.0.0.0/0
      destination: 0.0.0.0/0
---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata:
  name: gm-1
spec:
  groupRef:
    name: wan
  interfaces:
    - eth0
  failureMode: FailOpen
  keyServerOrder:
    - 1
    - 0
---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata:
  name: gm-2
spec:
  groupRef:
    name: wan
  interfaces:
    - eth0
    - eth1
  localInterface: eth0
  failureMode: FailOpen
