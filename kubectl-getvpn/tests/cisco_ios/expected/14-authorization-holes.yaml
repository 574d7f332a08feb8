# Import notes, one for each difference from the original configuration:
#   14-authorization-holes.cfg:2: changed: Diffie-Hellman group 1 is not supported; registration uses X25519 with ML-KEM-768, X25519 or P-384
---
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: holes
spec:
  groupID: 14
  description: "Imported from group HOLES of HOLES"
  keyServers:
    replicas: 1
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: holes-psk
  authorization:
    mode: PreSharedKey
    addresses:
      - 10.1.1.0/32
      - 10.1.1.2/31
      - 10.2.2.2/32
  rekey:
    transport: Unicast
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: holes-sa-1
spec:
  groupRef:
    name: holes
  order: 100
  transform:
    encryption: AES256GCM
  antiReplay:
    mode: TimeBased
    windowSeconds: 5
  rules:
    # line 22: permit ip 10.0.0.0 0.255.255.255 10.0.0.0 0.255.255.255
    - name: p14-10
      action: Permit
      source: 10.0.0.0/8
      destination: 10.0.0.0/8
