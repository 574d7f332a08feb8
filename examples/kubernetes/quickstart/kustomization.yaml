# A dedicated group, and two applications whose traffic it encrypts with sidecars. examples/gitops uses node agents.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: getvpn-quickstart
resources:
  - namespace.yaml
  - group.yaml
  - applications.yaml
# Apply in the listed order. Pods created before the GroupMember that selects them would be unprotected.
sortOptions:
  order: fifo
