# Installs the operator from the chart in your own repository, and encrypts the whole cluster.
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata:
  name: getvpn
  namespace: argocd
spec:
  project: default
  source:
    repoURL: https://git.example.com/platform/getvpn.git
    targetRevision: main
    path: charts/getvpn
    helm:
      releaseName: getvpn
      valuesObject:
        protect:
          # Encrypts every namespace. Remove it to choose namespaces in Git, as group.yaml does.
          all: true
          # The tool that repairs getvpn must start without it. So must storage drivers and admission webhooks.
          except: [argocd]
        global:
          # The registry that you pushed the images to.
          imageRegistry: registry.example.com
        defaultKeying: Pairs
        groupNamespaces: [getvpn-system]
        operator:
          replicas: 2
        nodeAgent:
          enabled: true
  destination:
    server: https://kubernetes.default.svc
    namespace: getvpn-system
  syncPolicy:
    automated:
      prune: true
      selfHeal: true
    retry:
      limit: 30
      backoff:
        duration: 5s
        maxDuration: 10s
    syncOptions:
      - CreateNamespace=true
      - ServerSideApply=true
    managedNamespaceMetadata:
      labels:
        # The node agents are privileged.
        pod-security.kubernetes.io/enforce: privileged
  ignoreDifferences:
    # Exclude `caBundle` from the diff. The operator sets it, not the chart, and server-side apply preserves it.
    - group: admissionregistration.k8s.io
      kind: MutatingWebhookConfiguration
      jqPathExpressions:
        - .webhooks[].clientConfig.caBundle
