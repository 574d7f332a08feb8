# One group: three key servers, four members, pre-shared keys, rekeys by unicast.
#
# On a laptop:   kubectl-getvpn lab up -f examples/quickstart.yaml
# In a cluster:  use examples/kubernetes/quickstart instead. This file selects no pods, and relies on the networks and
#                pre-shared keys that the lab creates.
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: branch
spec:
  groupID: 1234
  description: Everything between branch networks
  keyServers:
    replicas: 3
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: branch-psk
  traffic:
    # Keys rotate hourly. Members get the next key in advance, so a one-hour key server outage loses no traffic.
    lifetimeSeconds: 3600
    prestagedKeys: 1
    # After a manual rekey, members send with the new key after two seconds and accept the old key for five.
    activationDelaySeconds: 2
    deactivationDelaySeconds: 5
  rekey:
    transport: Unicast
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: branch-to-branch
spec:
  groupRef:
    name: branch
  order: 100
  transform:
    encryption: AES256GCM
  antiReplay:
    mode: TimeBased
    windowSeconds: 5
  rules:
    # Source and destination are the same range, so one rule covers both directions.
    - name: branches
      action: Permit
      protocol: Any
      mirror: Auto
      source: 10.1.0.0/16
      destination: 10.1.0.0/16
---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata:
  name: branch
  annotations:
    # Number of members that the lab starts. Ignored outside the lab.
    lab.getvpn.dev/members: "4"
spec:
  groupRef:
    name: branch
  interfaces: [eth0]
  # A member without keys drops protected traffic instead of sending it unencrypted.
  failureMode: FailClosed
