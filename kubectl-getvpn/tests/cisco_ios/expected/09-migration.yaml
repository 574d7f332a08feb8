# Import notes, one for each difference from the original configuration:
#   09-migration.cfg:2: changed: Diffie-Hellman group 1 is not supported; registration uses X25519 with ML-KEM-768, X25519 or P-384
#   09-migration.cfg:17: hint: group `MIG-AS-MEMBER`: its policy is in the key servers' configurations; import these too
#   09-migration.cfg:21: hint: no fail-close: traffic is sent unencrypted until the first registration, as on IOS; `failureMode: FailClosed` blocks it
#   09-migration.cfg:23: hint: interface FastEthernet0/0 is imported as eth0; replace that with the interface's name on the host
---
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: mig
spec:
  groupID: 9
  description: "Imported from group MIG of KS-MIG"
  direction: ReceiveOnly
  keyServers:
    replicas: 1
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: mig-psk
  rekey:
    transport: Unicast
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: mig-sa-1
spec:
  groupRef:
    name: mig
  order: 100
  transform:
    encryption: AES256GCM
  antiReplay:
    mode: TimeBased
    windowSeconds: 5
  rules:
    # line 25: permit ip 10.0.0.0 0.255.255.255 10.0.0.0 0.255.255.255
    - name: acl-101-10
      action: Permit
      source: 10.0.0.0/8
      destination: 10.0.0.0/8
---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata:
  name: ks-mig
spec:
  groupRef:
    name: mig-as-member
  interfaces:
    - eth0
  failureMode: FailOpen
  direction: InboundOnly
