# Import notes, one for each difference from the original configuration:
#   01-key-server-unicast.cfg:11: changed: pre-shared keys are not imported: each router gets a new random key
#   01-key-server-unicast.cfg:14: changed: `esp-aes 256 esp-sha256-hmac`: the cipher becomes AES256GCM: GCM replaces CBC with HMAC, and provides both encryption and integrity
#   01-key-server-unicast.cfg:23: lost: the new key servers cannot cooperate with the old key servers, because Cisco's COOP protocol is proprietary; set the new key servers' priorities in their own configuration
#   01-key-server-unicast.cfg:23: changed: Cisco's proprietary rekey acknowledgements are not supported, so acknowledgements are disabled; set `registration.gdoi.acknowledgements: Required` if all routers send RFC 8263 acknowledgements
#   01-key-server-unicast.cfg:27: hint: the RSA key `GETVPN-KEY` is not needed: the new key servers generate a signing key, whose public key routers receive when they register; rekeys are signed with SHA-256 (`registration.gdoi.signatureHash`)
#   01-key-server-unicast.cfg:29: lost: time-based anti-replay is Cisco-proprietary and is not supported for routers, which no longer detect replayed packets; other members keep a counter for each sender
#   01-key-server-unicast.cfg:48: changed: `deny ospf any any`: GDOI cannot distribute deny entries; the entry moves into each router's local access list, and into `bypass` of the other members
#   01-key-server-unicast.cfg:49: changed: `deny tcp any any eq 22`: GDOI cannot distribute deny entries; the entry moves into each router's local access list, and into `bypass` of the other members
#   01-key-server-unicast.cfg:50: changed: `deny tcp any eq 22 any`: GDOI cannot distribute deny entries; the entry moves into each router's local access list, and into `bypass` of the other members
#   01-key-server-unicast.cfg:51: changed: `deny udp any eq 848 any eq 848`: GDOI cannot distribute deny entries; the entry moves into each router's local access list, and into `bypass` of the other members
#   03-member-fail-close.cfg:19: hint: interface GigabitEthernet0/1 is imported as eth0; replace that with the interface's name on the host
#   03-member-fail-close.cfg:31: hint: `permit ip any any`: not needed: a member without keys blocks all traffic that no flow allows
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
