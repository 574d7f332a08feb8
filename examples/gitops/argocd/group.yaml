# Keeps the group and one namespace in Git, instead of `protect` in application.yaml.
# Apply this once the operator's Application is healthy, because the CRDs and webhook must exist first.
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata:
  name: payments
  namespace: argocd
spec:
  project: default
  source:
    repoURL: https://git.example.com/platform/getvpn.git
    targetRevision: main
    path: examples/gitops/protected
  destination:
    server: https://kubernetes.default.svc
    namespace: payments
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
      - ServerSideApply=true
