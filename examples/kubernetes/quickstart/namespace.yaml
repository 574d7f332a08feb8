apiVersion: v1
kind: Namespace
metadata:
  name: getvpn-quickstart
  labels:
    # Enables sidecar injection in this namespace.
    getvpn.dev/injection: enabled
    # The sidecar needs NET_ADMIN and the node's TUN device, which the stricter Pod Security levels forbid.
    pod-security.kubernetes.io/enforce: privileged
