# Two groups on one set of key servers. Members 1 and 2 are in both; 3 is only in `voice`, 4 only in `data`.
# `voice` protects the UDP ports for calls and `data` everything else, so members 1 and 2 can call member 3 but not ping it.
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: voice
spec:
  groupID: 4001
  keyServers:
    replicas: 3
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: voice-psk
  identity: Hostname
  authorization:
    mode: PreSharedKey
    hostnames: ["m-1.member.getvpn", "m-2.member.getvpn", "m-3.member.getvpn"]
  traffic:
    lifetimeSeconds: 3600
    activationDelaySeconds: 2
    deactivationDelaySeconds: 5
---
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: data
spec:
  groupID: 4002
  keyServersFrom:
    groupRef:
      name: voice
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: voice-psk
  identity: Hostname
  authorization:
    mode: PreSharedKey
    hostnames: ["m-1.member.getvpn", "m-2.member.getvpn", "m-4.member.getvpn"]
  traffic:
    lifetimeSeconds: 3600
    activationDelaySeconds: 2
    deactivationDelaySeconds: 5
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: voice-rtp
spec:
  groupRef:
    name: voice
  order: 100
  transform:
    encryption: AES128GCM
  rules:
    - name: rtp
      action: Permit
      mirror: Auto
      protocol: UDP
      source: 10.1.0.0/16
      destination: 10.1.0.0/16
      destinationPorts: ["16384-32767"]
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: data-everything
spec:
  groupRef:
    name: data
  order: 100
  rules:
    - name: everything
      action: Permit
      protocol: Any
      mirror: Auto
      source: 10.1.0.0/16
      destination: 10.1.0.0/16
---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata:
  name: voice
  annotations:
    lab.getvpn.dev/members: m-1,m-2,m-3
spec:
  groupRef:
    name: voice
  interfaces: [eth0]
---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata:
  name: data
  annotations:
    lab.getvpn.dev/members: m-1,m-2,m-4
spec:
  groupRef:
    name: data
  interfaces: [eth0]
