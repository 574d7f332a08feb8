# Import notes, one for each difference from the original configuration:
#   02-key-server-multicast.cfg:9: changed: `encryption aes 256`: registration is encrypted with AES-256-GCM
#   02-key-server-multicast.cfg:25: hint: the RSA key `VIDEO` is not part of the configuration text; the key servers generate a new 3072-bit key (`kubectl getvpn rsa import video --file FILE --label LABEL` imports an existing key)
---
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: video
spec:
  groupID: 2001
  description: "Imported from group VIDEO of HQ-KS"
  keyServers:
    replicas: 1
  authentication:
    mode: Certificate
  identity: DistinguishedName
  authorization:
    mode: Certificate
    subjects:
      - "OU=GETVPN"
      - "OU=GETVPN,*"
      - "*,OU=GETVPN"
      - "*,OU=GETVPN,*"
  registration:
    proposals:
      - encryption: AES256GCM
        prf: SHA384
        dhGroup: ECP384
  rekey:
    transport: Multicast
    multicast:
      address: "239.0.1.2"
      port: 848
    kekLifetimeSeconds: 43200
    retransmit:
      attempts: 3
      periodSeconds: 15
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: video-sa-1
spec:
  groupRef:
    name: video
  order: 100
  transform:
    encryption: AES256GCM
  antiReplay:
    mode: TimeBased
    windowMilliseconds: 1500
  rules:
    # line 36: deny pim any any
    - name: video-acl-10
      action: Deny
      protocolNumber: 103
      source: 0.0.0.0/0
      destination: 0.0.0.0/0
    # line 37: deny igmp any any
    - name: video-acl-20
      action: Deny
      protocolNumber: 2
      source: 0.0.0.0/0
      destination: 0.0.0.0/0
    # line 38: permit udp 10.0.0.0 0.255.255.255 239.1.0.0 0.0.255.255
    - name: video-acl-30
      action: Permit
      protocol: UDP
      source: 10.0.0.0/8
      destination: 239.1.0.0/16
    # line 39: permit ip 10.1.0.0 0.0.255.255 10.2.0.0 0.0.255.255
    - name: video-acl-40
      action: Permit
      source: 10.1.0.0/16
      destination: 10.2.0.0/16
