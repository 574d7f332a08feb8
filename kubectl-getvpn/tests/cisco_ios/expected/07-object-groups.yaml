# Import notes, one for each difference from the original configuration:
#   07-object-groups.cfg:8: changed: `encryption aes 256`: registration is encrypted with AES-256-GCM
#   07-object-groups.cfg:25: hint: `deny ip host 10.1.1.1 host 10.1.1.2`: the access list has no entry for the reverse direction, so the imported rule is one-way; remove `mirror: Disabled` to cover both directions
#   07-object-groups.cfg:26: hint: `deny tcp any neq 179 host 10.5.5.5`: the access list has no entry for the reverse direction, so the imported rule is one-way; remove `mirror: Disabled` to cover both directions
#   07-object-groups.cfg:29: changed: `permit ip object-group NOT-THERE any`: there is no object group of networks named `NOT-THERE`; all packets that match the rest of the entry are encrypted
#   result: hint: SecurityAssociation `og-sa-1`: rule `og-150` covers public addresses (`0.0.0.0/0`): encrypted packets show the addresses of hosts, so send them over a private network only
#   result: hint: SecurityAssociation `og-sa-1`: 6 permit rules cover adjacent networks and could be merged into 1 (0.0.0.0/0); fewer, wider rules take fewer SAs
---
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: og
spec:
  groupID: 5
  description: "Imported from group OG of KS-OG"
  keyServers:
    replicas: 1
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: og-psk
  registration:
    proposals:
      - encryption: AES256GCM
        prf: SHA384
        dhGroup: ECP384
  rekey:
    transport: Unicast
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: og-sa-1
spec:
  groupRef:
    name: og
  order: 100
  transform:
    encryption: AES256GCM
  antiReplay:
    mode: Counter
  rules:
    # line 25: deny ip host 10.1.1.1 host 10.1.1.2
    - name: og-10
      action: Deny
      source: 10.1.1.1/32
      destination: 10.1.1.2/32
      mirror: Disabled
    # line 26: deny tcp any neq 179 host 10.5.5.5
    - name: og-20
      action: Deny
      protocol: TCP
      source: 0.0.0.0/0
      destination: 10.5.5.5/32
      sourcePorts:
        - "0-178"
        - "180-65535"
      mirror: Disabled
    # line 27: permit ip object-group SITES object-group SITES
    - name: og-30
      action: Permit
      source: 10.1.0.0/16
      destination: 10.1.0.0/16
    # line 27: permit ip object-group SITES object-group SITES
    - name: og-40
      action: Permit
      source: 10.1.0.0/16
      destination: 10.9.9.9/32
      mirror: Disabled
    # line 27: permit ip object-group SITES object-group SITES
    - name: og-50
      action: Permit
      source: 10.1.0.0/16
      destination: 10.2.0.0/23
      mirror: Disabled
    # line 27: permit ip object-group SITES object-group SITES
    - name: og-60
      action: Permit
      source: 10.9.9.9/32
      destination: 10.1.0.0/16
      mirror: Disabled
    # line 27: permit ip object-group SITES object-group SITES
    - name: og-70
      action: Permit
      source: 10.9.9.9/32
      destination: 10.9.9.9/32
    # line 27: permit ip object-group SITES object-group SITES
    - name: og-80
      action: Permit
      source: 10.9.9.9/32
      destination: 10.2.0.0/23
      mirror: Disabled
    # line 27: permit ip object-group SITES object-group SITES
    - name: og-90
      action: Permit
      source: 10.2.0.0/23
      destination: 10.1.0.0/16
      mirror: Disabled
    # line 27: permit ip object-group SITES object-group SITES
    - name: og-100
      action: Permit
      source: 10.2.0.0/23
      destination: 10.9.9.9/32
      mirror: Disabled
    # line 27: permit ip object-group SITES object-group SITES
    - name: og-110
      action: Permit
      source: 10.2.0.0/23
      destination: 10.2.0.0/23
    # line 28: permit ip 10.64.0.0 0.0.2.255 10.64.0.0 0.0.2.255
    - name: og-120
      action: Permit
      source: 10.64.0.0/24
      destination: 10.64.0.0/24
    # line 28: permit ip 10.64.0.0 0.0.2.255 10.64.0.0 0.0.2.255
    - name: og-130
      action: Permit
      source: 10.64.0.0/24
      destination: 10.64.2.0/24
    # line 28: permit ip 10.64.0.0 0.0.2.255 10.64.0.0 0.0.2.255
    - name: og-140
      action: Permit
      source: 10.64.2.0/24
      destination: 10.64.2.0/24
    # line 29: permit ip object-group NOT-THERE any
    - name: og-150
      action: Permit
      source: 0.0.0.0/0
      destination: 0.0.0.0/0
