# Multicast traffic and multicast rekeys: one packet reaches every member.
#
# On a laptop:   kubectl-getvpn lab up -f examples/multicast.yaml
# In a cluster:  the pod network must support multicast; many do not. Write your networks into the rules, a `podSelector`
#                into the GroupMember, and the pre-shared keys into a Secret `video-psk`.
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: video
spec:
  groupID: 2001
  description: Video to all branches
  keyServers:
    replicas: 3
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: video-psk
  traffic:
    lifetimeSeconds: 3600
    activationDelaySeconds: 2
    deactivationDelaySeconds: 5
  rekey:
    transport: Multicast
    multicast:
      # The key servers add a rule that keeps this address unencrypted.
      address: 239.192.0.1
      hopLimit: 16
      # Use source-specific multicast, so that members receive only the key servers' traffic to this address.
      sources: KeyServers
    retransmit:
      attempts: 2
      periodSeconds: 10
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
