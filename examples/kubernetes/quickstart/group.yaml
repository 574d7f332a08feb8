# Three key servers. Members prove who they are with certificates that the operator signs.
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
# What is encrypted: everything between the pods of the group.
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: pods
spec:
  groupRef:
    name: quickstart
  order: 100
  rules:
    - name: pods
      action: Permit
      between: Members
---
# Who takes part: pods with this label, in this namespace.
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
