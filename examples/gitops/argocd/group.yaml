# A protected namespace. Apply this once the operator's Application is healthy, because the CRDs and webhook must exist first.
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
    kustomize:
      patches:
        # Argo CD creates Deployments before custom resources, regardless of file order. With these sync waves, the
        # group is ready before pods join it, and new pods encrypt from their first packet.
        - target:
            kind: Namespace|GetVpnGroup|SecurityAssociation
          patch: |-
            apiVersion: v1
            kind: Any
            metadata:
              name: any
              annotations:
                argocd.argoproj.io/sync-wave: "-2"
        - target:
            kind: GroupMember
          patch: |-
            apiVersion: v1
            kind: Any
            metadata:
              name: any
              annotations:
                argocd.argoproj.io/sync-wave: "-1"
  destination:
    server: https://kubernetes.default.svc
    namespace: payments
  syncPolicy:
    automated:
      prune: true
      selfHeal: true
    syncOptions:
      - ServerSideApply=true
