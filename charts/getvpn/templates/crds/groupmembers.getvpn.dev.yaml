{{- /* Generated from crds/generated/groupmembers.getvpn.dev.yaml by `cargo xtask generate`. Do not edit. */}}
{{- if .Values.crds.enabled }}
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
    - description: Whether every pod is healthy
      jsonPath: .status.conditions[?(@.type=='Ready')].status
      name: Ready
      type: string
    - description: Registered and injected pods
      jsonPath: .status.pods.summary
      name: Registered
      type: string
    - description: Whether the pods send encrypted traffic
      jsonPath: .spec.direction
      name: Direction
      type: string
    - description: Handling of traffic while there are no keys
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
    - description: Reason of the Ready condition
      jsonPath: .status.conditions[?(@.type=='Ready')].reason
      name: Reason
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          A GroupMember makes a set of pods members of a GetVpnGroup. It specifies the
          protected interfaces, the flows that stay unencrypted, and the handling of traffic
          while there are no keys.
        properties:
          apiVersion:
            description: "API version of this object: `getvpn.dev/v1alpha1`."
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
            description: Desired state.
            properties:
              activeOutsiders:
                description: |-
                  What `outsiders: Deny` does during a migration about outsiders that still connect. `Wait`: it
                  takes effect once none has for `migration.holdSeconds`. `Cut`: it takes effect regardless.
                enum:
                - Wait
                - Cut
                type: string
              activePlaintext:
                description: |-
                  What a stricter `outgoingPlaintext` does about flows that it would drop. `Wait`: it takes
                  effect once there has been none for five minutes. `Cut`: it takes effect regardless.
                enum:
                - Wait
                - Cut
                type: string
              bypass:
                description: |-
                  Flows that this member leaves unencrypted even though the group's rules encrypt them. The
                  peer members must bypass the same flows. Bypass flows are evaluated before the group's
                  rules.
                items:
                  description: >-
                    A flow that stays unencrypted. Omitted fields match anything. Return traffic
                    also matches.
                  properties:
                    action:
                      description: |-
                        Optional action. The only supported value is `Deny`. As in a crypto ACL, it means "do not
                        encrypt", not "drop".
                      enum:
                      - Deny
                      - Permit
                      type: string
                      x-kubernetes-validations:
                      - message: "may not be 'Permit': a GroupMember can only exempt flows from encryption, because key servers generate no keys for them; write a rule with `action` 'Permit' in a SecurityAssociation"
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
                      description: |-
                        IP protocol number, for protocols that `protocol` does not list. May be set only when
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
                  Unencrypted flows to and from non-member pods, such as an ingress controller. You select the
                  pods by label, and the operator resolves their addresses. These flows are evaluated after
                  the `bypass` list. Not supported for gateways and VMs.
                items:
                  description: |-
                    A flow that stays unencrypted between the member and a set of non-member pods. The operator
                    tracks the addresses of those pods.
                  properties:
                    destinationPorts:
                      description: |-
                        The selected pods' ports, which the member connects to. Defaults to any port. Only for TCP
                        and UDP.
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
                      description: >-
                        Selects the namespaces of the peer pods. Defaults to the GroupMember's own
                        namespace.
                      properties:
                        matchExpressions:
                          description: Additional set-based label requirements.
                          items:
                            description: A requirement on one label.
                            properties:
                              key:
                                description: The label key.
                                maxLength: 317
                                minLength: 1
                                type: string
                              operator:
                                description: |-
                                  Operator of the requirement. `In`: the label's value is in `values`. `NotIn`: the label is
                                  absent or its value is not in `values`. `Exists`: the label is present. `DoesNotExist`: the
                                  label is absent.
                                enum:
                                - In
                                - NotIn
                                - Exists
                                - DoesNotExist
                                type: string
                              values:
                                description: Label values for the `In` and `NotIn` operators.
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
                          description: Labels that must be present with exactly these values.
                          maxProperties: 16
                          type: object
                      type: object
                      x-kubernetes-validations:
                      - message: must name at least one label
                        rule: >-
                          (has(self.matchLabels) && size(self.matchLabels) > 0) ||
                          has(self.matchExpressions)
                    podSelector:
                      description: Selects the peer pods. Defaults to all pods in the selected namespaces.
                      properties:
                        matchExpressions:
                          description: Additional set-based label requirements.
                          items:
                            description: A requirement on one label.
                            properties:
                              key:
                                description: The label key.
                                maxLength: 317
                                minLength: 1
                                type: string
                              operator:
                                description: |-
                                  Operator of the requirement. `In`: the label's value is in `values`. `NotIn`: the label is
                                  absent or its value is not in `values`. `Exists`: the label is present. `DoesNotExist`: the
                                  label is absent.
                                enum:
                                - In
                                - NotIn
                                - Exists
                                - DoesNotExist
                                type: string
                              values:
                                description: Label values for the `In` and `NotIn` operators.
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
                          description: Labels that must be present with exactly these values.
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
                      description: |-
                        The member's ports, which the selected pods connect to. Defaults to any port. Only for TCP
                        and UDP.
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
                  Encryption direction of the pods. `Inherit`: use the group's direction. `Bidirectional`:
                  send and accept encrypted traffic. `InboundOnly`: accept encrypted traffic, but send
                  plaintext. `InboundOptional`: send encrypted traffic, but also accept plaintext. If the
                  group sets `migration` and has a `between: Members` rule, the operator rolls out changes to
                  this field in steps.
                enum:
                - Inherit
                - Bidirectional
                - InboundOnly
                - InboundOptional
                type: string
              failClosed:
                description: |-
                  Traffic that is allowed unencrypted before the first registration. May be set only when
                  `failureMode` is 'FailClosed'.
                properties:
                  allowClear:
                    description: Flows that are allowed unencrypted before the first registration.
                    items:
                      description: >-
                        A flow that stays unencrypted. Omitted fields match anything. Return traffic
                        also matches.
                      properties:
                        action:
                          description: |-
                            Optional action. The only supported value is `Deny`. As in a crypto ACL, it means "do not
                            encrypt", not "drop".
                          enum:
                          - Deny
                          - Permit
                          type: string
                          x-kubernetes-validations:
                          - message: "may not be 'Permit': a GroupMember can only exempt flows from encryption, because key servers generate no keys for them; write a rule with `action` 'Permit' in a SecurityAssociation"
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
                          description: |-
                            IP protocol number, for protocols that `protocol` does not list. May be set only when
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
                    description: |-
                      Whether the flows in `bypass` are also allowed before the first registration: `Include` or
                      `Exclude`.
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
                      Predefined exceptions for traffic that a member needs at startup. `KubeletProbes`: probes from
                      the node. `ClusterDNS`: name resolution. `KubernetesAPI`: requests to the API server.
                      `RegistrationTransit`: registrations that a gateway forwards for other members. The
                      destination must be one of the gateway's key servers. Gateways and VMs can add two more.
                      `RoutingProtocols`: BGP, OSPF, RIP, BFD and VRRP with neighbours on a protected link.
                      `NetworkTime`: NTP and NTS, only until the first registration.
                    items:
                      description: A predefined exception for traffic that a pod needs at startup.
                      enum:
                      - KubeletProbes
                      - ClusterDNS
                      - KubernetesAPI
                      - RegistrationTransit
                      - RoutingProtocols
                      - NetworkTime
                      type: string
                    maxItems: 6
                    type: array
                    x-kubernetes-list-type: set
                type: object
              failureMode:
                default: FailClosed
                description: |-
                  Handling of protected traffic while the member has no keys. `FailClosed`: the traffic is
                  dropped. `FailOpen`: the traffic is sent unencrypted until the first registration.
                enum:
                - FailClosed
                - FailOpen
                type: string
              groupRef:
                description: |-
                  The group to join. It cannot be changed. A pod may join several groups through several
                  GroupMembers.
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
              host:
                description: >-
                  Makes a gateway or VM a member, instead of pods. `kubectl getvpn member add`
                  sets this field.
                properties:
                  addresses:
                    description: |-
                      The host's own addresses, each as a `/32` or `/128`, and the networks behind it. They must
                      not overlap with pods, nodes, Services or other hosts. Two gateways may list the same
                      network.
                    items:
                      maxLength: 43
                      minLength: 1
                      type: string
                      x-kubernetes-validations:
                      - message: must be a CIDR without host bits, for example '10.0.0.0/8'
                        rule: isCIDR(self) && cidr(self) in [cidr(self).masked()]
                    maxItems: 32
                    minItems: 1
                    type: array
                    x-kubernetes-list-type: set
                  certificateSeconds:
                    default: 604800
                    description: |-
                      Maximum lifetime of the host's certificates, in seconds. The host renews a certificate after
                      a third of its lifetime.
                    format: int32
                    maximum: 604800
                    minimum: 30
                    type: integer
                  podNetworks:
                    description: |-
                      The networks from which the cluster's pods get their addresses. While the host cannot reach
                      the operator, it opens no unencrypted connection into them.
                    items:
                      maxLength: 43
                      minLength: 1
                      type: string
                      x-kubernetes-validations:
                      - message: must be a CIDR without host bits, for example '10.0.0.0/8'
                        rule: isCIDR(self) && cidr(self) in [cidr(self).masked()]
                    maxItems: 16
                    minItems: 1
                    type: array
                    x-kubernetes-list-type: set
                  token:
                    description: >-
                      The token with which one host can join. Changing its hash evicts the host that
                      has joined.
                    properties:
                      expiryTime:
                        description: >-
                          Time after which no host can join with the token. A host that has joined is not
                          affected.
                        format: date-time
                        type: string
                      sha256:
                        description: SHA-256 of the token's secret, in hexadecimal.
                        maxLength: 64
                        minLength: 64
                        type: string
                        x-kubernetes-validations:
                        - message: must consist of lower-case hexadecimal digits
                          rule: self.matches('^[0-9a-f]*$')
                    required:
                    - expiryTime
                    - sha256
                    type: object
                required:
                - addresses
                - podNetworks
                - token
                type: object
              interfaces:
                default:
                - eth0
                description: |-
                  Network interfaces whose traffic is protected. With `host`, the default stands for the
                  interfaces that had the host's addresses when it joined.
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
                description: |-
                  Order in which this member tries the key servers, as a list of ordinals. Defaults to the
                  group's order.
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
                  Interface that provides the source address for registration. Required if `interfaces` has
                  more than one entry. By default, the routing table selects the source address. This field
                  does not change the egress interface. The network must be able to route responses to the
                  source address.
                maxLength: 15
                minLength: 1
                type: string
              natTraversal:
                default: Auto
                description: |-
                  Whether registration switches to UDP port 4500 for NAT traversal. `Auto`: switch if a NAT is
                  detected or the member connects through the key servers' Service. `Required`: always switch.
                  `Disabled`: never switch. A change takes effect at the next registration.
                enum:
                - Auto
                - Required
                - Disabled
                type: string
              networkPolicies:
                default: Ignore
                description: |-
                  Whether the member enforces its pod's NetworkPolicies on encrypted traffic. `Ignore`: the
                  member does not enforce them, and the cluster network sees only ESP. `Enforce`: the member
                  enforces them per connection, whether or not the cluster network also does. Not supported
                  for gateways and VMs.
                enum:
                - Ignore
                - Enforce
                type: string
              onDeletion:
                description: |-
                  What deleting the GroupMember does to its pods. With 'KeepEncrypting', they keep their keys
                  and their configuration. With 'Unprotect', the deletion waits until the operator has taken
                  them out of the group, in steps and without loss. Their traffic is then unencrypted.
                enum:
                - KeepEncrypting
                - Unprotect
                type: string
              outgoingPlaintext:
                description: |-
                  Where pods may open connections without encryption. `Allow`: to everything that is not a
                  member. `Deny`: only under `failClosed.presets`, `bypass`, `bypassPods` or a rule with
                  `action: Deny`; everything else is encrypted or dropped. `AllowPublic`: like `Deny`, but also
                  to public addresses. Responses to allowed callers pass. The group needs a `between: Members`
                  rule, and `migration` to rehearse a change. The condition PlaintextForbidden says when it is
                  in effect. Not supported for gateways and VMs.
                enum:
                - Allow
                - AllowPublic
                - Deny
                type: string
              outsiders:
                default: Allow
                description: |-
                  Whether pods accept inbound connections from non-members. `Allow`: pods accept them
                  unencrypted. `Deny`: pods reject them, provided that the group has a `between: Members`
                  rule. This field never restricts outbound connections, or traffic that is exempt from
                  encryption (`failClosed.presets`, `bypass`, `bypassPods` or a rule with `action: Deny`).
                enum:
                - Allow
                - Deny
                type: string
              placement:
                default: Sidecar
                description: |-
                  Location of a pod's member process. `Sidecar`: it runs as a container in the pod. `Node`:
                  the node agent runs it, so the pod needs no privileges and can meet the `restricted` Pod
                  Security Standard. Set the Helm value `nodeAgent.enabled` to install the node agents. A
                  change applies only to new pods.
                enum:
                - Sidecar
                - Node
                type: string
              podSelector:
                description: |-
                  Selects the member pods by label. If absent, pods opt in by listing this GroupMember in
                  their `getvpn.dev/group-members` annotation.
                properties:
                  matchExpressions:
                    description: Set-based requirements that a pod's labels must also meet.
                    items:
                      description: A requirement on one label.
                      properties:
                        key:
                          description: The label key.
                          maxLength: 317
                          minLength: 1
                          type: string
                        operator:
                          description: |-
                            Operator of the requirement. `In`: the label's value is in `values`. `NotIn`: the label is
                            absent or its value is not in `values`. `Exists`: the label is present. `DoesNotExist`: the
                            label is absent.
                          enum:
                          - In
                          - NotIn
                          - Exists
                          - DoesNotExist
                          type: string
                        values:
                          description: Label values for the `In` and `NotIn` operators.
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
                    type: array
                    x-kubernetes-list-type: atomic
                  matchLabels:
                    additionalProperties:
                      maxLength: 1024
                      type: string
                    description: Labels that a pod must have. All labels must match.
                    maxProperties: 16
                    type: object
                type: object
                x-kubernetes-map-type: atomic
              rehearsal:
                description: |-
                  If `Enabled`, a migration that has not begun to encrypt stays at `InboundOnly`, and the
                  `Migrated` condition reports what encryption would break. Likewise, a stricter
                  `outgoingPlaintext` is only rehearsed.
                enum:
                - Disabled
                - Enabled
                type: string
              sidecar:
                default:
                  logLevel: Info
                  mtuBytes: 0
                  packetQueues: 1
                description: Settings of the sidecar container.
                properties:
                  logLevel:
                    default: Info
                    description: "Log level of the member: `Error`, `Warn`, `Info`, `Debug` or `Trace`."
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
                      Maximum size of an encrypted packet in bytes; 0 uses the MTU of the network
                      interface.
                    format: int32
                    maximum: 9000
                    minimum: 0
                    type: integer
                  packetQueues:
                    default: 1
                    description: |-
                      Number of packet queues: 1, 2, 4, 8 or 16. Each queue has an inbound and an outbound thread.
                      More queues help if the member has many peers and more than two CPUs. Half the number of
                      CPUs works best. A change takes effect when the member starts.
                    format: int32
                    maximum: 16
                    minimum: 1
                    type: integer
                    x-kubernetes-validations:
                    - message: must be 1, 2, 4, 8 or 16
                      rule: self in [1, 2, 4, 8, 16]
                  resources:
                    description: |-
                      Resource requests and limits. The default requests are 50m of `cpu` and 32Mi of `memory`.
                      Request more for members with heavy traffic, because packets that wait too long for the CPU
                      are dropped.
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
                          Requests by resource name: `cpu`, `memory`, `ephemeral-storage`. Values are quantities
                          written as strings, such as `500m` or `128Mi`.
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
            - fieldPath: .host
              message: may not be set with `podSelector` or `bypassPods`
              rule: "!has(self.host) || !(has(self.podSelector) || has(self.bypassPods))"
            - fieldPath: .outgoingPlaintext
              message: must be 'Allow' with `host`, or when `failureMode` is 'FailOpen'
              rule: "!has(self.outgoingPlaintext) || self.outgoingPlaintext == 'Allow' || (!has(self.host) && self.failureMode == 'FailClosed')"
            - fieldPath: .host
              message: may not be added to or removed from an existing GroupMember; delete it first
              rule: has(self.host) == has(oldSelf.host)
          status:
            default:
              observedGeneration: -1
            description: Observed state. Written only by the operator.
            properties:
              conditions:
                description: |-
                  Conditions of the GroupMember: Ready, InjectionAllowed, Registered, PolicyInSync and
                  VersionCurrent. Present only while true: SidecarTooOld, MulticastUnavailable,
                  TrafficInClear, NoMatchingPods, Gateway, PluginPolicies, PlaintextSent, PlaintextDropped,
                  PlaintextAfterReboot, KernelFeatureMissing, Leaving, Degraded.
                  Present only if the group sets `spec.migration`: Migrated, Paused. Present only if outgoing
                  plaintext is to be limited: PlaintextForbidden.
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
              exposure:
                description: |-
                  Report of the pods' unencrypted traffic. Present only if the group has a `between: Members`
                  rule. Run `kubectl getvpn exposure` to see names instead of addresses.
                properties:
                  flows:
                    description: |-
                      The unencrypted flows. If the list must be truncated, connections from non-members are kept
                      first.
                    items:
                      description: >-
                        Unencrypted connections of a workload, aggregated by peer address and server
                        port.
                      properties:
                        direction:
                          description: "`Inbound`: the peer opened the connections. `Outbound`: the workload opened them."
                          enum:
                          - Inbound
                          - Outbound
                          type: string
                        lastSeenTime:
                          description: >-
                            Time of the client's most recent packet. The client is the side that opened the
                            connections.
                          format: date-time
                          type: string
                        peer:
                          description: The peer's IP address.
                          maxLength: 45
                          type: string
                        port:
                          description: The server's port, or 0 for a protocol without ports.
                          format: int32
                          maximum: 65535
                          minimum: 0
                          type: integer
                        protocolNumber:
                          description: The IP protocol number.
                          format: int32
                          maximum: 255
                          minimum: 0
                          type: integer
                        reason:
                          description: |-
                            The reason why the flow is not encrypted. `Outsider`: the peer is not a member. `Refused`:
                            `outsiders: Deny` or `outgoingPlaintext` blocks the flow. `Migrating`: the pod or its peer
                            is still migrating to encryption. `NoRule`: the peer is a member, but no rule matches.
                            `Exception`: the flow is exempted by a preset (such as `ClusterDNS`), a bypass entry or a
                            `Deny` rule.
                          enum:
                          - Outsider
                          - Refused
                          - Migrating
                          - NoRule
                          - Exception
                          type: string
                        workload:
                          description: The name of the workload, or of the pod if no workload owns it.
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
                    description: The number of observed flows that are omitted from the list.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  overflowTime:
                    description: |-
                      Time at which a pod last failed to record a flow because its flow table was full. If this is
                      set, the list of flows may be incomplete.
                    format: date-time
                    type: string
                  sinceTime:
                    description: Start of the period that this report covers for every workload.
                    format: date-time
                    type: string
                  unobservedPods:
                    description: The number of member pods that do not report their flows.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  updateTime:
                    description: Time at which the list of flows was last updated.
                    format: date-time
                    type: string
                required:
                - sinceTime
                - updateTime
                type: object
              health:
                description: What is wrong, with remedies. Absent with an earlier operator.
                properties:
                  expireTime:
                    description: >-
                      A working operator renews the list before this time. Afterwards, it says
                      nothing.
                    format: date-time
                    type: string
                  problems:
                    description: The problems, the most urgent first.
                    items:
                      description: A problem and its remedy.
                      properties:
                        deadlineTime:
                          description: When traffic stops, unless the problem is solved.
                          format: date-time
                          type: string
                        message:
                          description: What is wrong.
                          maxLength: 8192
                          type: string
                        object:
                          description: The affected object, as `KIND/NAME`.
                          maxLength: 320
                          type: string
                        reason:
                          description: A stable identifier of the cause.
                          maxLength: 1024
                          type: string
                        remedy:
                          description: What to do about it.
                          maxLength: 2048
                          type: string
                        severity:
                          description: |-
                            `Error`: traffic is dropped or unencrypted, now or soon. `Warning`: something else needs
                            attention. `Note`: advice, or something that may be intended or has ended.
                          enum:
                          - Error
                          - Warning
                          - Note
                          type: string
                        sinceTime:
                          description: When it began, as far as is known.
                          format: date-time
                          type: string
                      required:
                      - message
                      - object
                      - reason
                      - remedy
                      - severity
                      type: object
                    maxItems: 64
                    type: array
                    x-kubernetes-list-type: atomic
                required:
                - expireTime
                type: object
              host:
                description: State of the gateway or VM. Present only with `spec.host`.
                properties:
                  addresses:
                    description: The last value of `spec.host.addresses` that the operator accepted.
                    items:
                      maxLength: 43
                      minLength: 1
                      type: string
                      x-kubernetes-validations:
                      - message: must be a CIDR without host bits, for example '10.0.0.0/8'
                        rule: isCIDR(self) && cidr(self) in [cidr(self).masked()]
                    maxItems: 32
                    type: array
                    x-kubernetes-list-type: atomic
                  joinTime:
                    description: |-
                      Time at which the host first had keys. Since then, members treat `addresses` as a member's,
                      also while the host is off.
                    format: date-time
                    type: string
                  version:
                    description: Version of `gm-sidecar` on the host.
                    maxLength: 64
                    type: string
                type: object
              leaving:
                description: How far the pods of a GroupMember have left their group.
                enum:
                - Waiting
                - StoppingEncryption
                - RemovingMembers
                - Left
                type: string
              migration:
                description: |-
                  Progress of the pods' migration to encryption. Covers pod-to-pod traffic (rules with
                  `between: Members`). Present only if the group sets `spec.migration`.
                properties:
                  failure:
                    description: The failure that is blocking the migration or that caused a rollback.
                    maxLength: 8192
                    type: string
                  from:
                    description: |-
                      A step in the rollout of encryption, in order from plaintext to fully encrypted. Two pods at
                      different steps communicate as if both were at the earlier step.
                    enum:
                    - InboundOnly
                    - InboundOptional
                    - Bidirectional
                    - Strict
                    type: string
                  heldBack:
                    description: |-
                      Other namespaces with which a GroupMember's traffic stays at an earlier step, because the
                      next one would drop packets. The migration is not complete while there are any.
                    items:
                      description: |-
                        The progress of the traffic with one other namespace. It advances by itself once the cause is
                        gone.
                      properties:
                        cause:
                          description: What prevents the next step. Absent once nothing does.
                          maxLength: 2048
                          type: string
                        namespace:
                          description: Name of the other namespace.
                          maxLength: 63
                          type: string
                        sinceTime:
                          description: Time at which the step began, or the cause appeared or disappeared.
                          format: date-time
                          type: string
                        step:
                          description: The step that applies between the two namespaces.
                          enum:
                          - InboundOnly
                          - InboundOptional
                          - Bidirectional
                          - Strict
                          type: string
                      required:
                      - namespace
                      - sinceTime
                      - step
                      type: object
                    maxItems: 100
                    type: array
                    x-kubernetes-list-type: atomic
                  lastHandledRetry:
                    description: |-
                      Hash of the `getvpn.dev/retry-requested-at` annotation, recorded when the migration was
                      rolled back. Users request a retry by changing the annotation, which the operator detects by
                      comparing it with this hash.
                    maxLength: 64
                    type: string
                  sinceTime:
                    description: Start time of the current step.
                    format: date-time
                    type: string
                  step:
                    description: |-
                      The current migration step. `InboundOnly`: members send plaintext. `InboundOptional`:
                      members encrypt but still accept unencrypted packets. `Bidirectional`: members drop
                      unencrypted packets. `Strict`: members also reject connections from non-members.
                    enum:
                    - InboundOnly
                    - InboundOptional
                    - Bidirectional
                    - Strict
                    type: string
                  unstablePods:
                    description: |-
                      Pods that were not reliably ready before they began to encrypt. Their readiness cannot fail
                      the migration.
                    items:
                      maxLength: 253
                      type: string
                    maxItems: 200
                    type: array
                    x-kubernetes-list-type: atomic
                  waitingFor:
                    description: Description of what must happen before the next migration step.
                    maxLength: 8192
                    type: string
                  waitingReason:
                    description: Why a migration waits for the user.
                    enum:
                    - Paused
                    - RehearsalPassed
                    - RehearsalFailed
                    type: string
                required:
                - sinceTime
                - step
                type: object
              networkPolicies:
                description: Whether a member enforces NetworkPolicies.
                enum:
                - Ignore
                - Enforce
                type: string
              observedGeneration:
                description: >-
                  The `metadata.generation` this status was computed for; -1 before the first
                  reconciliation.
                format: int64
                maximum: 9007199254740991
                minimum: -1
                type: integer
              outgoingPlaintext:
                description: |-
                  The limit that the pods are told to enforce, once it has passed its rehearsal. Absent for
                  `Allow`.
                enum:
                - Allow
                - AllowPublic
                - Deny
                type: string
              outsiders:
                description: |-
                  `Deny` while the members are told to refuse outsiders, by `spec.outsiders` or by the group's
                  `minimum`. Absent for `Allow`.
                enum:
                - Allow
                - Deny
                type: string
              pods:
                description: Selector, addresses and counts of the member pods.
                properties:
                  addresses:
                    description: >-
                      Addresses of the current member pods, sorted by pod name and limited to the
                      first 64.
                    items:
                      maxLength: 45
                      type: string
                    maxItems: 64
                    type: array
                    x-kubernetes-list-type: atomic
                  failClosedActive:
                    description: Number of pods that block traffic because they have no keys.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  injected:
                    description: Number of pods with a sidecar.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  outdated:
                    description: Number of pods that run an outdated sidecar version.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  registered:
                    description: Number of pods that hold the current keys.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  selector:
                    description: |-
                      The pod selector in kubectl syntax, such as `app=phone`. Empty if `spec.podSelector` matches
                      all pods. Absent if pods opt in by annotation.
                    maxLength: 8192
                    type: string
                  summary:
                    description: Number of registered pods out of all pods with a sidecar, such as `11/12`.
                    maxLength: 32
                    type: string
                type: object
              traffic:
                description: |-
                  Who talks to whom, and whether it is encrypted. Present only if the group has a
                  `between: Members` rule. `kubectl getvpn edges` shows it.
                properties:
                  edges:
                    description: The traffic of each workload with each peer.
                    items:
                      description: >-
                        The connections of a workload with one peer and server port that are treated
                        alike.
                      properties:
                        bytes:
                          description: The size of the IP packets in both directions, before encryption.
                          format: int64
                          maximum: 9007199254740991
                          minimum: 0
                          type: integer
                        direction:
                          description: "`Inbound`: the peer opened the connections. `Outbound`: the workload opened them."
                          enum:
                          - Inbound
                          - Outbound
                          type: string
                        dropReason:
                          description: |-
                            Why the member dropped the packets, if `PlaintextRefused` stands for another reason than
                            that they arrived unencrypted. It is a label of the member's drop metrics.
                          maxLength: 63
                          type: string
                        exception:
                          description: The preset, bypass or Deny rule that exempts the traffic.
                          maxLength: 400
                          type: string
                        keying:
                          description: "`Pairs` if the member encrypted the traffic with pair keys."
                          enum:
                          - Group
                          - Pairs
                          type: string
                        peer:
                          description: The peer's `NAMESPACE/NAME` or address. Empty for `Node` and `Overflow`.
                          maxLength: 317
                          type: string
                        peerKind:
                          description: |-
                            The kind of peer: `Workload`, `Host`, `Service`, `Node`, `Address`, or `Overflow` for the
                            peers that did not fit into a table.
                          enum:
                          - Workload
                          - Host
                          - Service
                          - Node
                          - Address
                          - Overflow
                          type: string
                        port:
                          description: >-
                            The server's port. 0 if there is none, and for the sum of a peer's further
                            ports.
                          format: int32
                          maximum: 65535
                          minimum: 0
                          type: integer
                        protocolNumber:
                          description: The IP protocol number, or 0 if it is unknown.
                          format: int32
                          maximum: 255
                          minimum: 0
                          type: integer
                        relation:
                          description: How plaintext relates to the pods that GroupMembers select.
                          enum:
                          - InScope
                          - Multicast
                          - Border
                          type: string
                        treatment:
                          description: |-
                            `Encrypted`; plaintext because of `Exception`, `Outsider`, `Migrating`, `NoRule` or
                            `Unclassified`; or dropped because of `OutsiderRefused`, `PlaintextRefused` or `NetworkPolicy`.
                          enum:
                          - NoRule
                          - Migrating
                          - Outsider
                          - Unclassified
                          - OutsiderRefused
                          - PlaintextRefused
                          - NetworkPolicy
                          - Exception
                          - Encrypted
                          type: string
                        workload:
                          description: >-
                            The name of the workload or host. Empty for the sum of the edges that did not
                            fit.
                          maxLength: 253
                          type: string
                      required:
                      - bytes
                      - direction
                      - peer
                      - peerKind
                      - port
                      - protocolNumber
                      - treatment
                      - workload
                      type: object
                    maxItems: 1024
                    type: array
                    x-kubernetes-list-type: atomic
                  evidence:
                    description: What the verdict of `kubectl getvpn report` rests on.
                    properties:
                      hostNetwork:
                        description: The running pods that match the selector, but use the node's network.
                        items:
                          maxLength: 253
                          type: string
                        maxItems: 16
                        type: array
                        x-kubernetes-list-type: atomic
                      leftOut:
                        description: The selected pods that ran without a member.
                        items:
                          description: Something that keeps the verdict from being "yes".
                          properties:
                            exception:
                              description: The preset, bypass or Deny rule that exempts the traffic.
                              maxLength: 400
                              type: string
                            lastTime:
                              description: When it last applied.
                              format: date-time
                              type: string
                            name:
                              description: The name of the pod, workload or host.
                              maxLength: 253
                              type: string
                            peer:
                              description: >-
                                The `NAMESPACE/NAME` or address of the other end of the plaintext, if it is
                                known.
                              maxLength: 317
                              type: string
                            treatment:
                              description: What happened to packets, and why.
                              enum:
                              - NoRule
                              - Migrating
                              - Outsider
                              - Unclassified
                              - OutsiderRefused
                              - PlaintextRefused
                              - NetworkPolicy
                              - Exception
                              - Encrypted
                              type: string
                          required:
                          - lastTime
                          - name
                          type: object
                        maxItems: 16
                        type: array
                        x-kubernetes-list-type: atomic
                      missing:
                        description: The members whose counts are late, lost or incomplete.
                        items:
                          description: Something that keeps the verdict from being "yes".
                          properties:
                            exception:
                              description: The preset, bypass or Deny rule that exempts the traffic.
                              maxLength: 400
                              type: string
                            lastTime:
                              description: When it last applied.
                              format: date-time
                              type: string
                            name:
                              description: The name of the pod, workload or host.
                              maxLength: 253
                              type: string
                            peer:
                              description: >-
                                The `NAMESPACE/NAME` or address of the other end of the plaintext, if it is
                                known.
                              maxLength: 317
                              type: string
                            treatment:
                              description: What happened to packets, and why.
                              enum:
                              - NoRule
                              - Migrating
                              - Outsider
                              - Unclassified
                              - OutsiderRefused
                              - PlaintextRefused
                              - NetworkPolicy
                              - Exception
                              - Encrypted
                              type: string
                          required:
                          - lastTime
                          - name
                          type: object
                        maxItems: 16
                        type: array
                        x-kubernetes-list-type: atomic
                      optedOut:
                        description: The running pods that match the selector, but have opted out.
                        items:
                          maxLength: 253
                          type: string
                        maxItems: 16
                        type: array
                        x-kubernetes-list-type: atomic
                      plaintext:
                        description: The workloads that exchanged plaintext with a selected pod or a joined host.
                        items:
                          description: Something that keeps the verdict from being "yes".
                          properties:
                            exception:
                              description: The preset, bypass or Deny rule that exempts the traffic.
                              maxLength: 400
                              type: string
                            lastTime:
                              description: When it last applied.
                              format: date-time
                              type: string
                            name:
                              description: The name of the pod, workload or host.
                              maxLength: 253
                              type: string
                            peer:
                              description: >-
                                The `NAMESPACE/NAME` or address of the other end of the plaintext, if it is
                                known.
                              maxLength: 317
                              type: string
                            treatment:
                              description: What happened to packets, and why.
                              enum:
                              - NoRule
                              - Migrating
                              - Outsider
                              - Unclassified
                              - OutsiderRefused
                              - PlaintextRefused
                              - NetworkPolicy
                              - Exception
                              - Encrypted
                              type: string
                          required:
                          - lastTime
                          - name
                          type: object
                        maxItems: 16
                        type: array
                        x-kubernetes-list-type: atomic
                      sinceTime:
                        description: >-
                          Earlier findings are not listed. A change of the operator's leader does not
                          move this time.
                        format: date-time
                        type: string
                      untilTime:
                        description: >-
                          The time up to which all members have sent their counts, except those in
                          `missing`.
                        format: date-time
                        type: string
                      versions:
                        description: The versions that the running members report.
                        items:
                          description: The number of members that run one version.
                          properties:
                            members:
                              description: The number of members.
                              format: int32
                              maximum: 2147483647
                              minimum: 0
                              type: integer
                            version:
                              description: The version.
                              maxLength: 64
                              type: string
                          required:
                          - members
                          - version
                          type: object
                        maxItems: 16
                        type: array
                        x-kubernetes-list-type: atomic
                    required:
                    - sinceTime
                    - untilTime
                    type: object
                  reporting:
                    description: The number of running members that report their traffic.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  silent:
                    description: The number of members whose traffic is missing.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  silentNames:
                    description: The names of the first of those members.
                    items:
                      maxLength: 253
                      type: string
                    maxItems: 64
                    type: array
                    x-kubernetes-list-type: atomic
                  sinceTime:
                    description: |-
                      Start of the period: at most an hour ago, and not before the operator's last change of
                      leader or the last step of a migration.
                    format: date-time
                    type: string
                  updateTime:
                    description: End of the period.
                    format: date-time
                    type: string
                required:
                - reporting
                - silent
                - sinceTime
                - updateTime
                type: object
              unhealthy:
                description: A sample of the unhealthy pods.
                items:
                  description: An unhealthy member pod.
                  properties:
                    podName:
                      description: Name of the pod.
                      maxLength: 253
                      type: string
                    reason:
                      description: CamelCase reason why the pod is unhealthy.
                      maxLength: 1024
                      type: string
                    sinceTime:
                      description: Time at which the pod became unhealthy.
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
{{- end }}
