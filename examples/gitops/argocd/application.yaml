# The operator, from the chart in a repository of yours.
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
        global:
          # Where you pushed the images.
          imageRegistry: registry.example.com
        operator:
          replicas: 2
  destination:
    server: https://kubernetes.default.svc
    namespace: getvpn-system
  syncPolicy:
    automated:
      prune: true
      selfHeal: true
    syncOptions:
      - CreateNamespace=true
      - ServerSideApply=true
    managedNamespaceMetadata:
      labels:
        pod-security.kubernetes.io/enforce: restricted
  ignoreDifferences:
    # The operator writes it, and it is not in the chart. Server-side apply leaves it alone; this keeps it out of the diff.
    - group: admissionregistration.k8s.io
      kind: MutatingWebhookConfiguration
      jqPathExpressions:
        - .webhooks[].clientConfig.caBundle
