# Example overlay that sets a custom registry, adds a replica and raises the memory limit. Copy and adapt it.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
images:
  - name: getvpn/operator
    newName: registry.example.com/getvpn/operator
replicas:
  - name: getvpn-operator
    count: 3
patches:
  - target:
      kind: Deployment
      name: getvpn-operator
    patch: |-
      - op: replace
        path: /spec/template/spec/containers/0/resources/limits/memory
        value: 512Mi
  # The key server and sidecar images are set through the operator's arguments.
  - target:
      kind: Deployment
      name: getvpn-operator
    patch: |-
      - op: replace
        path: /spec/template/spec/containers/0/args/0
        value: --key-server-image=registry.example.com/getvpn/keyserver:0.4.0
      - op: replace
        path: /spec/template/spec/containers/0/args/1
        value: --sidecar-image=registry.example.com/getvpn/gm-sidecar:0.4.0
