# Multicast traffic on a network without multicast support, like most pod networks. The sender unicasts a copy of each
# packet to every other member.
#
# On a laptop:   kubectl-getvpn lab up -f examples/multicast-over-unicast.yaml
# In a cluster:  write your networks into the rules, a `podSelector` into the GroupMember, and the pre-shared keys into a
#                Secret `video-psk`.
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: video
spec:
  groupID: 2002
  description: Video to all branches
  keyServers:
    replicas: 3
  multicastDelivery: HeadEndReplication
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: video-psk
  traffic:
    lifetimeSeconds: 3600
    activationDelaySeconds: 2
    deactivationDelaySeconds: 5
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: streams
spec:
  groupRef:
    name: video
  order: 100
  antiReplay:
    mode: TimeBased
    windowSeconds: 5
  rules:
    - name: streams
      action: Permit
      mirror: Auto
      protocol: UDP
      source: 10.1.0.0/16
      destination: 239.1.0.0/16
    - name: return-channel
      action: Permit
      protocol: Any
      mirror: Auto
      source: 10.1.0.0/16
      destination: 10.1.0.0/16
---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata:
  name: video
  annotations:
    lab.getvpn.dev/members: "3"
spec:
  groupRef:
    name: video
  interfaces: [eth0]
