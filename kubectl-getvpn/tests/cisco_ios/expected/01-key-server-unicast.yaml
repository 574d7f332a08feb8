# Import notes, one for each difference from the original configuration:
#   01-key-server-unicast.cfg:5: changed: `encryption aes 256`: registration is encrypted with AES-256-GCM
#   01-key-server-unicast.cfg:11: lost: pre-shared keys are not imported: put a new key for each member, at least 32 hexadecimal digits (`openssl rand -hex 32`), into the Secret that `preSharedKeySecretRef` names
#   01-key-server-unicast.cfg:14: changed: `esp-aes 256 esp-sha256-hmac`: the cipher becomes AES256GCM: GCM replaces CBC with HMAC, and provides both encryption and integrity
#   01-key-server-unicast.cfg:23: hint: priorities of 2 more key servers are in their own configurations; import those together with this one, or set `keyServers.priorities`
#   01-key-server-unicast.cfg:27: hint: the RSA key `GETVPN-KEY` is not part of the configuration text; the key servers generate a new 3072-bit key (`kubectl getvpn rsa import getvpn-group --file FILE --label LABEL` imports an existing key)
---
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: getvpn-group
spec:
  groupID: 1234
  description: "Imported from group GETVPN-GROUP of KS1"
  keyServers:
    replicas: 3
    priorities:
      - ordinal: 0
        priority: 100
    deadPeerDetection:
      mode: Periodic
      periodSeconds: 15
      retryPeriodSeconds: 3
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: getvpn-group-psk
  registration:
    proposals:
      - encryption: AES256GCM
        prf: SHA256
        dhGroup: ECP256
    keyServerLifetimeSeconds: 28800
  rekey:
    transport: Unicast
    retransmit:
      attempts: 2
      periodSeconds: 10
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: getvpn-group-sa-10
spec:
  groupRef:
    name: getvpn-group
  order: 1000
  transform:
    encryption: AES256GCM
  lifetimeSeconds: 7200
  antiReplay:
    mode: TimeBased
    windowSeconds: 5
  rules:
    # line 48: deny ospf any any
    - name: getvpn-policy-10
      action: Deny
      protocol: OSPF
      source: 0.0.0.0/0
      destination: 0.0.0.0/0
    # line 49: deny tcp any any eq 22
    - name: getvpn-policy-20
      action: Deny
      protocol: TCP
      source: 0.0.0.0/0
      destination: 0.0.0.0/0
      destinationPorts:
        - "22"
    # line 51: deny udp any eq 848 any eq 848
    - name: getvpn-policy-40
      action: Deny
      protocol: UDP
      source: 0.0.0.0/0
      destination: 0.0.0.0/0
      sourcePorts:
        - "848"
      destinationPorts:
        - "848"
    # line 52: permit ip 10.0.0.0 0.255.255.255 10.0.0.0 0.255.255.255
    - name: getvpn-policy-50
      action: Permit
      source: 10.0.0.0/8
      destination: 10.0.0.0/8
