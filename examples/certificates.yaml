# A group with certificate authentication, IPv4 and IPv6, ChaCha20-Poly1305, and rekeys signed with Ed25519.
#
# On a laptop:   kubectl-getvpn lab up -f examples/certificates.yaml
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: campus
spec:
  groupID: 3001
  description: Campus networks, both IP versions
  keyServers:
    replicas: 3
  authentication:
    mode: Certificate
    certificate:
      issuer: Internal
  identity: Hostname
  traffic:
    lifetimeSeconds: 3600
    activationDelaySeconds: 2
    deactivationDelaySeconds: 5
  rekey:
    signature: Ed25519
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: campus
spec:
  groupRef:
    name: campus
  order: 100
  transform:
    encryption: ChaCha20Poly1305
  rules:
    # Exempt SSH from group encryption, so that hosts stay reachable for troubleshooting.
    - name: ssh-stays-clear
      action: Deny
      mirror: Auto
      protocol: TCP
      source: 10.1.0.0/16
      destination: 10.1.0.0/16
      destinationPorts: ["22"]
    - name: ipv4
      action: Permit
      protocol: Any
      mirror: Auto
      source: 10.1.0.0/16
      destination: 10.1.0.0/16
    - name: ipv6
      action: Permit
      protocol: Any
      mirror: Auto
      source: fd00:1::/32
      destination: fd00:1::/32
---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata:
  name: campus
  annotations:
    lab.getvpn.dev/members: "3"
spec:
  groupRef:
    name: campus
  interfaces: [eth0]
