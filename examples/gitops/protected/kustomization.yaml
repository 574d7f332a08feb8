# A namespace with an application, and what encrypts its traffic.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - protect.yaml
  - application.yaml
