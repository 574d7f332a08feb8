{{- /* Generated from crds/generated/groupmembers.getvpn.dev.yaml by `cargo xtask generate`. Do not edit. */}}
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: groupmembers.getvpn.dev
  {{- include "getvpn.crdMetadata" . | nindent 2 }}
spec:
  group: getvpn.dev
  names:
    categories:
    - getvpn
    kind: GroupMember
    plural: groupmembers
    shortNames:
    - gvm
    singular: groupmember
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - description: Group the pods belong to
      jsonPath: .spec.groupRef.name
      name: Group
      type: string
    - description: Whether every pod is in order
      jsonPath: .status.conditions[?(@.type=='Ready')].status
      name: Ready
      type: string
    - description: Pods registered, of those injected
      jsonPath: .status.pods.summary
      name: Registered
      type: string
    - description: Whether the pods send encrypted traffic
      jsonPath: .spec.direction
      name: Direction
      type: string
    - description: What happens to traffic without keys
      jsonPath: .spec.failureMode
      name: Failure-Mode
      type: string
    - description: Time since the object was created
      jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - description: Pods with an older sidecar
      jsonPath: .status.pods.outdated
      name: Outdated
      priority: 1
      type: integer
    - description: Protected interfaces
      jsonPath: .spec.interfaces
      name: Interfaces
      priority: 1
      type: string
    - description: Interface whose address the member registers from
      jsonPath: .spec.localInterface
      name: Local-Interface
      priority: 1
      type: string
    - description: Flows the member keeps unencrypted
      jsonPath: .spec.bypass[*].name
      name: Bypass
      priority: 1
      type: string
    - description: Why it is ready or not
      jsonPath: .status.conditions[?(@.type=='Ready')].reason
      name: Reason
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: "A GroupMember says how a set of pods takes part in a GetVpnGroup: on which interfaces, what stays unencrypted, and what happens while there are no keys."
        properties:
          apiVersion:
            description: "Version of this object's form: `getvpn.dev/v1alpha1`."
            maxLength: 256
            type: string
          kind:
            description: "`GroupMember`."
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
            description: What you want.
            properties:
              bypass:
                description: |-
                  Flows that this member leaves unencrypted although the group encrypts them. The other members must do the same. They
                  are evaluated before the group's rules.
                items:
                  description: >-
                    A flow that stays unencrypted. What is left out fits everything. Packets of the
                    way back fit as well.
                  properties:
                    action:
                      description: "Only `Deny`: a member's list can only leave flows unencrypted. Optional."
                      enum:
                      - Deny
                      - Permit
                      type: string
                      x-kubernetes-validations:
                      - message: "may not be 'Permit': a member's list only leaves flows unencrypted, and no key server makes keys for it; write a rule with `action` 'Permit' in a SecurityAssociation"
                        rule: self != 'Permit'
                    destination:
                      description: Destination of the packets; any by default.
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
                    name:
                      description: Name of the flow, unique in its list.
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
                      description: >-
                        Number of the protocol, for protocols without a name here. May be set only when
                        `protocol` is 'Any'.
                      format: int32
                      maximum: 255
                      minimum: 1
                      type: integer
                    source:
                      description: Source of the packets; any by default.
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
                maxItems: 64
                type: array
                x-kubernetes-list-type: atomic
                x-kubernetes-validations:
                - message: flow names must be unique
                  rule: self.all(flow, self.exists_one(other, other.name == flow.name))
              bypassPods:
                description: |-
                  Like `bypass`, for flows to and from pods that are not members of the group, such as an ingress controller. Labels
                  select these pods, and the operator fills in their addresses. They are evaluated after `bypass`. Not for gateways and
                  VMs.
                items:
                  description: |-
                    A flow that stays unencrypted between the member and pods without a part in its group. The operator finds their addresses
                    and follows them.
                  properties:
                    destinationPorts:
                      description: >-
                        Ports of the other pods that the member connects to; any by default. Only for
                        TCP and UDP.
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
                    name:
                      description: Name of the flow, unique in its list.
                      maxLength: 63
                      minLength: 1
                      type: string
                      x-kubernetes-validations:
                      - message: >-
                          must contain only lower-case letters, digits and '-', and start and end with a
                          letter or digit
                        rule: self.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')
                    namespaceSelector:
                      description: Namespaces of the other pods; the GroupMember's own when absent.
                      properties:
                        matchExpressions:
                          description: Further conditions on labels.
                          items:
                            description: What is asked of one label.
                            properties:
                              key:
                                description: Name of the label.
                                maxLength: 317
                                minLength: 1
                                type: string
                              operator:
                                description: |-
                                  `In`: it has one of the values. `NotIn`: it has none of them, or is not there. `Exists`: it is there. `DoesNotExist`: it is
                                  not.
                                enum:
                                - In
                                - NotIn
                                - Exists
                                - DoesNotExist
                                type: string
                              values:
                                description: The values.
                                items:
                                  maxLength: 63
                                  type: string
                                maxItems: 16
                                minItems: 1
                                type: array
                                x-kubernetes-list-type: atomic
                            required:
                            - key
                            - operator
                            type: object
                            x-kubernetes-validations:
                            - fieldPath: .values
                              message: "`values` must be set when `operator` is 'In' or 'NotIn', and only then"
                              rule: (self.operator in ['In', 'NotIn']) == has(self.values)
                          maxItems: 16
                          minItems: 1
                          type: array
                          x-kubernetes-list-type: atomic
                        matchLabels:
                          additionalProperties:
                            maxLength: 1024
                            type: string
                          description: Labels with their values.
                          maxProperties: 16
                          type: object
                      type: object
                      x-kubernetes-validations:
                      - message: must name at least one label
                        rule: >-
                          (has(self.matchLabels) && size(self.matchLabels) > 0) ||
                          has(self.matchExpressions)
                    podSelector:
                      description: The other pods; all of these namespaces when absent.
                      properties:
                        matchExpressions:
                          description: Further conditions on labels.
                          items:
                            description: What is asked of one label.
                            properties:
                              key:
                                description: Name of the label.
                                maxLength: 317
                                minLength: 1
                                type: string
                              operator:
                                description: |-
                                  `In`: it has one of the values. `NotIn`: it has none of them, or is not there. `Exists`: it is there. `DoesNotExist`: it is
                                  not.
                                enum:
                                - In
                                - NotIn
                                - Exists
                                - DoesNotExist
                                type: string
                              values:
                                description: The values.
                                items:
                                  maxLength: 63
                                  type: string
                                maxItems: 16
                                minItems: 1
                                type: array
                                x-kubernetes-list-type: atomic
                            required:
                            - key
                            - operator
                            type: object
                            x-kubernetes-validations:
                            - fieldPath: .values
                              message: "`values` must be set when `operator` is 'In' or 'NotIn', and only then"
                              rule: (self.operator in ['In', 'NotIn']) == has(self.values)
                          maxItems: 16
                          minItems: 1
                          type: array
                          x-kubernetes-list-type: atomic
                        matchLabels:
                          additionalProperties:
                            maxLength: 1024
                            type: string
                          description: Labels with their values.
                          maxProperties: 16
                          type: object
                      type: object
                      x-kubernetes-validations:
                      - message: must name at least one label
                        rule: >-
                          (has(self.matchLabels) && size(self.matchLabels) > 0) ||
                          has(self.matchExpressions)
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
                    sourcePorts:
                      description: >-
                        Ports of the member that the other pods connect to; any by default. Only for
                        TCP and UDP.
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
                  - name
                  type: object
                  x-kubernetes-validations:
                  - fieldPath: .podSelector
                    message: "`podSelector` or `namespaceSelector` must be set"
                    rule: has(self.podSelector) || has(self.namespaceSelector)
                  - fieldPath: .sourcePorts
                    message: "`sourcePorts` may be set only when `protocol` is 'TCP' or 'UDP'"
                    rule: "!has(self.sourcePorts) || self.protocol in ['TCP', 'UDP']"
                  - fieldPath: .destinationPorts
                    message: "`destinationPorts` may be set only when `protocol` is 'TCP' or 'UDP'"
                    rule: "!has(self.destinationPorts) || self.protocol in ['TCP', 'UDP']"
                maxItems: 16
                type: array
                x-kubernetes-list-type: atomic
                x-kubernetes-validations:
                - message: flow names must be unique
                  rule: self.all(flow, self.exists_one(other, other.name == flow.name))
              direction:
                default: Inherit
                description: |-
                  `Inherit`: as the group says. `Bidirectional`: send and accept encrypted traffic. `InboundOnly`: accept encrypted
                  traffic, send unencrypted. `InboundOptional`: send encrypted, also accept unencrypted traffic. If the group has
                  `migration` and a rule between members, pods get there step by step.
                enum:
                - Inherit
                - Bidirectional
                - InboundOnly
                - InboundOptional
                type: string
              failClosed:
                description: >-
                  What may go unencrypted before the first registration. May be set only when
                  `failureMode` is 'FailClosed'.
                properties:
                  allowClear:
                    description: Flows that may go unencrypted.
                    items:
                      description: >-
                        A flow that stays unencrypted. What is left out fits everything. Packets of the
                        way back fit as well.
                      properties:
                        action:
                          description: "Only `Deny`: a member's list can only leave flows unencrypted. Optional."
                          enum:
                          - Deny
                          - Permit
                          type: string
                          x-kubernetes-validations:
                          - message: "may not be 'Permit': a member's list only leaves flows unencrypted, and no key server makes keys for it; write a rule with `action` 'Permit' in a SecurityAssociation"
                            rule: self != 'Permit'
                        destination:
                          description: Destination of the packets; any by default.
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
                        name:
                          description: Name of the flow, unique in its list.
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
                          description: >-
                            Number of the protocol, for protocols without a name here. May be set only when
                            `protocol` is 'Any'.
                          format: int32
                          maximum: 255
                          minimum: 1
                          type: integer
                        source:
                          description: Source of the packets; any by default.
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
                    maxItems: 64
                    type: array
                    x-kubernetes-list-type: atomic
                    x-kubernetes-validations:
                    - message: flow names must be unique
                      rule: self.all(flow, self.exists_one(other, other.name == flow.name))
                  localBypass:
                    default: Include
                    description: "Whether the flows in `bypass` may go unencrypted as well: `Include` or `Exclude`."
                    enum:
                    - Include
                    - Exclude
                    type: string
                  presets:
                    default:
                    - KubeletProbes
                    - ClusterDNS
                    - KubernetesAPI
                    - RegistrationTransit
                    description: |-
                      Flows that a pod needs in order to start. `KubeletProbes`: probes from the node. `ClusterDNS`: name resolution.
                      `KubernetesAPI`: the API server. `RegistrationTransit`: registrations of others with the same key servers, which a
                      gateway forwards.
                    items:
                      description: Flows that a pod needs to start.
                      enum:
                      - KubeletProbes
                      - ClusterDNS
                      - KubernetesAPI
                      - RegistrationTransit
                      type: string
                    maxItems: 4
                    type: array
                    x-kubernetes-list-type: set
                type: object
              failureMode:
                default: FailClosed
                description: |-
                  What happens to traffic the group encrypts while there are no keys. `FailClosed`: it is dropped. `FailOpen`: before
                  the first registration it is sent unencrypted.
                enum:
                - FailClosed
                - FailOpen
                type: string
              groupRef:
                description: >-
                  The group to take part in. It cannot be changed. A pod may take part in several
                  groups through several GroupMembers.
                properties:
                  name:
                    description: Name of the GetVpnGroup.
                    maxLength: 49
                    minLength: 1
                    type: string
                  namespace:
                    description: |-
                      Namespace of the GetVpnGroup; by default that of this object. Only a GroupMember may set it, and the group must allow
                      the GroupMember's namespace in `allowedNamespaces`.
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
              interfaces:
                default:
                - eth0
                description: Network interfaces whose traffic is protected.
                items:
                  maxLength: 15
                  minLength: 1
                  type: string
                maxItems: 8
                minItems: 1
                type: array
                x-kubernetes-list-type: set
                x-kubernetes-validations:
                - message: names must contain only letters, digits, '_', '.', '@' and '-'
                  rule: self.all(name, name.matches('^[A-Za-z0-9_.@-]+$'))
              keyServerOrder:
                description: >-
                  Order in which this member tries the key servers, by ordinal; absent for the
                  group's.
                items:
                  format: int32
                  maximum: 7
                  minimum: 0
                  type: integer
                maxItems: 8
                type: array
                x-kubernetes-list-type: atomic
                x-kubernetes-validations:
                - message: must not contain duplicates
                  rule: self.all(item, self.exists_one(other, other == item))
              localInterface:
                description: |-
                  Interface whose address the member registers from; by default the routes decide. Required when more than one
                  interface is listed. The routes still decide how packets leave, and the network must deliver the answers to this
                  address.
                maxLength: 15
                minLength: 1
                type: string
              natTraversal:
                default: Auto
                description: |-
                  Whether registration switches to UDP port 4500, which address translation requires. `Auto`: if address translation is
                  detected, and always through the key servers' Service. `Required`: always. `Disabled`: never. A change takes effect
                  with the next registration.
                enum:
                - Auto
                - Required
                - Disabled
                type: string
              networkPolicies:
                default: Ignore
                description: |-
                  Whether the member applies the NetworkPolicies that select its pod to what it encrypts and decrypts. `Ignore`: no; the
                  network sees only that members exchange ESP. `Enforce`: yes, connection by connection, whether or not the network
                  enforces them as well. Not for gateways and VMs.
                enum:
                - Ignore
                - Enforce
                type: string
              outsiders:
                default: Allow
                description: |-
                  Whether pods accept connections from addresses that are not members. `Allow`: yes, unencrypted. `Deny`: only those that
                  the presets, `bypass`, `bypassPods` or a `Deny` rule allow; this needs a rule between members. Connections that the pods
                  open are not limited.
                enum:
                - Allow
                - Deny
                type: string
              placement:
                default: Sidecar
                description: |-
                  Where the member of a pod runs. `Sidecar`: in a container of the pod. `Node`: outside of it, by an agent on its node,
                  so that the pod needs no privilege and its namespace may enforce Pod Security `restricted`. The chart installs the
                  agents with `nodeAgent.enabled`. A change takes effect for new pods.
                enum:
                - Sidecar
                - Node
                type: string
              podSelector:
                description: >-
                  Pods this applies to, by labels; absent for pods that name this object in their
                  annotation `getvpn.dev/group-members`.
                properties:
                  matchLabels:
                    additionalProperties:
                      maxLength: 1024
                      type: string
                    description: Labels a pod must have, all of them.
                    maxProperties: 16
                    type: object
                type: object
              sidecar:
                default:
                  logLevel: Info
                  mtuBytes: 0
                  packetQueues: 1
                description: The sidecar container.
                properties:
                  logLevel:
                    default: Info
                    description: "How much is logged: `Error`, `Warn`, `Info`, `Debug` or `Trace`."
                    enum:
                    - Error
                    - Warn
                    - Info
                    - Debug
                    - Trace
                    type: string
                  mtuBytes:
                    default: 0
                    description: >-
                      MTU of the network interface in bytes, which encrypted packets fit; 0 learns it
                      from the interface.
                    format: int32
                    maximum: 9000
                    minimum: 0
                    type: integer
                  packetQueues:
                    default: 1
                    description: |-
                      Queues of packets: 1, 2, 4, 8 or 16, each with a thread for each direction. More of them help members that talk to many
                      others on machines with more than two processors; half the number of processors is best. Takes effect when the
                      member starts.
                    format: int32
                    maximum: 16
                    minimum: 1
                    type: integer
                    x-kubernetes-validations:
                    - message: must be 1, 2, 4, 8 or 16
                      rule: self in [1, 2, 4, 8, 16]
                  resources:
                    description: |-
                      Resource requests and limits; by default it requests 50m of `cpu` and 32Mi of `memory`. Request more for members with
                      much traffic: packets that wait too long for the processor are dropped.
                    properties:
                      limits:
                        additionalProperties:
                          maxLength: 32
                          type: string
                          x-kubernetes-validations:
                          - message: must be a quantity greater than 0, for example '1Gi' or '500m'
                            rule: isQuantity(self) && quantity(self).isGreaterThan(quantity('0'))
                        description: Limits by resource name. Values are quantities written as strings.
                        maxProperties: 8
                        type: object
                      requests:
                        additionalProperties:
                          maxLength: 32
                          type: string
                          x-kubernetes-validations:
                          - message: must be a quantity greater than 0, for example '1Gi' or '500m'
                            rule: isQuantity(self) && quantity(self).isGreaterThan(quantity('0'))
                        description: |-
                          Requests by resource name: `cpu`, `memory`, `ephemeral-storage`. Values are quantities written as strings, such as
                          `500m` or `128Mi`.
                        maxProperties: 8
                        type: object
                    type: object
                type: object
                x-kubernetes-validations:
                - fieldPath: .mtuBytes
                  message: "`mtuBytes` must be 0 or greater than or equal to 1280"
                  rule: self.mtuBytes == 0 || self.mtuBytes >= 1280
            required:
            - groupRef
            type: object
            x-kubernetes-validations:
            - fieldPath: .localInterface
              message: "`localInterface` must be set when more than one interface is listed"
              rule: size(self.interfaces) <= 1 || has(self.localInterface)
            - fieldPath: .localInterface
              message: "`localInterface` must be one of `interfaces`"
              rule: "!has(self.localInterface) || self.localInterface in self.interfaces"
            - fieldPath: .failClosed
              message: "`failClosed` may be set only when `failureMode` is 'FailClosed'"
              rule: self.failureMode == 'FailClosed' || !has(self.failClosed)
          status:
            default:
              observedGeneration: -1
            description: What is. Written by the operator only.
            properties:
              conditions:
                description: |-
                  Ready, InjectionAllowed, Registered, PolicyInSync and VersionCurrent; and while they hold: SidecarTooOld,
                  MulticastUnavailable, TrafficInClear, NoMatchingPods, Gateway. With `migration` in the group: Migrated, Paused.
                items:
                  properties:
                    lastTransitionTime:
                      description: When `status` last changed.
                      format: date-time
                      type: string
                    message:
                      description: The reason, as text for people.
                      maxLength: 32768
                      type: string
                    observedGeneration:
                      description: "`metadata.generation` this condition was computed for."
                      format: int64
                      maximum: 9007199254740991
                      minimum: 0
                      type: integer
                    reason:
                      description: The reason, as one CamelCase word that programs may rely on.
                      maxLength: 1024
                      minLength: 1
                      type: string
                    status:
                      description: "Whether the aspect holds: True, False or Unknown."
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
                maxItems: 16
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              exposure:
                description: >-
                  The flows that are not encrypted, if the group has a rule between members.
                  `kubectl getvpn exposure` shows them by name.
                properties:
                  flows:
                    description: The flows. Connections from outsiders are the last to be omitted.
                    items:
                      description: The unencrypted connections between a workload and one address, to one port.
                      properties:
                        direction:
                          description: "`Inbound`: the peer opened the connections. `Outbound`: the workload did."
                          enum:
                          - Inbound
                          - Outbound
                          type: string
                        lastSeenTime:
                          description: When the client last sent a packet.
                          format: date-time
                          type: string
                        peer:
                          description: The address of the other end.
                          maxLength: 45
                          type: string
                        port:
                          description: The server's port, or 0 for a protocol without ports.
                          format: int32
                          maximum: 65535
                          minimum: 0
                          type: integer
                        protocolNumber:
                          description: The number of the IP protocol.
                          format: int32
                          maximum: 255
                          minimum: 0
                          type: integer
                        reason:
                          description: |-
                            `Outsider`: the peer is no member. `Refused`: the same, and `outsiders: Deny` refuses it. `Migrating`: one end has not
                            completed its migration. `NoRule`: the peer is a member, but no rule matches. `Exception`: a preset, a bypass or a
                            `Deny` rule matches.
                          enum:
                          - Outsider
                          - Refused
                          - Migrating
                          - NoRule
                          - Exception
                          type: string
                        workload:
                          description: The name of the workload, or of a pod that has none.
                          maxLength: 253
                          type: string
                      required:
                      - direction
                      - lastSeenTime
                      - peer
                      - port
                      - protocolNumber
                      - reason
                      - workload
                      type: object
                    maxItems: 128
                    type: array
                    x-kubernetes-list-type: atomic
                  omittedFlows:
                    description: The number of flows that were seen and are not listed.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  overflowTime:
                    description: >-
                      When a pod last had no room for a flow in its table. The list may then be
                      incomplete.
                    format: date-time
                    type: string
                  sinceTime:
                    description: Since when every workload has been observed.
                    format: date-time
                    type: string
                  unobservedPods:
                    description: The number of member pods that do not report their flows.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  updateTime:
                    description: When this list was made.
                    format: date-time
                    type: string
                required:
                - sinceTime
                - updateTime
                type: object
              migration:
                description: The step of the pods under a rule between members, if the group has `migration`.
                properties:
                  failure:
                    description: The failure that holds the migration, or that rolled it back.
                    maxLength: 8192
                    type: string
                  from:
                    description: >-
                      A step of a migration. Two pods use the lower one of their steps with each
                      other.
                    enum:
                    - InboundOnly
                    - InboundOptional
                    - Bidirectional
                    - Strict
                    type: string
                  lastHandledRetry:
                    description: |-
                      A hash of the annotation `getvpn.dev/retry-requested-at` at the time of a rollback. The migration starts again when the
                      annotation changes.
                    maxLength: 64
                    type: string
                  sinceTime:
                    description: When the current step started.
                    format: date-time
                    type: string
                  step:
                    description: |-
                      The current step. `InboundOnly`: members send unencrypted. `InboundOptional`: they encrypt, and still accept unencrypted
                      packets. `Bidirectional`: they drop those. `Strict`: they also refuse connections from outsiders.
                    enum:
                    - InboundOnly
                    - InboundOptional
                    - Bidirectional
                    - Strict
                    type: string
                  waitingFor:
                    description: What the migration waits for.
                    maxLength: 8192
                    type: string
                required:
                - sinceTime
                - step
                type: object
              observedGeneration:
                description: "`metadata.generation` this status was computed for; -1 before the first time."
                format: int64
                maximum: 9007199254740991
                minimum: -1
                type: integer
              pods:
                description: "The pods: which, where, and how many."
                properties:
                  addresses:
                    description: >-
                      Addresses of the pods that take part now, in the order of their names; of more
                      than 64 pods the first 64.
                    items:
                      maxLength: 45
                      type: string
                    maxItems: 64
                    type: array
                    x-kubernetes-list-type: atomic
                  failClosedActive:
                    description: Pods that block traffic because they have no keys.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  injected:
                    description: Pods with a sidecar.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  outdated:
                    description: Pods with an older sidecar.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  registered:
                    description: Pods that hold the current keys.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  selector:
                    description: |-
                      `spec.podSelector` as kubectl writes it, such as `app=phone`; empty for all pods. Absent when pods name the
                      GroupMember themselves.
                    maxLength: 8192
                    type: string
                  summary:
                    description: Registered of injected, such as `11/12`.
                    maxLength: 32
                    type: string
                type: object
              unhealthy:
                description: Some of the pods that are not in order.
                items:
                  description: A pod that is not in order.
                  properties:
                    podName:
                      description: Name of the pod.
                      maxLength: 253
                      type: string
                    reason:
                      description: Why, in one CamelCase word.
                      maxLength: 1024
                      type: string
                    sinceTime:
                      description: Since when.
                      format: date-time
                      type: string
                  required:
                  - podName
                  - reason
                  type: object
                maxItems: 10
                type: array
                x-kubernetes-list-map-keys:
                - podName
                x-kubernetes-list-type: map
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
