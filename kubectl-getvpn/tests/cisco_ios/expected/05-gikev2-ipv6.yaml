# Import notes, one for each difference from the original configuration:
#   05-gikev2-ipv6.cfg:9: lost: pre-shared keys are not imported: put a new key for each member, at least 32 hexadecimal digits (`openssl rand -hex 32`), into the Secret that `preSharedKeySecretRef` names
#   05-gikev2-ipv6.cfg:16: hint: `gikev2 PROFILE`: key servers use G-IKEv2 (RFC 9838) only
#   05-gikev2-ipv6.cfg:18: changed: `rekey sig-hash algorithm sha512`: rekeys are signed using SHA-256 (or Ed25519)
#   05-gikev2-ipv6.cfg:25: hint: `identifier`: Sender-IDs are allocated jointly by the key servers; their length is set by `traffic.senderIDBits`
---
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: v6
spec:
  groupID: 6000
  description: "Imported from group V6 of KS6"
  keyServers:
    replicas: 1
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: v6-psk
  registration:
    proposals:
      - encryption: AES256GCM
        prf: SHA512
        dhGroup: ECP384
  rekey:
    transport: Unicast
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: v6-sa-1
spec:
  groupRef:
    name: v6
  order: 100
  transform:
    encryption: AES256GCM
  antiReplay:
    mode: Disabled
  rules:
    # line 28: deny icmp any any
    - name: v6-acl-10
      action: Deny
      protocol: ICMPv6
      source: "::/0"
      destination: "::/0"
    # line 29: permit ipv6 2001:db8:1::/48 2001:db8:1::/48
    - name: v6-acl-20
      action: Permit
      source: "2001:db8:1::/48"
      destination: "2001:db8:1::/48"
    # line 30: permit tcp 2001:db8:1::/48 host 2001:db8:2::5 eq 443
    - name: v6-acl-30
      action: Permit
      protocol: TCP
      source: "2001:db8:1::/48"
      destination: "2001:db8:2::5/128"
      destinationPorts:
        - "443"
