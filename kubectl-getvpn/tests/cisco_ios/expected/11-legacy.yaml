# Import notes, one for each difference from the original configuration:
#   11-legacy.cfg:6: changed: Diffie-Hellman group 2 is not supported; registration uses X25519 with ML-KEM-768, X25519 or P-384
#   11-legacy.cfg:11: lost: pre-shared keys are not imported: put a new key for each member, at least 32 hexadecimal digits (`openssl rand -hex 32`), into the Secret that `preSharedKeySecretRef` names
#   11-legacy.cfg:13: changed: `esp-3des esp-sha-hmac`: the cipher becomes AES256GCM: the original cipher is not supported
#   11-legacy.cfg:16: hint: `set pfs group2`: group keys are never negotiated between members
#   11-legacy.cfg:19: changed: rekeys are multicast, but there is no `rekey address`; unicast is used instead
#   11-legacy.cfg:20: changed: `rekey algorithm 3des-cbc`: rekeys are always encrypted with AES-256-GCM
#   11-legacy.cfg:21: changed: the KEK lifetime of 604800 becomes 86400; the allowed range is 300 to 86400
#   11-legacy.cfg:22: hint: the RSA key `rekey-rsa` is not part of the configuration text; the key servers generate a new 3072-bit key (`kubectl getvpn rsa import old-group --file FILE --label LABEL` imports an existing key)
#   result: hint: SecurityAssociation `old-group-sa-200`: rule `acl-150-30` covers public addresses (`0.0.0.0/0`): encrypted packets show the addresses of hosts, so send them over a private network only
---
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: old-group
spec:
  groupID: 3333
  description: "Imported from group old_group of old"
  keyServers:
    replicas: 1
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: old-group-psk
  identity: Hostname
  rekey:
    transport: Unicast
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: old-group-sa-200
spec:
  groupRef:
    name: old-group
  order: 10000
  transform:
    encryption: AES256GCM
  antiReplay:
    mode: Counter
  rules:
    # line 27: deny udp any eq 848 any
    - name: acl-150-10
      action: Deny
      protocol: UDP
      source: 0.0.0.0/0
      destination: 0.0.0.0/0
      sourcePorts:
        - "848"
    # line 29: deny tcp any any eq bgp
    - name: acl-150-20
      action: Deny
      protocol: TCP
      source: 0.0.0.0/0
      destination: 0.0.0.0/0
      destinationPorts:
        - "179"
    # line 31: permit ip 10.1.0.0 0.0.255.255 any
    - name: acl-150-30
      action: Permit
      source: 10.1.0.0/16
      destination: 0.0.0.0/0
