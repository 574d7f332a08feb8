# Import notes, one for each difference from the original configuration:
#   08-short-times.cfg:2: changed: Diffie-Hellman group 1 is not supported; registration uses X25519 with ML-KEM-768, X25519 or P-384
#   08-short-times.cfg:2: changed: the members' registration SA lifetime is reduced to 60 s, because it must not exceed the key servers' lifetime
#   08-short-times.cfg:5: changed: `esp-aes 192 esp-md5-hmac`: the cipher becomes AES256GCM: GCM replaces CBC with HMAC, and 192-bit keys are not supported
#   08-short-times.cfg:8: changed: the kilobyte lifetime cannot be disabled; the maximum of 4294967295 kilobytes is used
#   08-short-times.cfg:11: changed: identity 192.0.2.77 becomes group ID 1073742413, which members must use; group IDs are numbers up to 2147483647
#   08-short-times.cfg:14: changed: the KEK lifetime of 200 becomes 300; the allowed range is 300 to 86400
#   08-short-times.cfg:15: changed: `rekey retransmit 60 number 10 periodic`: rekeys are not retransmitted indefinitely; unresponsive members are probed and eventually removed
#   08-short-times.cfg:15: changed: a rekey is retransmitted 1 times instead of 10: retransmissions must finish within the traffic key lifetime of 120 s
#   08-short-times.cfg:23: lost: priority 0 is out of range; it must be 1 to 255
---
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: fast
spec:
  groupID: 1073742413
  description: "Imported from group FAST of KS-FAST"
  keyServers:
    replicas: 2
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: fast-psk
  registration:
    keyServerLifetimeSeconds: 60
    memberLifetimeSeconds: 60
  traffic:
    lifetimeSeconds: 120
  rekey:
    transport: Unicast
    kekLifetimeSeconds: 300
    leadTimeSeconds: 30
    retransmit:
      attempts: 1
      periodSeconds: 60
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: fast-sa-1
spec:
  groupRef:
    name: fast
  order: 100
  transform:
    encryption: AES256GCM
  lifetimeSeconds: 300
  lifetimeKilobytes: 4294967295
  antiReplay:
    mode: TimeBased
    windowSeconds: 100
  rules:
    # line 25: permit ip 10.0.0.0 0.255.255.255 10.0.0.0 0.255.255.255
    - name: acl-101-10
      action: Permit
      source: 10.0.0.0/8
      destination: 10.0.0.0/8
