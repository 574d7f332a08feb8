# An unencrypted application in three namespaces. docs/guide/quickstart.md encrypts it.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - data.yaml
  - shop.yaml
  - front.yaml
