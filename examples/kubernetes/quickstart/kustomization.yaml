# A group of its own, and two applications that talk through it. examples/gitops deploys it.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: getvpn-quickstart
resources:
  - namespace.yaml
  - group.yaml
  - applications.yaml
# In this order: pods that are made before the GroupMember that chooses them would not be protected.
sortOptions:
  order: fifo
