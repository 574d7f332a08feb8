# Import notes, one for each difference from the original configuration:
#   16-conditions.cfg:2: changed: Diffie-Hellman group 1 is not supported; registration uses X25519 with ML-KEM-768, X25519 or P-384
#   16-conditions.cfg:4: changed: `esp-null esp-sha-hmac`: the cipher becomes AES256GCM: authentication-only transforms are not supported, so packets are also encrypted
#   16-conditions.cfg:17: lost: `deny tcp any any established`: unsupported condition `established`; the entry is omitted so that no additional traffic is unencrypted
#   16-conditions.cfg:18: lost: `deny icmp any any echo`: unsupported condition `echo`; the entry is omitted so that no additional traffic is unencrypted
#   16-conditions.cfg:19: changed: `permit udp 10.1.0.0 0.0.255.255 10.2.0.0 0.0.255.255 dscp ef`: rules do not support the condition `dscp ef`; all packets that match the rest of the entry are encrypted
#   16-conditions.cfg:19: hint: `permit udp 10.1.0.0 0.0.255.255 10.2.0.0 0.0.255.255 dscp ef`: the access list has no entry for the reverse direction, so the imported rule is one-way; remove `mirror: Disabled` to cover both directions
#   16-conditions.cfg:20: hint: `permit tcp 10.1.0.0 0.0.255.255 10.2.0.0 0.0.255.255 eq www`: the access list has no entry for the reverse direction, so the imported rule is one-way; remove `mirror: Disabled` to cover both directions
#   16-conditions.cfg:22: changed: `permit ip 10.0.0.0 0.255.0.255 any`: the wildcard mask expands to too many separate prefixes; all packets that match the rest of the entry are encrypted
#   16-conditions.cfg:22: hint: `permit ip 10.0.0.0 0.255.0.255 any`: the access list has no entry for the reverse direction, so the imported rule is one-way; remove `mirror: Disabled` to cover both directions
#   16-conditions.cfg:23: changed: `permit frob any any`: unknown protocol; all packets that match the rest of the entry are encrypted
#   result: hint: SecurityAssociation `cond-sa-1`: rule `one-40` covers public addresses (`0.0.0.0/0`): encrypted packets show the addresses of hosts, so send them over a private network only
#   result: hint: SecurityAssociation `cond-sa-1`: rule `one-50` covers public addresses (`0.0.0.0/0`): encrypted packets show the addresses of hosts, so send them over a private network only
---
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: cond
spec:
  groupID: 16
  description: "Imported from group COND of COND"
  keyServers:
    replicas: 1
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: cond-psk
  rekey:
    transport: Unicast
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: cond-sa-1
spec:
  groupRef:
    name: cond
  order: 100
  transform:
    encryption: AES256GCM
  antiReplay:
    mode: TimeBased
    windowSeconds: 5
  rules:
    # line 19: permit udp 10.1.0.0 0.0.255.255 10.2.0.0 0.0.255.255 dscp ef
    - name: one-10
      action: Permit
      protocol: UDP
      source: 10.1.0.0/16
      destination: 10.2.0.0/16
      mirror: Disabled
    # line 20: permit tcp 10.1.0.0 0.0.255.255 10.2.0.0 0.0.255.255 eq www
    - name: one-20
      action: Permit
      protocol: TCP
      source: 10.1.0.0/16
      destination: 10.2.0.0/16
      destinationPorts:
        - "80"
      mirror: Disabled
    # line 21: permit 97 10.3.0.0 0.0.255.255 10.3.0.0 0.0.255.255 log
    - name: one-30
      action: Permit
      protocolNumber: 97
      source: 10.3.0.0/16
      destination: 10.3.0.0/16
    # line 22: permit ip 10.0.0.0 0.255.0.255 any
    - name: one-40
      action: Permit
      source: 10.0.0.0/8
      destination: 0.0.0.0/0
      mirror: Disabled
    # line 23: permit frob any any
    - name: one-50
      action: Permit
      source: 0.0.0.0/0
      destination: 0.0.0.0/0
