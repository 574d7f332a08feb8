# Import notes, one for each difference from the original configuration:
#   13-large-list.cfg:2: changed: Diffie-Hellman group 1 is not supported; registration uses X25519 with ML-KEM-768, X25519 or P-384
#   13-large-list.cfg:11: changed: the access list has too many rules for one SecurityAssociation; it is split into 2 SecurityAssociations with separate keys
---
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: big
spec:
  groupID: 13
  description: "Imported from group BIG of BIG"
  keyServers:
    replicas: 1
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: big-psk
  rekey:
    transport: Unicast
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: big-sa-3
spec:
  groupRef:
    name: big
  order: 300
  transform:
    encryption: AES256GCM
  antiReplay:
    mode: TimeBased
    windowSeconds: 5
  rules:
    # line 17: permit ip 10.1.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-10
      action: Permit
      source: 10.1.0.0/16
      destination: 10.200.0.0/16
    # line 19: permit ip 10.2.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-20
      action: Permit
      source: 10.2.0.0/16
      destination: 10.200.0.0/16
    # line 21: permit ip 10.3.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-30
      action: Permit
      source: 10.3.0.0/16
      destination: 10.200.0.0/16
    # line 23: permit ip 10.4.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-40
      action: Permit
      source: 10.4.0.0/16
      destination: 10.200.0.0/16
    # line 25: permit ip 10.5.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-50
      action: Permit
      source: 10.5.0.0/16
      destination: 10.200.0.0/16
    # line 27: permit ip 10.6.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-60
      action: Permit
      source: 10.6.0.0/16
      destination: 10.200.0.0/16
    # line 29: permit ip 10.7.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-70
      action: Permit
      source: 10.7.0.0/16
      destination: 10.200.0.0/16
    # line 31: permit ip 10.8.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-80
      action: Permit
      source: 10.8.0.0/16
      destination: 10.200.0.0/16
    # line 33: permit ip 10.9.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-90
      action: Permit
      source: 10.9.0.0/16
      destination: 10.200.0.0/16
    # line 35: permit ip 10.10.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-100
      action: Permit
      source: 10.10.0.0/16
      destination: 10.200.0.0/16
    # line 37: permit ip 10.11.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-110
      action: Permit
      source: 10.11.0.0/16
      destination: 10.200.0.0/16
    # line 39: permit ip 10.12.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-120
      action: Permit
      source: 10.12.0.0/16
      destination: 10.200.0.0/16
    # line 41: permit ip 10.13.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-130
      action: Permit
      source: 10.13.0.0/16
      destination: 10.200.0.0/16
    # line 43: permit ip 10.14.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-140
      action: Permit
      source: 10.14.0.0/16
      destination: 10.200.0.0/16
    # line 45: permit ip 10.15.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-150
      action: Permit
      source: 10.15.0.0/16
      destination: 10.200.0.0/16
    # line 47: permit ip 10.16.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-160
      action: Permit
      source: 10.16.0.0/16
      destination: 10.200.0.0/16
    # line 49: permit ip 10.17.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-170
      action: Permit
      source: 10.17.0.0/16
      destination: 10.200.0.0/16
    # line 51: permit ip 10.18.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-180
      action: Permit
      source: 10.18.0.0/16
      destination: 10.200.0.0/16
    # line 53: permit ip 10.19.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-190
      action: Permit
      source: 10.19.0.0/16
      destination: 10.200.0.0/16
    # line 55: permit ip 10.20.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-200
      action: Permit
      source: 10.20.0.0/16
      destination: 10.200.0.0/16
    # line 57: permit ip 10.21.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-210
      action: Permit
      source: 10.21.0.0/16
      destination: 10.200.0.0/16
    # line 59: permit ip 10.22.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-220
      action: Permit
      source: 10.22.0.0/16
      destination: 10.200.0.0/16
    # line 61: permit ip 10.23.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-230
      action: Permit
      source: 10.23.0.0/16
      destination: 10.200.0.0/16
    # line 63: permit ip 10.24.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-240
      action: Permit
      source: 10.24.0.0/16
      destination: 10.200.0.0/16
    # line 65: permit ip 10.25.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-250
      action: Permit
      source: 10.25.0.0/16
      destination: 10.200.0.0/16
    # line 67: permit ip 10.26.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-260
      action: Permit
      source: 10.26.0.0/16
      destination: 10.200.0.0/16
    # line 69: permit ip 10.27.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-270
      action: Permit
      source: 10.27.0.0/16
      destination: 10.200.0.0/16
    # line 71: permit ip 10.28.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-280
      action: Permit
      source: 10.28.0.0/16
      destination: 10.200.0.0/16
    # line 73: permit ip 10.29.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-290
      action: Permit
      source: 10.29.0.0/16
      destination: 10.200.0.0/16
    # line 75: permit ip 10.30.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-300
      action: Permit
      source: 10.30.0.0/16
      destination: 10.200.0.0/16
    # line 77: permit ip 10.31.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-310
      action: Permit
      source: 10.31.0.0/16
      destination: 10.200.0.0/16
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: big-sa-3-2
spec:
  groupRef:
    name: big
  order: 301
  transform:
    encryption: AES256GCM
  antiReplay:
    mode: TimeBased
    windowSeconds: 5
  rules:
    # line 79: permit ip 10.32.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-10
      action: Permit
      source: 10.32.0.0/16
      destination: 10.200.0.0/16
    # line 81: permit ip 10.33.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-20
      action: Permit
      source: 10.33.0.0/16
      destination: 10.200.0.0/16
    # line 83: permit ip 10.34.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-30
      action: Permit
      source: 10.34.0.0/16
      destination: 10.200.0.0/16
    # line 85: permit ip 10.35.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-40
      action: Permit
      source: 10.35.0.0/16
      destination: 10.200.0.0/16
    # line 87: permit ip 10.36.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-50
      action: Permit
      source: 10.36.0.0/16
      destination: 10.200.0.0/16
    # line 89: permit ip 10.37.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-60
      action: Permit
      source: 10.37.0.0/16
      destination: 10.200.0.0/16
    # line 91: permit ip 10.38.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-70
      action: Permit
      source: 10.38.0.0/16
      destination: 10.200.0.0/16
    # line 93: permit ip 10.39.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-80
      action: Permit
      source: 10.39.0.0/16
      destination: 10.200.0.0/16
    # line 95: permit ip 10.40.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-90
      action: Permit
      source: 10.40.0.0/16
      destination: 10.200.0.0/16
    # line 97: permit ip 10.41.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-100
      action: Permit
      source: 10.41.0.0/16
      destination: 10.200.0.0/16
    # line 99: permit ip 10.42.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-110
      action: Permit
      source: 10.42.0.0/16
      destination: 10.200.0.0/16
    # line 101: permit ip 10.43.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-120
      action: Permit
      source: 10.43.0.0/16
      destination: 10.200.0.0/16
    # line 103: permit ip 10.44.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-130
      action: Permit
      source: 10.44.0.0/16
      destination: 10.200.0.0/16
    # line 105: permit ip 10.45.0.0 0.0.255.255 10.200.0.0 0.0.255.255
    - name: big-140
      action: Permit
      source: 10.45.0.0/16
      destination: 10.200.0.0/16
