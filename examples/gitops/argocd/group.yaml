# A team's groups. Apply this once the operator's Application is healthy, because the CRDs and webhook must exist first.
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata:
  name: getvpn-quickstart
  namespace: argocd
spec:
  project: default
  source:
    repoURL: https://git.example.com/platform/getvpn.git
    targetRevision: main
    path: examples/kubernetes/quickstart
    kustomize:
      patches:
        # Argo CD creates Deployments before custom resources, regardless of file order. Pods created before the
        # GroupMember that selects them would be unprotected, so put the group in an earlier sync wave.
        - target:
            group: getvpn.dev
          patch: |-
            - op: add
              path: /metadata/annotations
              value:
                argocd.argoproj.io/sync-wave: "-1"
  destination:
    server: https://kubernetes.default.svc
    namespace: getvpn-quickstart
  syncPolicy:
    automated:
      prune: true
      selfHeal: true
    syncOptions:
      - ServerSideApply=true
