# Sites with hosts behind their gateways:
#
#   paris   10.101.0.0/24 ---+--- m-1 ---+
#   guests  192.168.5.0/24 --+--- m-2 ---+--- wide area network --- ks-1, ks-2
#                                        |
#   vault   10.103.0.0/24 ---+--- m-3 ---+
#   ks-0 --------------------+
#   rome    10.104.0.0/24 --- m-4 --- m-3
#
# Start it:   kubectl-getvpn lab up -f examples/sites.yaml
# Try it:     docs/tutorial/sites.md
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: sites
spec:
  groupID: 2001
  description: Everything between the sites
  keyServers:
    replicas: 3
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: sites-psk
  traffic:
    lifetimeSeconds: 3600
    activationDelaySeconds: 2
    deactivationDelaySeconds: 5
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: site-to-site
spec:
  groupRef:
    name: sites
  order: 100
  rules:
    - name: sites
      action: Permit
      protocol: Any
      mirror: Auto
      source: 10.0.0.0/8
      destination: 10.0.0.0/8
    # This rule also covers the key servers. Registrations and rekeys still bypass ESP, because they are protected by
    # their own keys and the RegistrationTransit preset lets them through gateways.
    - name: key-servers
      action: Permit
      protocol: Any
      mirror: Auto
      source: 10.0.0.0/8
      destination: 172.20.0.0/16
---
# Two gateways that both serve two networks. The first gateway is used while its link is up. No rule matches the guest
# network, so its traffic is unencrypted.
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata:
  name: paris
  annotations:
    # The members that the lab starts and the networks behind them. Ignored outside the lab.
    lab.getvpn.dev/members: m-1,m-2
    lab.getvpn.dev/behind: paris=10.101.0.0/24, guests=192.168.5.0/24
spec:
  groupRef:
    name: sites
  interfaces: [eth0]
---
# The data centre, with a host, a key server and the only route to the next site's gateway.
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata:
  name: data-centre
  annotations:
    lab.getvpn.dev/members: m-3
    lab.getvpn.dev/behind: vault=10.103.0.0/24, ks-0, m-4
spec:
  groupRef:
    name: sites
  # Lab interfaces are named after what they connect to. The WAN link and the link to the next gateway are encrypted.
  # The links to the host and the key server are not.
  interfaces: [eth0, m-4]
  localInterface: eth0
---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata:
  name: rome
  annotations:
    lab.getvpn.dev/members: m-4
    lab.getvpn.dev/behind: rome=10.104.0.0/24
spec:
  groupRef:
    name: sites
  interfaces: [eth0]
