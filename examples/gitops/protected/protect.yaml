# The objects that `kubectl getvpn protect namespace payments --group getvpn-system/apps --dry-run` prints.
apiVersion: v1
kind: Namespace
metadata:
  name: payments
  labels:
    getvpn.dev/injection: enabled
    pod-security.kubernetes.io/enforce: restricted
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
---
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: apps
  namespace: getvpn-system
  labels:
    app.kubernetes.io/created-by: getvpn-protect-dry-run
spec:
  groupID: 1207
  keyServers: {}
  identity: Hostname
  migration: {}
  allowedNamespaces:
    from: Selector
    names: [payments]
    placement: Node
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: apps
  namespace: getvpn-system
  labels:
    app.kubernetes.io/created-by: getvpn-protect-dry-run
spec:
  groupRef:
    name: apps
  order: 100
  lifetimeKilobytes: 4294967295
  rules:
    - name: members
      action: Permit
      between: Members
---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata:
  name: protected
  namespace: payments
  labels:
    app.kubernetes.io/created-by: getvpn-protect
spec:
  groupRef:
    name: apps
    namespace: getvpn-system
  podSelector: {}
  placement: Node
  networkPolicies: Enforce
