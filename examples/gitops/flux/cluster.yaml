# Apply this file. Flux fetches the other manifests from your own repository.
apiVersion: source.toolkit.fluxcd.io/v1
kind: GitRepository
metadata:
  name: getvpn
  namespace: flux-system
spec:
  interval: 10m
  url: https://git.example.com/platform/getvpn.git
  ref:
    branch: main
---
# Installs the operator, which encrypts all namespaces. Let the Kustomizations of your applications depend on it.
apiVersion: kustomize.toolkit.fluxcd.io/v1
kind: Kustomization
metadata:
  name: getvpn-operator
  namespace: flux-system
spec:
  interval: 10m
  retryInterval: 10s
  path: ./examples/gitops/flux/operator
  prune: true
  wait: true
  sourceRef:
    kind: GitRepository
    name: getvpn
