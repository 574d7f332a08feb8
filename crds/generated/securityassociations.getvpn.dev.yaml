# Generated from the types in crds/src by `cargo run -p crds -F resources --example generate`. Do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: securityassociations.getvpn.dev
spec:
  group: getvpn.dev
  names:
    categories:
    - getvpn
    kind: SecurityAssociation
    plural: securityassociations
    shortNames:
    - gvsa
    singular: securityassociation
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - description: Group the rules belong to
      jsonPath: .spec.groupRef.name
      name: Group
      type: string
    - description: Evaluation order among the group's SecurityAssociations
      jsonPath: .spec.order
      name: Order
      type: integer
    - description: Whether the rules are part of the group's policy
      jsonPath: .status.conditions[?(@.type=='Accepted')].status
      name: Accepted
      type: string
    - description: Number of Permit rules
      jsonPath: .status.permitRules
      name: Permits
      type: integer
    - description: Security associations each member holds for these rules
      jsonPath: .status.securityAssociations
      name: SAs
      type: integer
    - description: Time since the object was created
      jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - description: Cipher
      jsonPath: .spec.transform.encryption
      name: Encryption
      priority: 1
      type: string
    - description: Anti-replay mode
      jsonPath: .spec.antiReplay.mode
      name: Replay
      priority: 1
      type: string
    - description: Reason of the Accepted condition
      jsonPath: .status.conditions[?(@.type=='Accepted')].reason
      name: Reason
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          A SecurityAssociation specifies which traffic of a GetVpnGroup is encrypted,
          and how. The rules of all SecurityAssociations of a group, sorted by `order`, form
          the policy that every member enforces.
        properties:
          apiVersion:
            description: "API version of this object: `getvpn.dev/v1alpha1`."
            maxLength: 256
            type: string
          kind:
            description: "`SecurityAssociation`."
            maxLength: 256
            type: string
          metadata:
            properties:
              generateName:
                maxLength: 253
                type: string
              name:
                maxLength: 253
                type: string
            type: object
          spec:
            description: Desired state.
            properties:
              antiReplay:
                default:
                  mode: TimeBased
                description: Anti-replay settings.
                properties:
                  mode:
                    default: TimeBased
                    description: |-
                      Anti-replay mode. `TimeBased`: packets carry a timestamp from the group's shared clock
                      (pseudotime) and a per-sender counter. Receivers drop duplicates and packets older than the
                      time window. `Counter`: receivers check only the counter. They forget the counters when they
                      restart, so an attacker can then replay each old packet once while its key is valid.
                      `Disabled`: replays are not detected.
                    enum:
                    - TimeBased
                    - Counter
                    - Disabled
                    type: string
                  windowMilliseconds:
                    description: |-
                      Maximum age of an accepted packet in milliseconds, for mode 'TimeBased'. Use it for a window
                      that is not a whole number of seconds.
                    format: int32
                    maximum: 100000
                    minimum: 100
                    type: integer
                  windowSeconds:
                    description: |-
                      Maximum age of an accepted packet in seconds, for mode 'TimeBased'. Defaults to 5, unless
                      `windowMilliseconds` is set.
                    format: int32
                    maximum: 100
                    minimum: 1
                    type: integer
                type: object
                x-kubernetes-validations:
                - fieldPath: .windowSeconds
                  message: "`windowSeconds` may be set only when `mode` is 'TimeBased'"
                  rule: self.mode == 'TimeBased' || !has(self.windowSeconds)
                - fieldPath: .windowMilliseconds
                  message: "`windowMilliseconds` may be set only when `mode` is 'TimeBased'"
                  rule: self.mode == 'TimeBased' || !has(self.windowMilliseconds)
                - fieldPath: .windowMilliseconds
                  message: only one of `windowSeconds` and `windowMilliseconds` may be set
                  rule: "!has(self.windowSeconds) || !has(self.windowMilliseconds)"
              groupRef:
                description: The group that these rules belong to. It cannot be changed.
                properties:
                  name:
                    description: Name of the GetVpnGroup.
                    maxLength: 49
                    minLength: 1
                    type: string
                  namespace:
                    description: |-
                      Namespace of the GetVpnGroup. Defaults to this object's namespace. Only a GroupMember can
                      set this field. The group must allow the GroupMember's namespace in `allowedNamespaces`.
                    maxLength: 63
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        must contain only lower-case letters, digits and '-', and start and end with a
                        letter or digit
                      rule: self.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')
                required:
                - name
                type: object
                x-kubernetes-validations:
                - message: is immutable
                  rule: self == oldSelf
              lifetimeKilobytes:
                description: |-
                  Volume-based lifetime of a traffic key, in kilobytes encrypted per member. Defaults to the
                  group's value.
                format: int64
                maximum: 4294967295
                minimum: 2560
                type: integer
              lifetimeSeconds:
                description: Lifetime of a traffic key in seconds. Defaults to the group's value.
                format: int32
                maximum: 86400
                minimum: 120
                type: integer
              order:
                description: |-
                  Evaluation order of this SecurityAssociation. Lower numbers are evaluated first. Must be
                  unique within the group.
                format: int32
                maximum: 10000
                minimum: 1
                type: integer
              rules:
                description: |-
                  Traffic rules, evaluated in order; the first match wins. A packet that matches no rule of
                  the group is not encrypted.
                items:
                  description: "A traffic rule: a packet selector and an action."
                  properties:
                    action:
                      description: "`Permit`: matching packets are encrypted. `Deny`: matching packets are left unencrypted."
                      enum:
                      - Permit
                      - Deny
                      type: string
                    between:
                      description: A traffic selector based on group membership instead of CIDRs.
                      enum:
                      - Members
                      type: string
                    destination:
                      description: >-
                        Destination of the packets. May be a multicast prefix. Required unless
                        `between` is set.
                      maxLength: 43
                      minLength: 1
                      type: string
                      x-kubernetes-validations:
                      - message: must be a CIDR without host bits, for example '10.0.0.0/8'
                        rule: isCIDR(self) && cidr(self) in [cidr(self).masked()]
                    destinationPorts:
                      description: Destination ports; any by default. Only for TCP and UDP.
                      items:
                        maxLength: 11
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: >-
                            must be a port or an ascending range of ports in 0-65535, for example '22' or
                            '16384-32767'
                          rule: >-
                            self.matches('^[0-9]{1,5}(-[0-9]{1,5})?$') && self.split('-').all(port,
                            int(port) <= 65535) && int(self.split('-')[0]) <=
                            int(self.split('-')[size(self.split('-')) - 1])
                      maxItems: 16
                      minItems: 1
                      type: array
                      x-kubernetes-list-type: atomic
                    mirror:
                      default: Auto
                      description: |-
                        Whether to add a reverse rule for return traffic. `Auto`: add one if source and destination
                        differ. `Disabled`: never add one.
                      enum:
                      - Auto
                      - Disabled
                      type: string
                    name:
                      description: Name of the rule, unique in this object. It appears in messages and counters.
                      maxLength: 63
                      minLength: 1
                      type: string
                      x-kubernetes-validations:
                      - message: >-
                          must contain only lower-case letters, digits and '-', and start and end with a
                          letter or digit
                        rule: self.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')
                    protocol:
                      default: Any
                      description: Protocol of the packets.
                      enum:
                      - Any
                      - TCP
                      - UDP
                      - ICMP
                      - ICMPv6
                      - OSPF
                      - GRE
                      - ESP
                      type: string
                    protocolNumber:
                      description: |-
                        IP protocol number, for protocols that `protocol` does not list. May be set only when
                        `protocol` is 'Any'.
                      format: int32
                      maximum: 255
                      minimum: 1
                      type: integer
                    source:
                      description: Source of the packets. Required unless `between` is set.
                      maxLength: 43
                      minLength: 1
                      type: string
                      x-kubernetes-validations:
                      - message: must be a CIDR without host bits, for example '10.0.0.0/8'
                        rule: isCIDR(self) && cidr(self) in [cidr(self).masked()]
                    sourcePorts:
                      description: Source ports; any by default. Only for TCP and UDP.
                      items:
                        maxLength: 11
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: >-
                            must be a port or an ascending range of ports in 0-65535, for example '22' or
                            '16384-32767'
                          rule: >-
                            self.matches('^[0-9]{1,5}(-[0-9]{1,5})?$') && self.split('-').all(port,
                            int(port) <= 65535) && int(self.split('-')[0]) <=
                            int(self.split('-')[size(self.split('-')) - 1])
                      maxItems: 16
                      minItems: 1
                      type: array
                      x-kubernetes-list-type: atomic
                  required:
                  - action
                  - name
                  type: object
                  x-kubernetes-validations:
                  - fieldPath: .destination
                    message: "`source` and `destination` must be of the same IP family"
                    rule: "!has(self.source) || !has(self.destination) || !isCIDR(self.source) || !isCIDR(self.destination) || cidr(self.source).ip().family() == cidr(self.destination).ip().family()"
                  - fieldPath: .sourcePorts
                    message: "`sourcePorts` may be set only when `protocol` is 'TCP' or 'UDP'"
                    rule: "!has(self.sourcePorts) || self.protocol in ['TCP', 'UDP']"
                  - fieldPath: .destinationPorts
                    message: "`destinationPorts` may be set only when `protocol` is 'TCP' or 'UDP'"
                    rule: "!has(self.destinationPorts) || self.protocol in ['TCP', 'UDP']"
                  - fieldPath: .protocolNumber
                    message: "`protocolNumber` may be set only when `protocol` is 'Any'"
                    rule: "!has(self.protocolNumber) || self.protocol == 'Any'"
                  - fieldPath: .protocol
                    message: "`protocol` must be 'ICMP' for IPv4 and 'ICMPv6' for IPv6"
                    rule: "!has(self.source) || !isCIDR(self.source) || !(self.protocol in ['ICMP', 'ICMPv6']) || (cidr(self.source).ip().family() == 6) == (self.protocol == 'ICMPv6')"
                  - message: either `source` and `destination`, or `between` must be set
                    rule: >-
                      has(self.between) != has(self.source) && has(self.between) !=
                      has(self.destination)
                  - fieldPath: .action
                    message: >-
                      must be 'Permit' when `between` is set; to leave ports unencrypted, put a Deny
                      rule from '0.0.0.0/0' to '0.0.0.0/0' in front
                    rule: "!has(self.between) || self.action == 'Permit'"
                maxItems: 64
                minItems: 1
                type: array
                x-kubernetes-list-type: atomic
                x-kubernetes-validations:
                - message: must contain at least one rule with `action` 'Permit'
                  rule: self.exists(rule, rule.action == 'Permit')
                - message: rule names must be unique
                  rule: self.all(rule, self.exists_one(other, other.name == rule.name))
              transform:
                default:
                  encapsulation: UDP
                  encryption: AES256GCM
                description: ESP cipher and encapsulation.
                properties:
                  encapsulation:
                    default: UDP
                    description: |-
                      ESP encapsulation. `UDP`: UDP-encapsulated ESP on port 4500. It traverses NATs and lets
                      receivers spread packets across queues. `ESP`: native ESP (IP protocol 50).
                    enum:
                    - UDP
                    - ESP
                    type: string
                  encryption:
                    default: AES256GCM
                    description: |-
                      Cipher: `AES256GCM`, `AES128GCM` or `ChaCha20Poly1305`. AES-CBC with an HMAC, such as
                      `AES256CBC-SHA256`, is available for routers. CBC requires the group's
                      `registration.gdoi.mode` to be 'Only'.
                    enum:
                    - AES256GCM
                    - AES128GCM
                    - ChaCha20Poly1305
                    - AES256CBC-SHA256
                    - AES128CBC-SHA256
                    - AES256CBC-SHA1
                    - AES128CBC-SHA1
                    - AES256CBC
                    - AES192CBC
                    - AES128CBC
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        may not be a CBC cipher; must be 'AES256GCM', 'AES128GCM' or
                        'ChaCha20Poly1305', which are AEAD ciphers; GDOI-only groups may use CBC with an explicit HMAC,
                        such as 'AES256CBC-SHA256'
                      rule: "!self.endsWith('CBC')"
                  keying:
                    description: |-
                      `Group`, the default: all members share the keys. `Pairs`: each pair of members derives its
                      own, so a member can read and send only its own traffic. `Pairs` needs `AES256GCM`, and
                      `between: Members` in every Permit rule.
                    enum:
                    - Group
                    - Pairs
                    type: string
                type: object
                x-kubernetes-validations:
                - fieldPath: .encryption
                  message: must be 'AES256GCM' if `keying` is 'Pairs'
                  rule: "!has(self.keying) || self.keying != 'Pairs' || self.encryption == 'AES256GCM'"
            required:
            - groupRef
            - order
            - rules
            type: object
            x-kubernetes-validations:
            - fieldPath: .groupRef.namespace
              message: "may not be set: this object must be in the namespace of the group that it names"
              rule: "!has(self.groupRef.__namespace__)"
            - fieldPath: .rules
              message: "`keying` 'Pairs' needs `between: Members` in every Permit rule; move rules for networks and multicast to another SecurityAssociation"
              rule: "!has(self.transform.keying) || self.transform.keying != 'Pairs' || self.rules.all(rule, rule.action != 'Permit' || has(rule.between))"
          status:
            default:
              observedGeneration: -1
            description: Observed state. Written only by the operator.
            properties:
              acceptedBy:
                description: The group whose policy includes this SecurityAssociation.
                properties:
                  group:
                    description: Name of the group.
                    maxLength: 253
                    type: string
                  policyRevision:
                    description: Revision of the policy that includes the SecurityAssociation.
                    maxLength: 64
                    type: string
                required:
                - group
                - policyRevision
                type: object
              conditions:
                description: The Ready and Accepted conditions.
                items:
                  properties:
                    lastTransitionTime:
                      description: When `status` last changed.
                      format: date-time
                      type: string
                    message:
                      description: Human-readable explanation.
                      maxLength: 32768
                      type: string
                    observedGeneration:
                      description: "`metadata.generation` this condition was computed for."
                      format: int64
                      maximum: 9007199254740991
                      minimum: 0
                      type: integer
                    reason:
                      description: Stable, machine-readable reason in CamelCase.
                      maxLength: 1024
                      minLength: 1
                      type: string
                    status:
                      description: "Status of the condition: True, False or Unknown."
                      enum:
                      - "True"
                      - "False"
                      - Unknown
                      type: string
                    type:
                      description: The aspect of the object that this condition describes.
                      maxLength: 316
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                maxItems: 24
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              observedGeneration:
                description: >-
                  The `metadata.generation` this status was computed for; -1 before the first
                  reconciliation.
                format: int64
                maximum: 9007199254740991
                minimum: -1
                type: integer
              permitRules:
                description: >-
                  Number of Permit rules, including the reverse rules that are generated for
                  return traffic.
                format: int32
                maximum: 1000
                minimum: 0
                type: integer
              securityAssociations:
                description: |-
                  Number of IPsec SAs that each member installs for these rules. Counts both inbound and
                  outbound SAs.
                format: int32
                maximum: 1000
                minimum: 0
                type: integer
            type: object
        required:
        - spec
        type: object
        x-kubernetes-validations:
        - fieldPath: .metadata.name
          message: >-
            name must be no more than 63 characters, start with a letter and contain only
            lower-case letters, digits and '-'
          rule: self.metadata.name.matches('^[a-z]([-a-z0-9]{0,61}[a-z0-9])?$')
    selectableFields:
    - jsonPath: .spec.groupRef.name
    served: true
    storage: true
    subresources:
      status: {}
