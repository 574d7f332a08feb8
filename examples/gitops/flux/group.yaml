# Keeps the group and one namespace in Git. Remove `protect` from operator/operator.yaml, and apply this with cluster.yaml.
---
# Protects a namespace after the operator is installed. Flux waits until the health check expressions below pass.
# A deletion cannot be cancelled. If a commit restores what is being deleted, the check fails and the retry creates it again.
apiVersion: kustomize.toolkit.fluxcd.io/v1
kind: Kustomization
metadata:
  name: payments
  namespace: flux-system
spec:
  interval: 10m
  retryInterval: 10s
  path: ./examples/gitops/protected
  prune: true
  wait: true
  timeout: 5m
  sourceRef:
    kind: GitRepository
    name: getvpn
  dependsOn:
    - name: getvpn-operator
  patches:
    - target:
        kind: Deployment|Service
      patch: |-
        $patch: delete
        apiVersion: v1
        kind: Any
        metadata:
          name: any
  healthCheckExprs:
    - apiVersion: getvpn.dev/v1alpha1
      kind: GetVpnGroup
      failed: >-
        has(metadata.deletionTimestamp) || (has(status.conditions) && status.conditions.exists(c, c.type == 'Stalled' && c.status == 'True'))
      current: >-
        has(status.observedGeneration) && status.observedGeneration == metadata.generation && has(status.conditions)
        && status.conditions.exists(c, c.type == 'Ready' && c.status == 'True') && !status.conditions.exists(c, c.type == 'Paused' && c.status == 'True')
    - apiVersion: getvpn.dev/v1alpha1
      kind: GroupMember
      failed: >-
        has(metadata.deletionTimestamp) || (has(status.conditions) && status.conditions.exists(c, c.type == 'Stalled' && c.status == 'True'))
      current: >-
        has(status.observedGeneration) && status.observedGeneration == metadata.generation && has(status.conditions)
        && status.conditions.exists(c, c.type == 'Ready' && c.status == 'True') && !status.conditions.exists(c, c.type == 'Paused' && c.status == 'True')
    - apiVersion: getvpn.dev/v1alpha1
      kind: SecurityAssociation
      failed: >-
        has(metadata.deletionTimestamp) || (has(status.conditions) && status.conditions.exists(c, c.type == 'Stalled' && c.status == 'True'))
      current: >-
        has(status.observedGeneration) && status.observedGeneration == metadata.generation && has(status.conditions)
        && status.conditions.exists(c, c.type == 'Ready' && c.status == 'True') && !status.conditions.exists(c, c.type == 'Paused' && c.status == 'True')
---
# Applies the applications after the group. Otherwise Flux would create Deployments before custom resources, and pods
# created before the GroupMember that selects them would start unencrypted.
apiVersion: kustomize.toolkit.fluxcd.io/v1
kind: Kustomization
metadata:
  name: payments-applications
  namespace: flux-system
spec:
  interval: 10m
  retryInterval: 10s
  path: ./examples/gitops/protected
  prune: true
  wait: true
  timeout: 5m
  sourceRef:
    kind: GitRepository
    name: getvpn
  dependsOn:
    - name: payments
  patches:
    - target:
        kind: Namespace|GetVpnGroup|SecurityAssociation|GroupMember
      patch: |-
        $patch: delete
        apiVersion: v1
        kind: Any
        metadata:
          name: any
