# Import notes, one for each difference from the original configuration:
#   10-pasted-flat.cfg:2: changed: `encryption aes 256`: registration is encrypted with AES-256-GCM
#   10-pasted-flat.cfg:8: lost: pre-shared keys are not imported: put a new key for each member, at least 32 hexadecimal digits (`openssl rand -hex 32`), into the Secret that `preSharedKeySecretRef` names
#   10-pasted-flat.cfg:9: changed: `esp-aes 256 esp-sha-hmac`: the cipher becomes AES256GCM: GCM replaces CBC with HMAC, and provides both encryption and integrity
#   10-pasted-flat.cfg:15: hint: priorities of 1 more key servers are in their own configurations; import those together with this one, or set `keyServers.priorities`
---
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: flat
spec:
  groupID: 4321
  description: "Imported from group FLAT"
  keyServers:
    replicas: 2
    priorities:
      - ordinal: 0
        priority: 10
  authentication:
    mode: PreSharedKey
    preSharedKeySecretRef:
      name: flat-psk
  registration:
    proposals:
      - encryption: AES256GCM
        prf: SHA256
        dhGroup: ECP256
  rekey:
    transport: Unicast
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: flat-sa-1
spec:
  groupRef:
    name: flat
  order: 100
  transform:
    encryption: AES256GCM
  antiReplay:
    mode: TimeBased
    windowSeconds: 3
  rules:
    # line 12: permit ip 172.16.0.0 0.15.255.255 172.16.0.0 0.15.255.255
    - name: acl-199-10
      action: Permit
      source: 172.16.0.0/12
      destination: 172.16.0.0/12
