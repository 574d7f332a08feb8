# A group with three key servers. Members authenticate with certificates signed by the operator.
# If the chart value `groupNamespaces` is set, it must list this namespace.
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: quickstart
spec:
  groupID: 100
  description: The first group
  keyServers:
    replicas: 3
  authentication:
    mode: Certificate
  identity: Hostname
---
# Encrypts all traffic between the group's pods.
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: pods
spec:
  groupRef:
    name: quickstart
  order: 100
  # Each pair of pods has its own keys.
  transform:
    keying: Pairs
  # The default would replace the keys of the whole group whenever one pod has sent 4.7 GB.
  lifetimeKilobytes: 4294967295
  rules:
    - name: pods
      action: Permit
      between: Members
      protocol: Any
      mirror: Auto
---
# Selects the group's members: pods in this namespace that have the label below.
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata:
  name: quickstart
spec:
  groupRef:
    name: quickstart
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: quickstart
