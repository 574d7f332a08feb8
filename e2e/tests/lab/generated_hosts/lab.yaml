apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata: { name: wan }
spec:
  groupID: 100
  keyServers: { replicas: 1 }
  authentication: { mode: PreSharedKey, preSharedKeySecretRef: { name: psk } }
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata: { name: all }
spec:
  groupRef: { name: wan }
  order: 100
  rules:
    - { name: ipv4, action: Permit, source: 10.0.0.0/8, destination: 10.0.0.0/8 }
    - { name: ipv6, action: Permit, source: "fd00::/16", destination: "fd00::/16" }
---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata: { name: hosts }
spec: { groupRef: { name: wan }, interfaces: [eth0] }
