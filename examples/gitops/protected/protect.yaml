# The objects that `kubectl getvpn protect namespace payments --group getvpn-system/apps --dry-run` prints.
# With `onDeletion: Unprotect`, deleting a GroupMember turns encryption off for its pods, in steps.
# `kubectl delete -f` would delete the Namespaces too; add `-l app.kubernetes.io/created-by`.
# To leave a group that stays, delete the GroupMember first, and remove the namespace from the
# group's `allowedNamespaces` in a later commit. Removing it evicts the namespace's pods at once.
apiVersion: v1
kind: Namespace
metadata:
  name: payments
  labels:
    getvpn.dev/injection: enabled
    getvpn.dev/protected: Node
    pod-security.kubernetes.io/enforce: restricted
  annotations:
    argocd.argoproj.io/compare-options: IgnoreExtraneous
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    helm.sh/resource-policy: keep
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
  keyServers:
    replicas: 3
  identity: Hostname
  migration:
    holdSeconds: 30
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
  transform:
    keying: Pairs
  lifetimeKilobytes: 4294967295
  rules:
    - name: members
      action: Permit
      between: Members
      protocol: Any
      mirror: Auto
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
  onDeletion: Unprotect
