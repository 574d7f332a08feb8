# Applied by the Kustomization `getvpn-operator` in ../cluster.yaml.
apiVersion: v1
kind: Namespace
metadata:
  name: getvpn-system
  labels:
    # The node agents are privileged.
    pod-security.kubernetes.io/enforce: privileged
  annotations:
    # Helm cannot uninstall from a namespace that is being deleted, and would leave webhooks that refuse pods.
    kustomize.toolkit.fluxcd.io/prune: disabled
---
apiVersion: helm.toolkit.fluxcd.io/v2
kind: HelmRelease
metadata:
  name: getvpn
  namespace: getvpn-system
spec:
  interval: 10m
  releaseName: getvpn
  chart:
    spec:
      chart: charts/getvpn
      reconcileStrategy: Revision
      sourceRef:
        kind: GitRepository
        name: getvpn
        namespace: flux-system
  driftDetection:
    mode: enabled
  values:
    protect:
      # Encrypts every namespace. Remove it to choose namespaces in Git, as ../group.yaml does.
      all: true
      # The tool that repairs getvpn must start without it. So must storage drivers and admission webhooks.
      except: [flux-system]
    global:
      # The registry that you pushed the images to.
      imageRegistry: registry.example.com
    defaultKeying: Pairs
    groupNamespaces: [getvpn-system]
    operator:
      replicas: 2
    nodeAgent:
      enabled: true
