# Import notes, one for each difference from the original configuration:
#   06-two-groups.cfg:2: changed: Diffie-Hellman group 1 is not supported; registration uses X25519 with ML-KEM-768, X25519 or P-384
#   06-two-groups.cfg:4: lost: pre-shared keys are not imported: put a new key for each member, at least 32 hexadecimal digits (`openssl rand -hex 32`), into the Secret that `preSharedKeySecretRef` names
#   06-two-groups.cfg:5: changed: `esp-aes esp-sha-hmac`: the cipher becomes AES128GCM: GCM replaces CBC with HMAC, and provides both encryption and integrity
#   06-two-groups.cfg:6: changed: `esp-aes 256 esp-sha-hmac`: the cipher becomes AES256GCM: GCM replaces CBC with HMAC, and provides both encryption and integrity
---
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: voice
spec:
  groupID: 100
  description: "Imported from group VOICE of KS"
  keyServers:
    replicas: 1
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: voice-psk
  authorization:
    mode: PreSharedKey
    addresses:
      - 10.1.0.0/16
  traffic:
    lifetimeSeconds: 1800
    lifetimeKilobytes: 100000
  rekey:
    transport: Unicast
---
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: data
spec:
  groupID: 200
  description: "Imported from group DATA of KS"
  keyServers:
    replicas: 1
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: data-psk
  authorization:
    mode: PreSharedKey
    addresses:
      - 10.2.0.0/16
      - 10.3.3.3/32
  traffic:
    lifetimeSeconds: 1800
    lifetimeKilobytes: 100000
  rekey:
    transport: Unicast
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: voice-sa-1
spec:
  groupRef:
    name: voice
  order: 100
  transform:
    encryption: AES128GCM
  lifetimeSeconds: 900
  antiReplay:
    mode: TimeBased
    windowSeconds: 2
  rules:
    # line 39: permit udp 10.1.0.0 0.0.255.255 range 16384 32767 10.1.0.0 0.0.255.255 range 16384 32767
    - name: acl-111-10
      action: Permit
      protocol: UDP
      source: 10.1.0.0/16
      destination: 10.1.0.0/16
      sourcePorts:
        - "16384-32767"
      destinationPorts:
        - "16384-32767"
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: voice-sa-2
spec:
  groupRef:
    name: voice
  order: 200
  transform:
    encryption: AES256GCM
  antiReplay:
    mode: Counter
  rules:
    # line 40: permit ip 10.0.0.0 0.3.255.255 10.0.0.0 0.3.255.255
    - name: acl-112-10
      action: Permit
      source: 10.0.0.0/14
      destination: 10.0.0.0/14
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: data-sa-1
spec:
  groupRef:
    name: data
  order: 100
  transform:
    encryption: AES256GCM
  antiReplay:
    mode: Counter
  rules:
    # line 40: permit ip 10.0.0.0 0.3.255.255 10.0.0.0 0.3.255.255
    - name: acl-112-10
      action: Permit
      source: 10.0.0.0/14
      destination: 10.0.0.0/14
