# Notes of the import, one for each thing that is not as it was:
#   01-key-server-unicast.cfg:11: changed: pre-shared keys are not taken over: each router gets a new random one
#   01-key-server-unicast.cfg:14: changed: `esp-aes 256 esp-sha256-hmac`: the cipher becomes AES256GCM: CBC and a hash become GCM, which does both
#   01-key-server-unicast.cfg:23: lost: the new key servers cannot cooperate with the old ones, whose protocol is not public; their priorities are in their own configuration
#   01-key-server-unicast.cfg:23: changed: Cisco's own acknowledgements of rekeys are not understood, so none are asked for; set `registration.gdoi.acknowledgements: Required` if all routers send those of RFC 8263
#   01-key-server-unicast.cfg:27: hint: the RSA key `GETVPN-KEY` is not needed: the new key servers create one, and routers learn it when they register; it signs with SHA-256 (`registration.gdoi.signatureHash`)
#   01-key-server-unicast.cfg:29: lost: time-based anti-replay is Cisco's own and is not offered to routers, which no longer detect replayed packets; other members keep a counter for each sender
#   01-key-server-unicast.cfg:48: changed: `deny ospf any any`: GDOI cannot tell members what to leave unencrypted; the entry moves into the list of each router, and into `bypass` of the other members
#   01-key-server-unicast.cfg:49: changed: `deny tcp any any eq 22`: GDOI cannot tell members what to leave unencrypted; the entry moves into the list of each router, and into `bypass` of the other members
#   01-key-server-unicast.cfg:50: changed: `deny tcp any eq 22 any`: GDOI cannot tell members what to leave unencrypted; the entry moves into the list of each router, and into `bypass` of the other members
#   01-key-server-unicast.cfg:51: changed: `deny udp any eq 848 any eq 848`: GDOI cannot tell members what to leave unencrypted; the entry moves into the list of each router, and into `bypass` of the other members
#   03-member-fail-close.cfg:19: hint: interface GigabitEthernet0/1 is called eth0 here; write the name it has on the host
#   03-member-fail-close.cfg:31: hint: `permit ip any any`: not needed: without keys everything is held back that no flow lets through
---
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: getvpn-group
spec:
  groupID: 1234
  description: "Imported from group GETVPN-GROUP of KS1"
  keyServers:
    replicas: 2
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: getvpn-group-psk
  registration:
    gdoi:
      mode: Allowed
      acknowledgements: Disabled
  traffic:
    prestagedKeys: 0
  rekey:
    transport: Unicast
    retransmit:
      attempts: 2
      periodSeconds: 10
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: getvpn-group-sa-10-1
spec:
  groupRef:
    name: getvpn-group
  order: 100
  transform:
    encryption: AES256GCM
    encapsulation: ESP
  lifetimeSeconds: 7200
  antiReplay:
    mode: Counter
  rules:
    # line 52: permit ip 10.0.0.0 0.255.255.255 10.0.0.0 0.255.255.255
    - name: permit-50
      action: Permit
      source: 10.0.0.0/8
      destination: 10.0.0.0/8
---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata:
  name: branch-7
spec:
  groupRef:
    name: getvpn-group
  interfaces:
    - eth0
  bypass:
    # line 24: deny ip 10.7.9.0 0.0.0.255 any
    - name: deny-10
      source: 10.7.9.0/24
      destination: 0.0.0.0/0
    # line 25: deny eigrp any any
    - name: deny-20
      protocolNumber: 88
      source: 0.0.0.0/0
      destination: 0.0.0.0/0
    # line 48: deny ospf any any
    - name: deny-10-2
      protocol: OSPF
      source: 0.0.0.0/0
      destination: 0.0.0.0/0
    # line 49: deny tcp any any eq 22
    - name: deny-20-2
      protocol: TCP
      source: 0.0.0.0/0
      destination: 0.0.0.0/0
      destinationPorts:
        - "22"
    # line 50: deny tcp any eq 22 any
    - name: deny-30
      protocol: TCP
      source: 0.0.0.0/0
      destination: 0.0.0.0/0
      sourcePorts:
        - "22"
    # line 51: deny udp any eq 848 any eq 848
    - name: deny-40
      protocol: UDP
      source: 0.0.0.0/0
      destination: 0.0.0.0/0
      sourcePorts:
        - "848"
      destinationPorts:
        - "848"
  failureMode: FailClosed
  failClosed:
    allowClear:
      # line 27: deny tcp any eq 22 any
      - name: fail-close-10
        protocol: TCP
        source: 0.0.0.0/0
        destination: 0.0.0.0/0
        sourcePorts:
          - "22"
      # line 28: deny tcp any any eq 22
      - name: fail-close-20
        protocol: TCP
        source: 0.0.0.0/0
        destination: 0.0.0.0/0
        destinationPorts:
          - "22"
      # line 29: deny ospf any any
      - name: fail-close-30
        protocol: OSPF
        source: 0.0.0.0/0
        destination: 0.0.0.0/0
      # line 30: deny tcp any eq 443 host 10.0.0.20
      - name: fail-close-40
        protocol: TCP
        source: 0.0.0.0/0
        destination: 10.0.0.20/32
        sourcePorts:
          - "443"
    localBypass: Exclude
