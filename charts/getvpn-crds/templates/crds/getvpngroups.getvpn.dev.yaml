{{- /* Generated from crds/generated/getvpngroups.getvpn.dev.yaml by `cargo xtask generate`. Do not edit. */}}
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: getvpngroups.getvpn.dev
  {{- include "getvpn.crdMetadata" . | nindent 2 }}
spec:
  group: getvpn.dev
  names:
    categories:
    - getvpn
    kind: GetVpnGroup
    plural: getvpngroups
    shortNames:
    - gvg
    singular: getvpngroup
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - description: Whether the group is fully operational
      jsonPath: .status.conditions[?(@.type=='Ready')].status
      name: Ready
      type: string
    - description: Ready and desired key servers
      jsonPath: .status.keyServers.summary
      name: KeyServers
      type: string
    - description: Key server that generates the keys
      jsonPath: .status.keyServers.primary
      name: Primary
      type: string
    - description: Registered and expected members
      jsonPath: .status.members.summary
      name: Members
      type: string
    - description: Whether members send encrypted traffic
      jsonPath: .spec.direction
      name: Direction
      type: string
    - description: Time since the last rekey
      jsonPath: .status.keys.lastRekeyTime
      name: Last-Rekey
      type: date
    - description: Time since the object was created
      jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - description: Group ID used on the wire
      jsonPath: .spec.groupID
      name: ID
      priority: 1
      type: integer
    - description: Transport of rekey messages
      jsonPath: .spec.rekey.transport
      name: Transport
      priority: 1
      type: string
    - description: Security associations every member holds
      jsonPath: .status.policy.securityAssociations
      name: SAs
      priority: 1
      type: integer
    - description: Current key epoch
      jsonPath: .status.keys.epoch
      name: Epoch
      priority: 1
      type: integer
    - description: Reason of the Ready condition
      jsonPath: .status.conditions[?(@.type=='Ready')].reason
      name: Reason
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          A GetVpnGroup is a group of members that encrypt traffic among themselves with
          shared keys, and the key servers that register them and distribute the keys.
        properties:
          apiVersion:
            description: "API version of this object: `getvpn.dev/v1alpha1`."
            maxLength: 256
            type: string
          kind:
            description: "`GetVpnGroup`."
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
              allowedNamespaces:
                description: |-
                  Additional namespaces whose pods can join the group. A GroupMember in such a namespace must
                  set `groupRef.namespace`. If you remove a namespace, its members are evicted from the group.
                properties:
                  from:
                    default: Same
                    description: |-
                      The namespaces to allow. `Same`: only the group's namespace. `Selector`: the group's
                      namespace, plus those listed in `names` or matched by `selector`. `All`: every namespace.
                    enum:
                    - Same
                    - Selector
                    - All
                    type: string
                  names:
                    description: Names of allowed namespaces.
                    items:
                      maxLength: 63
                      minLength: 1
                      type: string
                    maxItems: 1000
                    type: array
                    x-kubernetes-list-type: set
                    x-kubernetes-validations:
                    - message: must be names of namespaces; to allow all, set `from` to 'All'
                      rule: self.all(name, name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$'))
                  placement:
                    default: Sidecar
                    description: |-
                      Where pods from other namespaces may run their member process, which holds the group's keys.
                      `Node`: only under the node agent (`placement: Node`), so the keys stay out of the pod's
                      containers. `Sidecar`: also in a sidecar. After a change to `Node`, existing sidecars remain
                      members until their certificates expire.
                    enum:
                    - Sidecar
                    - Node
                    type: string
                  selector:
                    description: |-
                      Selects allowed namespaces by label. Any user who can label a namespace can then add it to
                      the group.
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
                type: object
                x-kubernetes-validations:
                - fieldPath: .selector
                  message: "`selector` may be set only when `from` is 'Selector'"
                  rule: self.from == 'Selector' || !has(self.selector)
                - fieldPath: .names
                  message: "`names` may be set only when `from` is 'Selector'"
                  rule: self.from == 'Selector' || !has(self.names)
                - message: "`selector` or `names` must be set when `from` is 'Selector'"
                  rule: self.from != 'Selector' || has(self.selector) || has(self.names)
              authentication:
                default:
                  mode: Certificate
                description: Mutual authentication of members and key servers.
                properties:
                  certificate:
                    description: >-
                      Issuer and lifetime of certificates. May be set only when `mode` is
                      'Certificate'.
                    properties:
                      caSecretRef:
                        description: |-
                          Secret with the CA that issues the certificates of members and key servers, instead of the
                          operator's own. It needs `tls.crt` and `tls.key`, as cert-manager writes them, and the
                          annotation `getvpn.dev/ca-for` with the name of this group.
                        properties:
                          name:
                            description: Name of the Secret, in the same namespace.
                            maxLength: 253
                            minLength: 1
                            type: string
                        required:
                        - name
                        type: object
                      durationSeconds:
                        default: 7776000
                        description: Validity period of a certificate, in seconds.
                        format: int32
                        maximum: 31536000
                        minimum: 3600
                        type: integer
                      expiredMembers:
                        description: |-
                          What happens when a member's certificate expires before the member has re-registered with a
                          new one. `Exclude`: the group is rekeyed without the member, which can rejoin with a valid
                          certificate. `Keep`: the member stays in the group as long as it acknowledges rekeys.
                        enum:
                        - Exclude
                        - Keep
                        type: string
                      issuer:
                        default: Internal
                        description: |-
                          Certificate issuer. `Internal`: the operator. `Secret`: you provide the key servers'
                          certificate, and the operator issues certificates to members in pods. `CertManager` is
                          rejected; use `caSecretRef` instead.
                        enum:
                        - Internal
                        - CertManager
                        - Secret
                        type: string
                      issuerRef:
                        description: The cert-manager issuer. Must be set if and only if `issuer` is 'CertManager'.
                        properties:
                          kind:
                            default: Issuer
                            description: "Kind of the cert-manager issuer: `Issuer` (in the same namespace) or `ClusterIssuer`."
                            enum:
                            - Issuer
                            - ClusterIssuer
                            type: string
                          name:
                            description: Name of the issuer.
                            maxLength: 253
                            minLength: 1
                            type: string
                        required:
                        - name
                        type: object
                      renewBeforeSeconds:
                        default: 2592000
                        description: How long before expiry a certificate is renewed, in seconds.
                        format: int32
                        maximum: 31536000
                        minimum: 300
                        type: integer
                      secretRef:
                        description: |-
                          Secret that holds the key servers' certificate. It must have type `kubernetes.io/tls` and
                          include `ca.crt`. Must be set if and only if `issuer` is 'Secret'.
                        properties:
                          name:
                            description: Name of the Secret, in the same namespace.
                            maxLength: 253
                            minLength: 1
                            type: string
                        required:
                        - name
                        type: object
                    type: object
                    x-kubernetes-validations:
                    - fieldPath: .renewBeforeSeconds
                      message: "`renewBeforeSeconds` must be less than `durationSeconds`"
                      rule: self.renewBeforeSeconds < self.durationSeconds
                    - fieldPath: .secretRef
                      message: "`secretRef` must be set when `issuer` is 'Secret' and may not be set otherwise"
                      rule: (self.issuer == 'Secret') == has(self.secretRef)
                    - fieldPath: .issuerRef
                      message: "`issuerRef` must be set when `issuer` is 'CertManager' and may not be set otherwise"
                      rule: (self.issuer == 'CertManager') == has(self.issuerRef)
                  mode:
                    default: Certificate
                    description: |-
                      Authentication method. `Certificate`: X.509 certificates. `PreSharedKey`: a secret shared by
                      the member and the key server.
                    enum:
                    - Certificate
                    - PreSharedKey
                    type: string
                  preSharedKeySecretRef:
                    description: |-
                      Secret that holds the pre-shared keys. All pods use the entry named `key`. Any other member
                      uses the entry named after its host name or IPv4 address. Must be set if and only if `mode`
                      is 'PreSharedKey'.
                    properties:
                      name:
                        description: Name of the Secret, in the same namespace.
                        maxLength: 253
                        minLength: 1
                        type: string
                    required:
                    - name
                    type: object
                type: object
                x-kubernetes-validations:
                - fieldPath: .preSharedKeySecretRef
                  message: "`preSharedKeySecretRef` must be set when `mode` is 'PreSharedKey' and may not be set otherwise"
                  rule: (self.mode == 'PreSharedKey') == has(self.preSharedKeySecretRef)
                - fieldPath: .certificate
                  message: "`certificate` may be set only when `mode` is 'Certificate'"
                  rule: self.mode == 'Certificate' || !has(self.certificate)
              authorization:
                default:
                  mode: Disabled
                description: Restricts which authenticated members may join this group.
                properties:
                  addresses:
                    description: |-
                      Addresses that members may register from, in any `mode`. This takes the place of a key
                      server's registration interface.
                    items:
                      maxLength: 43
                      minLength: 1
                      type: string
                      x-kubernetes-validations:
                      - message: must be a CIDR without host bits, for example '10.0.0.0/8'
                        rule: isCIDR(self) && cidr(self) in [cidr(self).masked()]
                    maxItems: 64
                    minItems: 1
                    type: array
                    x-kubernetes-list-type: set
                  hostnames:
                    description: |-
                      Domain names that may join when `identity` is `Hostname`; '*' matches any sequence of
                      characters, as in `*.branch.example`.
                    items:
                      maxLength: 253
                      minLength: 1
                      type: string
                    maxItems: 64
                    minItems: 1
                    type: array
                    x-kubernetes-list-type: set
                  mode:
                    default: Disabled
                    description: |-
                      Authorization method. `Disabled`: every authenticated member may join. `Certificate`: the
                      member's certificate must match one of `subjects`. `PreSharedKey`: the member must match
                      `hostnames`, if set. `addresses` applies in addition.
                    enum:
                    - Disabled
                    - Certificate
                    - PreSharedKey
                    type: string
                  subjects:
                    description: |-
                      Certificate subjects that may join, as distinguished names such as
                      `CN=*,OU=Branches,O=Example`; '*' matches any sequence of characters.
                    items:
                      maxLength: 256
                      minLength: 1
                      type: string
                    maxItems: 64
                    minItems: 1
                    type: array
                    x-kubernetes-list-type: set
                type: object
                x-kubernetes-validations:
                - fieldPath: .subjects
                  message: "`subjects` must be set when `mode` is 'Certificate' and may not be set otherwise"
                  rule: (self.mode == 'Certificate') == has(self.subjects)
                - fieldPath: .addresses
                  message: "`addresses` or `hostnames` must be set when `mode` is 'PreSharedKey', and `hostnames` may not be set otherwise"
                  rule: "self.mode == 'PreSharedKey' ? has(self.addresses) || has(self.hostnames) : !has(self.hostnames)"
              clusterNetworks:
                description: |-
                  Networks that never count as public for `outgoingPlaintext: AllowPublic`. List the pod
                  networks if the nodes have no `podCIDR` or a public one, and any ranges from which nodes and
                  load balancers get public addresses. `site.networks` count too.
                items:
                  maxLength: 43
                  minLength: 1
                  type: string
                  x-kubernetes-validations:
                  - message: must be a CIDR without host bits, for example '10.0.0.0/8'
                    rule: isCIDR(self) && cidr(self) in [cidr(self).masked()]
                maxItems: 64
                type: array
                x-kubernetes-list-type: atomic
              description:
                description: Free-form description of the group.
                maxLength: 256
                type: string
              direction:
                default: Bidirectional
                description: |-
                  Whether members send encrypted traffic. `Bidirectional`: members send and receive encrypted
                  traffic. `ReceiveOnly`: members accept encrypted traffic but send plaintext. Use
                  `ReceiveOnly` to migrate an existing network step by step.
                enum:
                - Bidirectional
                - ReceiveOnly
                type: string
              externalKeyServers:
                description: |-
                  Key servers that the operator does not manage, for example in an existing GET VPN network.
                  These servers control the traffic rules, membership and rekeying, so the group has no
                  SecurityAssociations. The `authorization`, `direction`, `traffic` and `rekey` fields are
                  ignored. This field cannot be added to or removed from an existing group.
                properties:
                  addresses:
                    description: IP addresses of the key servers, in the order in which members try them.
                    items:
                      maxLength: 45
                      minLength: 1
                      type: string
                    maxItems: 8
                    minItems: 1
                    type: array
                    x-kubernetes-list-type: atomic
                    x-kubernetes-validations:
                    - message: must be IP addresses, for example '192.0.2.10'
                      rule: self.all(address, isIP(address))
                  groupAddress:
                    description: |-
                      IPv4 address that identifies the group (GDOI only). Set it if the key servers identify
                      groups by address instead of by number.
                    maxLength: 15
                    type: string
                    x-kubernetes-validations:
                    - message: must be an IPv4 address
                      rule: isIP(self) && ip(self).family() == 4
                  hostnames:
                    description: |-
                      FQDN identities of the key servers. Required for G-IKEv2, where a leading `*.` matches any
                      subdomain. With GDOI, key servers may use their addresses as identities instead.
                    items:
                      maxLength: 253
                      minLength: 1
                      type: string
                    maxItems: 8
                    minItems: 1
                    type: array
                    x-kubernetes-list-type: set
                  port:
                    default: 848
                    description: UDP port on which the key servers accept registrations.
                    format: int32
                    maximum: 65535
                    minimum: 1
                    type: integer
                  protocol:
                    default: G-IKEv2
                    description: |-
                      Protocol of the key servers: `G-IKEv2` or `GDOI`. Members never fall back to the other
                      protocol.
                    enum:
                    - G-IKEv2
                    - GDOI
                    type: string
                required:
                - addresses
                type: object
                x-kubernetes-validations:
                - fieldPath: .hostnames
                  message: "`hostnames` must be set when `protocol` is 'G-IKEv2'"
                  rule: self.protocol == 'GDOI' || has(self.hostnames)
                - fieldPath: .hostnames
                  message: names must be exact when `protocol` is 'GDOI'
                  rule: >-
                    self.protocol != 'GDOI' || !has(self.hostnames) || self.hostnames.all(name,
                    !name.startsWith('*.'))
                - fieldPath: .groupAddress
                  message: "`groupAddress` may be set only when `protocol` is 'GDOI'"
                  rule: self.protocol == 'GDOI' || !has(self.groupAddress)
              flowAnnouncements:
                description: |-
                  Keeps the network's own policies in effect between members. If set, a member announces each
                  TCP or UDP flow with an empty, unencrypted packet, and its peer accepts the flow only if the
                  network has delivered that packet. This reveals the flows' ports. If the field is removed,
                  members continue until no policy relies on them; see the condition `FlowsChecked`.
                properties:
                  allowedProtocols:
                    description: |-
                      IP protocols that pass between all members, by name or by number as text. Only TCP and UDP
                      can be announced, so members drop all other protocols, except ICMP errors about a flow.
                    items:
                      maxLength: 6
                      type: string
                    maxItems: 32
                    type: array
                    x-kubernetes-list-type: set
                    x-kubernetes-validations:
                    - message: >-
                        must be ICMP, ICMPv6, SCTP, ESP, AH, GRE, OSPF, PIM, IGMP or a number from '1'
                        to '255'
                      rule: >-
                        self.all(protocol,
                        protocol.matches('^(ICMP|ICMPv6|SCTP|ESP|AH|GRE|OSPF|PIM|IGMP|[1-9][0-9]?|1[0-9][0-9]|2[0-4][0-9]|25[0-5])$'))
                type: object
                x-kubernetes-map-type: atomic
              groupID:
                description: Group ID that members request when they register. It cannot be changed.
                format: int32
                maximum: 2147483647
                minimum: 0
                type: integer
                x-kubernetes-validations:
                - message: is immutable
                  rule: self == oldSelf
              identity:
                default: Address
                description: |-
                  Type of IKE identity that members use. `Hostname`: an FQDN. `DistinguishedName`: the
                  certificate subject. `Address`: treated as `Hostname`.
                enum:
                - Address
                - Hostname
                - DistinguishedName
                type: string
              ignorePluginPolicies:
                description: |-
                  Like `ignorePluginPoliciesIn`, but for single policies. Each entry is
                  `NAMESPACE/RESOURCE/NAME`: the namespace that encrypts, and the policy as the condition
                  `PluginPolicies` names it.
                items:
                  maxLength: 640
                  type: string
                maxItems: 1000
                type: array
                x-kubernetes-list-type: set
                x-kubernetes-validations:
                - message: must have the form NAMESPACE/RESOURCE/NAME
                  rule: self.all(policy, policy.matches('^[^/]+/[^/]+/[^/]+$'))
              ignorePluginPoliciesIn:
                description: |-
                  Namespaces that may begin to encrypt although a policy of the network plugin may select
                  their pods. Such a policy no longer applies to encrypted traffic.
                items:
                  maxLength: 63
                  minLength: 1
                  type: string
                maxItems: 1000
                type: array
                x-kubernetes-list-type: set
              ipBlocks:
                description: What the `ipBlock` of a NetworkPolicy matches when members enforce it.
                enum:
                - AllAddresses
                - ExceptPods
                type: string
              keyServers:
                description: |-
                  The group's own set of key servers. Exactly one of `keyServers`, `keyServersFrom` and
                  `externalKeyServers` is set.
                properties:
                  deadPeerDetection:
                    default:
                      mode: Periodic
                      periodSeconds: 10
                      retryLimit: 5
                      retryPeriodSeconds: 2
                    description: |-
                      Ignored; accepted only so that router configurations can be imported. On a router, this
                      configures dead peer detection between key servers. getvpn key servers always check each
                      other several times a second, and never probe members.
                    properties:
                      mode:
                        default: Periodic
                        description: |-
                          DPD mode. Key servers always use `Periodic`, which checks at a fixed interval. `OnDemand`
                          (check only an unresponsive peer) and `Disabled` are accepted, but a status condition
                          reports that they have no effect.
                        enum:
                        - Periodic
                        - OnDemand
                        - Disabled
                        type: string
                      periodSeconds:
                        default: 10
                        description: Seconds between liveness checks of an idle key server.
                        format: int32
                        maximum: 3600
                        minimum: 10
                        type: integer
                      retryLimit:
                        default: 5
                        description: Number of unanswered retries after which a key server is considered dead.
                        format: int32
                        maximum: 10
                        minimum: 1
                        type: integer
                      retryPeriodSeconds:
                        default: 2
                        description: Seconds before an unanswered check is retried.
                        format: int32
                        maximum: 60
                        minimum: 2
                        type: integer
                    type: object
                  image:
                    description: |-
                      Container image of the key servers. Defaults to the image that matches the operator's
                      version.
                    maxLength: 512
                    minLength: 1
                    type: string
                  logLevel:
                    default: Info
                    description: |-
                      Log level of the key servers: `Error`, `Warn`, `Info`, `Debug` or `Trace`. A change triggers
                      a rolling restart.
                    enum:
                    - Error
                    - Warn
                    - Info
                    - Debug
                    - Trace
                    type: string
                  placement:
                    description: Node selector, tolerations and topology spread of the key server pods.
                    properties:
                      nodeSelector:
                        additionalProperties:
                          maxLength: 1024
                          type: string
                        description: Labels a node must have.
                        maxProperties: 32
                        type: object
                      tolerations:
                        description: Taints that the pods tolerate.
                        items:
                          description: A taint that pods tolerate.
                          properties:
                            effect:
                              description: |-
                                Taint effect to tolerate: `NoSchedule`, `PreferNoSchedule` or `NoExecute`. If absent, all
                                effects match.
                              enum:
                              - NoSchedule
                              - PreferNoSchedule
                              - NoExecute
                              type: string
                            key:
                              description: Key of the taint. If absent, all keys match.
                              maxLength: 316
                              type: string
                            operator:
                              default: Exists
                              description: |-
                                Operator for matching the taint's value. `Exists` matches any value. `Equal` matches only
                                `value`.
                              enum:
                              - Exists
                              - Equal
                              type: string
                            value:
                              description: Value of the taint. Must be set if and only if `operator` is 'Equal'.
                              maxLength: 63
                              type: string
                          type: object
                          x-kubernetes-validations:
                          - fieldPath: .value
                            message: "`value` must be set when `operator` is 'Equal' and may not be set otherwise"
                            rule: (self.operator == 'Equal') == has(self.value)
                        maxItems: 16
                        type: array
                        x-kubernetes-list-type: atomic
                      topologySpread:
                        description: |-
                          Constraints for spreading the key servers across zones or nodes. By default, they are spread
                          across nodes where possible.
                        items:
                          description: A topology spread constraint for the key server pods.
                          properties:
                            maxSkew:
                              default: 1
                              description: Maximum difference in the number of pods between two topology domains.
                              format: int32
                              maximum: 8
                              minimum: 1
                              type: integer
                            topologyKey:
                              description: >-
                                Node label that identifies the topology domain, such as
                                `topology.kubernetes.io/zone`.
                              maxLength: 316
                              minLength: 1
                              type: string
                            whenUnsatisfiable:
                              default: ScheduleAnyway
                              description: "Handling of a pod that would exceed `maxSkew`: `ScheduleAnyway` or `DoNotSchedule`."
                              enum:
                              - ScheduleAnyway
                              - DoNotSchedule
                              type: string
                          required:
                          - topologyKey
                          type: object
                        maxItems: 4
                        type: array
                        x-kubernetes-list-map-keys:
                        - topologyKey
                        x-kubernetes-list-type: map
                    type: object
                  podMetadata:
                    description: Labels and annotations added to the key servers' pods.
                    properties:
                      annotations:
                        additionalProperties:
                          maxLength: 1024
                          type: string
                        description: Additional pod annotations. Annotations set by the operator take precedence.
                        maxProperties: 32
                        type: object
                      labels:
                        additionalProperties:
                          maxLength: 1024
                          type: string
                        description: Additional pod labels. Labels set by the operator take precedence.
                        maxProperties: 32
                        type: object
                    type: object
                  priorities:
                    description: |-
                      Priorities for becoming primary (Raft leader); the highest priority wins. The default is 100
                      for ordinal 0, 95 for ordinal 1, and so on. A key server that recovers does not preempt the
                      current primary.
                    items:
                      description: Priority of one key server for becoming primary.
                      properties:
                        ordinal:
                          description: "Ordinal of the key server: the number at the end of its pod's name."
                          format: int32
                          maximum: 7
                          minimum: 0
                          type: integer
                        priority:
                          description: >-
                            Priority of the key server. The highest priority wins, and the highest address
                            breaks a tie.
                          format: int32
                          maximum: 100
                          minimum: 1
                          type: integer
                      required:
                      - ordinal
                      - priority
                      type: object
                    maxItems: 8
                    type: array
                    x-kubernetes-list-map-keys:
                    - ordinal
                    x-kubernetes-list-type: map
                  priorityClassName:
                    description: |-
                      Priority class of the key servers' pods. If it is empty, key servers in the operator's
                      namespace get the operator's class, and others the cluster's default.
                    maxLength: 253
                    type: string
                  registration:
                    description: Order in which members try the key servers.
                    properties:
                      defaultOrder:
                        description: |-
                          Order in which members try the key servers, as a list of StatefulSet ordinals. Unlisted key
                          servers are tried last, in ascending order. A GroupMember can override this order.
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
                      interfaceName:
                        description: |-
                          Ignored; accepted only so that router configurations can be imported. On a router, this is
                          the network interface for registrations, or empty for any. getvpn key servers listen on all
                          interfaces.
                        maxLength: 15
                        type: string
                      selection:
                        default: InOrder
                        description: |-
                          Strategy for selecting the first key server to try. `InOrder`: every member starts with the
                          first key server. `Spread`: members start with different key servers and continue in order,
                          which balances registrations. A GroupMember's own order takes precedence.
                        enum:
                        - InOrder
                        - Spread
                        type: string
                    type: object
                  replicas:
                    default: 3
                    description: |-
                      Number of key servers. At most five are Raft voters; additional servers add registration
                      capacity.
                    format: int32
                    maximum: 8
                    minimum: 1
                    type: integer
                  resources:
                    description: Resource requests and limits of each key server's container.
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
                  service:
                    default:
                      natTraversalPort: 4500
                      port: 848
                      type: ClusterIP
                    description: The Service through which members reach the key servers.
                    properties:
                      annotations:
                        additionalProperties:
                          maxLength: 1024
                          type: string
                        description: Annotations added to the Service, for example for a cloud's load balancer.
                        maxProperties: 32
                        type: object
                      natTraversalPort:
                        default: 4500
                        description: |-
                          UDP port for NAT traversal. Must be 4500. A Service performs NAT, so members that connect
                          through it register on this port.
                        format: int32
                        maximum: 65535
                        minimum: 1
                        type: integer
                        x-kubernetes-validations:
                        - message: must be 4500; members use only this port for NAT traversal
                          rule: self == 4500
                      port:
                        default: 848
                        description: UDP port for registration.
                        format: int32
                        maximum: 65535
                        minimum: 1
                        type: integer
                      type:
                        default: ClusterIP
                        description: |-
                          Service type. Use `ClusterIP` if all members can reach the cluster IP, for example from
                          inside the cluster. Otherwise, use `LoadBalancer`. `NodePort` requires your own load
                          balancer or NAT, because members never connect to node ports directly. Your load balancer or
                          NAT must expose the registration port (`port`) and port 4500.
                        enum:
                        - ClusterIP
                        - NodePort
                        - LoadBalancer
                        type: string
                    type: object
                  storage:
                    default:
                      retention: Retain
                      size: 1Gi
                    description: The volume of each key server.
                    properties:
                      className:
                        description: >-
                          Storage class of the volume; absent for the cluster's default. It cannot be
                          changed.
                        maxLength: 253
                        type: string
                      retention:
                        default: Retain
                        description: |-
                          Retention policy for the volumes when the group is deleted: `Retain` keeps them, `Delete`
                          deletes them.
                        enum:
                        - Retain
                        - Delete
                        type: string
                      size:
                        default: 1Gi
                        description: Size of the volume, a quantity such as `1Gi`. It can grow, but not shrink.
                        maxLength: 32
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: must be a quantity greater than 0, for example '1Gi' or '500m'
                          rule: isQuantity(self) && quantity(self).isGreaterThan(quantity('0'))
                      type:
                        description: Kind of a key server's volume.
                        enum:
                        - PersistentVolumeClaim
                        - EmptyDir
                        type: string
                    type: object
                    x-kubernetes-validations:
                    - fieldPath: .className
                      message: "`className` is immutable"
                      rule: >-
                        has(self.className) == has(oldSelf.className) && (!has(self.className) ||
                        self.className == oldSelf.className)
                    - fieldPath: .type
                      message: "`type` is immutable"
                      rule: >-
                        (has(self.type) && self.type == 'EmptyDir') == (has(oldSelf.type) &&
                        oldSelf.type == 'EmptyDir')
                    - fieldPath: .className
                      message: may not be set if `type` is 'EmptyDir'
                      rule: "!has(self.type) || self.type != 'EmptyDir' || !has(self.className)"
                type: object
                x-kubernetes-validations:
                - fieldPath: .priorities
                  message: each `priorities[].ordinal` must be less than `replicas`
                  rule: "!has(self.priorities) || self.priorities.all(entry, entry.ordinal < self.replicas)"
                - fieldPath: .registration.defaultOrder
                  message: each number in `defaultOrder` must be less than `replicas`
                  rule: "!has(self.registration) || !has(self.registration.defaultOrder) || self.registration.defaultOrder.all(ordinal, ordinal < self.replicas)"
              keyServersFrom:
                description: |-
                  Another group whose key servers this group shares. Groups that share key servers must each
                  authorize their own members. An existing group cannot switch between `keyServers` and
                  `keyServersFrom`.
                properties:
                  groupRef:
                    description: >-
                      The group that owns the key servers. It must be in the same namespace as this
                      group.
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
                required:
                - groupRef
                type: object
                x-kubernetes-validations:
                - fieldPath: .groupRef.namespace
                  message: "may not be set: this object must be in the namespace of the group that it names"
                  rule: "!has(self.groupRef.__namespace__)"
              links:
                description: |-
                  Other clusters with whose members this group's members encrypt. Only a group in the
                  operator's namespace can have links. `kubectl getvpn link add` writes this field and `site`.
                items:
                  description: |-
                    Another cluster, with whose members this group's members encrypt. That cluster must declare the
                    link too.
                  properties:
                    addresses:
                      description: |-
                        The addresses of the other cluster's Service `getvpn-external`, each as `IP:PORT` or
                        `HOST:PORT`.
                      items:
                        maxLength: 260
                        type: string
                      maxItems: 8
                      minItems: 1
                      type: array
                      x-kubernetes-list-type: atomic
                    blockedFlows:
                      default: Wait
                      description: |-
                        What happens if encryption would cut flows with the other cluster, such as those with pods
                        that are not members. `Wait`: the link stays unencrypted until they end. `Cut`: it proceeds.
                      enum:
                      - Wait
                      - Cut
                      type: string
                    caBundle:
                      description: >-
                        The CA certificate of the other cluster's operator, in PEM. It identifies that
                        cluster.
                      maxLength: 8192
                      minLength: 1
                      type: string
                    encryption:
                      description: |-
                        `Negotiated`, the default: both clusters turn encryption on together, in steps. `Required`:
                        members drop their traffic with `networks` until they have the link's keys, also in a cluster
                        that was rebuilt or restored. Set it once the link is established, as `link add` does.
                      enum:
                      - Negotiated
                      - Required
                      type: string
                    name:
                      description: The other cluster's `site.name`.
                      maxLength: 20
                      type: string
                      x-kubernetes-validations:
                      - message: must start with a letter and contain only lower-case letters, digits and '-'
                        rule: self.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')
                    networks:
                      description: |-
                        The other cluster's `site.networks`. Members exchange no plaintext with them, except by
                        `bypass`.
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
                      x-kubernetes-list-type: atomic
                  required:
                  - addresses
                  - caBundle
                  - name
                  - networks
                  type: object
                maxItems: 7
                type: array
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
                x-kubernetes-validations:
                - message: each of `addresses` must have the form IP:PORT, [IPV6]:PORT or HOST:PORT
                  rule: >-
                    self.all(link, link.addresses.all(address,
                    address.matches('^([-.0-9A-Za-z]+|\\[[%.:0-9A-Fa-f]+]):[1-9][0-9]{0,4}$') &&
                    int(address.substring(address.lastIndexOf(':') + 1)) <= 65535))
                - message: "`caBundle` must be a certificate in PEM, as `kubectl getvpn link add --dry-run` prints it"
                  rule: self.all(link, link.caBundle.contains('-----BEGIN CERTIFICATE-----'))
              migration:
                description: |-
                  Settings for turning encryption on or off without packet loss. If set, the operator rolls
                  out a change of `direction` in steps, whether it is made here or in a GroupMember. Existing
                  traffic stays unencrypted until the affected members are ready.
                properties:
                  holdSeconds:
                    default: 30
                    description: |-
                      Seconds to watch for failures after members start encrypting (the soak time). Only after
                      this time does the operator tell members to drop unencrypted packets.
                    format: int32
                    maximum: 3600
                    minimum: 1
                    type: integer
                  mode:
                    default: Automatic
                    description: |-
                      Whether the migration is running or paused. `Automatic`: the operator advances as soon as it
                      can. `Paused`: the operator does not advance, but can still roll back.
                    enum:
                    - Automatic
                    - Paused
                    type: string
                  onFailure:
                    default: RollBack
                    description: |-
                      Action to take if members fail during the soak time (`holdSeconds`). `RollBack`: members go
                      back to sending plaintext until you retry. `Hold`: members stay at their current step until
                      the failure clears.
                    enum:
                    - RollBack
                    - Hold
                    type: string
                  openConnections:
                    default: Wait
                    description: |-
                      Action to take if a migration step would break an open connection to a Service. A node
                      cannot DNAT encrypted packets, so the migration moves each connection's DNAT into the client
                      pod. Where that is not possible, `Wait` waits until the connection closes, and `Reset`
                      proceeds and breaks it.
                    enum:
                    - Wait
                    - Reset
                    type: string
                  waves:
                    description: |-
                      Rollout order for pod-to-pod encryption (rules with `between: Members`). Each wave is a
                      batch of namespaces. A wave starts when all earlier waves are complete. Unlisted namespaces
                      form the last wave.
                    items:
                      description: A batch of namespaces that start encrypting together.
                      properties:
                        namespaces:
                          description: Names of the namespaces in this batch.
                          items:
                            maxLength: 63
                            minLength: 1
                            type: string
                          maxItems: 1000
                          minItems: 1
                          type: array
                          x-kubernetes-list-type: set
                      required:
                      - namespaces
                      type: object
                    maxItems: 32
                    type: array
                    x-kubernetes-list-type: atomic
                type: object
              minimum:
                description: |-
                  The least that every GroupMember must enforce. It takes effect in each as if that had the
                  same fields.
                properties:
                  outgoingPlaintext:
                    description: "As in a GroupMember: `Allow`, `AllowPublic` or `Deny`. It applies only to pods."
                    enum:
                    - Allow
                    - AllowPublic
                    - Deny
                    type: string
                  outsiders:
                    description: "As in a GroupMember: `Allow` or `Deny`."
                    enum:
                    - Allow
                    - Deny
                    type: string
                type: object
                x-kubernetes-map-type: atomic
              multicastDelivery:
                default: Multicast
                description: |-
                  Delivery mode for multicast traffic. `Multicast`: the sender sends one packet, which the
                  network must deliver to all receivers. `HeadEndReplication`: the sender sends a unicast copy
                  to each of the other members. Use `HeadEndReplication` if the network lacks multicast, as
                  most pod networks do.
                enum:
                - Multicast
                - HeadEndReplication
                type: string
              optOut:
                description: >-
                  Whether a namespace that has encrypted may make the others exchange plaintext
                  with it again.
                properties:
                  except:
                    description: Namespaces to which `Deny` does not apply.
                    items:
                      maxLength: 63
                      minLength: 1
                      type: string
                    maxItems: 1000
                    type: array
                    x-kubernetes-list-type: set
                  mode:
                    default: Allow
                    description: |-
                      `Allow`: other namespaces follow a step back or a pod's opt-out, and send plaintext. `Deny`:
                      they drop that traffic instead. `Deny` applies to the namespaces in
                      `status.encryptedNamespaces`, and to all their pods that do not use the host network.
                    enum:
                    - Allow
                    - Deny
                    type: string
                type: object
              registration:
                default:
                  keyServerLifetimeSeconds: 86400
                  memberLifetimeSeconds: 3600
                  proposals:
                  - dhGroup: X25519MLKEM768
                    encryption: AES256GCM
                    prf: SHA384
                  - dhGroup: X25519
                    encryption: AES256GCM
                    prf: SHA384
                  - dhGroup: ECP384
                    encryption: AES256GCM
                    prf: SHA384
                  requestLimit: 0
                  resourceThresholdPercent: 75
                  withoutQuorum: Register
                description: Algorithms and limits of the registration exchange.
                properties:
                  gdoi:
                    description: Settings for members that use GDOI (RFC 6407), such as routers.
                    properties:
                      acknowledgements:
                        default: Required
                        description: |-
                          Whether GDOI members acknowledge rekeys (RFC 8263). `Required`: a member that sends no
                          acknowledgements is removed as unresponsive. `Disabled`: key servers cannot confirm that
                          rekeys are delivered. Use `Disabled` for routers that do not support acknowledgements.
                        enum:
                        - Required
                        - Disabled
                        type: string
                      mode:
                        default: Disabled
                        description: |-
                          Whether GDOI members may join. `Disabled`: GDOI requests are ignored. `Allowed`: GDOI
                          members may join. Each needs an RSA certificate or a per-address pre-shared key. The group
                          can then use only features that GDOI supports. The `Stalled` condition reports unsupported
                          settings. `Only`: like `Allowed`, but G-IKEv2 members are rejected and the group may use
                          AES-CBC.
                        enum:
                        - Disabled
                        - Allowed
                        - Only
                        type: string
                      signatureEncoding:
                        default: DigestInfo
                        description: |-
                          Encoding of the hash in rekey signatures. `DigestInfo`: the standard encoding, with the hash
                          and its algorithm identifier. `BareHash`: only the hash, for routers that otherwise reject
                          rekeys.
                        enum:
                        - DigestInfo
                        - BareHash
                        type: string
                      signatureHash:
                        default: SHA256
                        description: |-
                          Hash algorithm of rekey signatures: `SHA256`, or `SHA1` for routers that support no other
                          hash.
                        enum:
                        - SHA256
                        - SHA1
                        type: string
                    type: object
                  keyServerLifetimeSeconds:
                    default: 86400
                    description: |-
                      Ignored; accepted only so that router configurations can be imported. On a router, this is
                      the lifetime of the key server's registration IKE SA, in seconds. getvpn key servers close
                      an IKE SA after ten idle seconds.
                    format: int32
                    maximum: 86400
                    minimum: 1
                    type: integer
                  memberLifetimeSeconds:
                    default: 3600
                    description: |-
                      Ignored; accepted only so that router configurations can be imported. On a router, this is
                      the lifetime of the member's registration IKE SA, in seconds.
                    format: int32
                    maximum: 86400
                    minimum: 1
                    type: integer
                  proposals:
                    default:
                    - dhGroup: X25519MLKEM768
                      encryption: AES256GCM
                      prf: SHA384
                    - dhGroup: X25519
                      encryption: AES256GCM
                      prf: SHA384
                    - dhGroup: ECP384
                      encryption: AES256GCM
                      prf: SHA384
                    description: |-
                      IKE proposals that members offer when they register, in order of preference. Key servers
                      accept only these proposals for this group, even if another group on the same servers allows
                      more.
                    items:
                      description: One combination of algorithms for the registration exchange.
                      properties:
                        dhGroup:
                          default: X25519MLKEM768
                          description: |-
                            Key exchange. `X25519MLKEM768` adds a post-quantum key encapsulation, so that traffic
                            recorded today stays secret if X25519 is broken one day.
                          enum:
                          - X25519MLKEM768
                          - X25519
                          - ECP256
                          - ECP384
                          type: string
                        encryption:
                          default: AES256GCM
                          description: "Cipher: `AES256GCM`."
                          enum:
                          - AES256GCM
                          type: string
                        prf:
                          default: SHA384
                          description: "Pseudorandom function: `SHA256`, `SHA384` or `SHA512`."
                          enum:
                          - SHA256
                          - SHA384
                          - SHA512
                          type: string
                      type: object
                    maxItems: 8
                    minItems: 1
                    type: array
                    x-kubernetes-list-type: atomic
                  requestLimit:
                    default: 0
                    description: |-
                      Maximum number of concurrent registrations per key server; 0 for no limit. Excess requests
                      get no response, and their senders retry. Registered members are not affected. If several
                      groups share the key servers, the lowest limit applies.
                    format: int32
                    maximum: 99999
                    minimum: 0
                    type: integer
                  resourceThresholdPercent:
                    default: 75
                    description: |-
                      Load at which a key server starts to reject new members, as a percentage of its capacity. It
                      accepts them again when the load drops. The capacity is 32,768 IKE SAs, of which 4,096 can
                      be unauthenticated. If several groups share the key servers, the lowest value applies.
                    format: int32
                    maximum: 100
                    minimum: 1
                    type: integer
                  withoutQuorum:
                    default: Register
                    description: |-
                      Handling of registrations while a key server has no Raft quorum. `Register`: new members
                      receive the existing keys, as long as the current key is valid. `Refuse`: registrations are
                      rejected. Neither mode generates new keys.
                    enum:
                    - Register
                    - Refuse
                    type: string
                type: object
              rekey:
                default:
                  kekLifetimeSeconds: 86400
                  leadTimeSeconds: 120
                  retransmit:
                    attempts: 2
                    periodSeconds: 10
                  signature: RSAPSS3072
                  signingKey:
                    rotationPeriodDays: 0
                    source: Generated
                  transport: Unicast
                  unicast:
                    acknowledgementTimeoutSeconds: 10
                    batchSize: 30
                    evictionThreshold: 3
                description: Delivery of new keys to the members.
                properties:
                  kekLifetimeSeconds:
                    default: 86400
                    description: >-
                      Lifetime in seconds of the key encryption key (KEK), which protects rekey
                      messages.
                    format: int32
                    maximum: 86400
                    minimum: 300
                    type: integer
                  leadTimeSeconds:
                    default: 120
                    description: |-
                      Rekey margin: a replacement key is sent at least this many seconds before the old key
                      expires.
                    format: int32
                    maximum: 3600
                    minimum: 10
                    type: integer
                  multicast:
                    description: >-
                      Destination of multicast rekeys. Must be set if and only if `transport` is
                      'Multicast'.
                    properties:
                      address:
                        description: |-
                          Multicast address the rekeys are sent to. An automatic rule exempts traffic to this address
                          from ESP.
                        maxLength: 45
                        minLength: 2
                        type: string
                        x-kubernetes-validations:
                        - message: "must be a routable multicast address: IPv4 in 224.0.1.0-239.255.255.255 or IPv6 in ff00::/8"
                          rule: "isIP(self) && (ip(self).family() == 4 ? cidr('224.0.0.0/4').containsIP(self) && !cidr('224.0.0.0/24').containsIP(self) : cidr('ff00::/8').containsIP(self))"
                      hopLimit:
                        default: 32
                        description: IP TTL or hop limit of rekey packets.
                        format: int32
                        maximum: 255
                        minimum: 1
                        type: integer
                      interfaceName:
                        description: |-
                          Network interface on which the key servers send rekeys. Defaults to the interface that has
                          the key server's address. Members listen on all protected interfaces.
                        maxLength: 15
                        minLength: 1
                        type: string
                      port:
                        default: 848
                        description: UDP port the rekeys are sent to.
                        format: int32
                        maximum: 65535
                        minimum: 1
                        type: integer
                      sources:
                        default: Any
                        description: |-
                          Sources from which members accept multicast rekeys. `Any`: every source, since rekeys are
                          signed. `KeyServers`: only the key servers, using source-specific multicast (IGMPv3, MLDv2).
                        enum:
                        - Any
                        - KeyServers
                        type: string
                    required:
                    - address
                    type: object
                  retransmit:
                    default:
                      attempts: 2
                      periodSeconds: 10
                    description: Retransmission of rekeys.
                    properties:
                      attempts:
                        default: 2
                        description: Number of retransmissions after the initial rekey.
                        format: int32
                        maximum: 10
                        minimum: 0
                        type: integer
                      periodSeconds:
                        default: 10
                        description: Seconds between retransmissions.
                        format: int32
                        maximum: 60
                        minimum: 10
                        type: integer
                    type: object
                  signature:
                    default: RSAPSS3072
                    description: |-
                      Algorithm that signs rekeys, so that a member cannot impersonate the key server.
                      `RSAPSS3072`: RSASSA-PSS with SHA-256 and a key of 3072 bits. `Ed25519`: smaller and faster.
                    enum:
                    - RSAPSS3072
                    - Ed25519
                    type: string
                  signingKey:
                    default:
                      rotationPeriodDays: 0
                      source: Generated
                    description: The key that signs rekeys.
                    properties:
                      rotationPeriodDays:
                        default: 0
                        description: Days after which a generated key is replaced; 0 replaces it only on request.
                        format: int32
                        maximum: 730
                        minimum: 0
                        type: integer
                        x-kubernetes-validations:
                        - message: "`rotationPeriodDays` must be 0 or greater than or equal to 30"
                          rule: self == 0 || self >= 30
                      secretRef:
                        description: >-
                          Secret with the key as encrypted PKCS#8. Must be set if and only if `source` is
                          'Secret'.
                        properties:
                          name:
                            description: Name of the Secret, in the same namespace.
                            maxLength: 253
                            minLength: 1
                            type: string
                        required:
                        - name
                        type: object
                      source:
                        default: Generated
                        description: |-
                          Source of the signing key. `Generated`: the key servers generate the key once and share it.
                          `Secret`: you provide the key.
                        enum:
                        - Generated
                        - Secret
                        type: string
                    type: object
                    x-kubernetes-validations:
                    - fieldPath: .secretRef
                      message: "`secretRef` must be set when `source` is 'Secret' and may not be set otherwise"
                      rule: (self.source == 'Secret') == has(self.secretRef)
                  transport:
                    default: Unicast
                    description: |-
                      Transport of rekey messages. `Unicast`: every member gets its own copy and acknowledges it.
                      `Multicast`: all members get the same packet. Multicast needs network support, which most
                      pod networks lack.
                    enum:
                    - Unicast
                    - Multicast
                    type: string
                  unicast:
                    default:
                      acknowledgementTimeoutSeconds: 10
                      batchSize: 30
                      evictionThreshold: 3
                    description: "Unicast rekeys: batches, acknowledgements and retries."
                    properties:
                      acknowledgementTimeoutSeconds:
                        default: 10
                        description: Seconds to wait for a member's acknowledgement before retransmitting the rekey.
                        format: int32
                        maximum: 60
                        minimum: 1
                        type: integer
                      batchSize:
                        default: 30
                        description: Number of members per batch of a unicast rekey.
                        format: int32
                        maximum: 1000
                        minimum: 1
                        type: integer
                      evictionThreshold:
                        default: 3
                        description: >-
                          Number of consecutive unacknowledged rekeys after which a member must register
                          again.
                        format: int32
                        maximum: 10
                        minimum: 1
                        type: integer
                    type: object
                type: object
                x-kubernetes-validations:
                - fieldPath: .multicast
                  message: "`multicast` must be set when `transport` is 'Multicast' and may not be set otherwise"
                  rule: (self.transport == 'Multicast') == has(self.multicast)
              site:
                description: The name and the networks of this cluster, for `links`.
                properties:
                  name:
                    description: The name by which the other clusters' `links` refer to this one.
                    maxLength: 20
                    type: string
                    x-kubernetes-validations:
                    - message: must start with a letter and contain only lower-case letters, digits and '-'
                      rule: self.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')
                  networks:
                    description: |-
                      The networks from which the cluster's pods get their addresses. Hosts use the links if their
                      addresses are in one of them.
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
                    x-kubernetes-list-type: atomic
                required:
                - name
                - networks
                type: object
              traffic:
                default:
                  activationDelaySeconds: 5
                  deactivationDelaySeconds: 15
                  lifetimeKilobytes: 4608000
                  lifetimeSeconds: 3600
                  prestagedKeys: 1
                  senderIDBits: 24
                description: Lifetimes and rollover of the traffic encryption keys (TEKs).
                properties:
                  activationDelaySeconds:
                    default: 5
                    description: |-
                      Seconds that a sender waits before using the key from an unscheduled rekey. The delay gives
                      all receivers time to install the key.
                    format: int32
                    maximum: 60
                    minimum: 1
                    type: integer
                  deactivationDelaySeconds:
                    default: 15
                    description: |-
                      How long receivers keep accepting an old key after a rollover, in seconds. This avoids
                      dropping packets in flight.
                    format: int32
                    maximum: 120
                    minimum: 2
                    type: integer
                  lifetimeKilobytes:
                    default: 4608000
                    description: |-
                      Volume-based lifetime of a traffic key, in kilobytes encrypted per member. The key is
                      replaced when it reaches either this limit or `lifetimeSeconds`. A SecurityAssociation can
                      override this value.
                    format: int64
                    maximum: 4294967295
                    minimum: 2560
                    type: integer
                  lifetimeSeconds:
                    default: 3600
                    description: >-
                      Lifetime of a traffic key, in seconds. A SecurityAssociation can override this
                      value.
                    format: int32
                    maximum: 86400
                    minimum: 120
                    type: integer
                  prestagedKeys:
                    default: 1
                    description: |-
                      Number of future traffic keys that members receive in advance. If all key servers are down,
                      each future key keeps traffic flowing for about one more key lifetime. When a member is
                      evicted (banned), the future keys are replaced too.
                    format: int32
                    maximum: 3
                    minimum: 0
                    type: integer
                  senderIDBits:
                    default: 24
                    description: |-
                      Size of the Sender-ID in bits. Each registration takes a new Sender-ID, which prefixes the
                      64-bit IV to keep it unique. When the IDs run out, all members must re-register. More bits
                      delay that, but allow fewer packets per sender: 2^(64 - `senderIDBits`).
                    enum:
                    - 8
                    - 12
                    - 16
                    - 24
                    - 32
                    format: int32
                    maximum: 32
                    minimum: 8
                    type: integer
                type: object
                x-kubernetes-validations:
                - fieldPath: .deactivationDelaySeconds
                  message: "`deactivationDelaySeconds` must be greater than `activationDelaySeconds`"
                  rule: self.deactivationDelaySeconds > self.activationDelaySeconds
                - fieldPath: .deactivationDelaySeconds
                  message: "`activationDelaySeconds` plus `deactivationDelaySeconds` must be less than `lifetimeSeconds`"
                  rule: >-
                    self.activationDelaySeconds + self.deactivationDelaySeconds <
                    self.lifetimeSeconds
            required:
            - groupID
            type: object
            x-kubernetes-validations:
            - fieldPath: .identity
              message: "`identity` must be 'DistinguishedName' when `authorization.mode` is 'Certificate'"
              rule: self.authorization.mode != 'Certificate' || self.identity == 'DistinguishedName'
            - fieldPath: .registration.memberLifetimeSeconds
              message: "`memberLifetimeSeconds` must be less than or equal to `keyServerLifetimeSeconds` when more than one key server is configured"
              rule: "!has(self.keyServers) || self.keyServers.replicas <= 1 || self.registration.memberLifetimeSeconds <= self.registration.keyServerLifetimeSeconds"
            - fieldPath: .registration.keyServerLifetimeSeconds
              message: must be greater than or equal to 60 when `replicas` is 1
              rule: "!has(self.keyServers) || self.keyServers.replicas != 1 || self.registration.keyServerLifetimeSeconds >= 60"
            - fieldPath: .registration.memberLifetimeSeconds
              message: must be greater than or equal to 60 when `replicas` is 1
              rule: "!has(self.keyServers) || self.keyServers.replicas != 1 || self.registration.memberLifetimeSeconds >= 60"
            - fieldPath: .rekey.kekLifetimeSeconds
              message: "`rekey.kekLifetimeSeconds` must be greater than or equal to `traffic.lifetimeSeconds`"
              rule: self.rekey.kekLifetimeSeconds >= self.traffic.lifetimeSeconds
            - fieldPath: .rekey.leadTimeSeconds
              message: "`rekey.leadTimeSeconds` plus retransmissions must be less than `traffic.lifetimeSeconds`"
              rule: >-
                self.rekey.leadTimeSeconds + self.rekey.retransmit.attempts *
                self.rekey.retransmit.periodSeconds < self.traffic.lifetimeSeconds
            - message: >-
                exactly one of `keyServers`, `keyServersFrom` or `externalKeyServers` must be
                set
              rule: "[has(self.keyServers), has(self.keyServersFrom), has(self.externalKeyServers)].exists_one(set, set)"
            - fieldPath: .authentication.mode
              message: "`authentication.mode` must be 'PreSharedKey' when `externalKeyServers` is set"
              rule: "!has(self.externalKeyServers) || self.authentication.mode == 'PreSharedKey'"
            - fieldPath: .externalKeyServers
              message: >-
                may not be added to or removed from an existing group; recreate the group under
                a new name
              rule: has(self.externalKeyServers) == has(oldSelf.externalKeyServers)
            - fieldPath: .authorization.mode
              message: "`authorization.mode` may not be 'Disabled' when `keyServersFrom` is set"
              rule: "!has(self.keyServersFrom) || self.authorization.mode != 'Disabled'"
            - fieldPath: .keyServersFrom
              message: >-
                may not be added to or removed from an existing group; recreate the group under
                a new name
              rule: has(self.keyServersFrom) == has(oldSelf.keyServersFrom)
            - fieldPath: .identity
              message: "`identity` must be 'Hostname' when `authorization.hostnames` is set"
              rule: "!has(self.authorization.hostnames) || self.identity == 'Hostname'"
            - fieldPath: .authorization.mode
              message: "`authorization.mode` must be 'Disabled' or equal to `authentication.mode`"
              rule: >-
                self.authorization.mode == 'Disabled' || self.authorization.mode ==
                self.authentication.mode
            - fieldPath: .registration.gdoi.mode
              message: "`registration.gdoi.mode` must be 'Disabled' unless `authentication.mode` is 'PreSharedKey' or `authentication.certificate.issuer` is 'Secret'"
              rule: "!has(self.registration.gdoi) || self.registration.gdoi.mode == 'Disabled' || self.authentication.mode == 'PreSharedKey' || (has(self.authentication.certificate) && self.authentication.certificate.issuer == 'Secret')"
            - fieldPath: .migration
              message: >-
                may not be set with `externalKeyServers` or `registration.gdoi`; change
                `direction` by hand
              rule: "!has(self.migration) || (!has(self.externalKeyServers) && (!has(self.registration.gdoi) || self.registration.gdoi.mode == 'Disabled'))"
            - fieldPath: .allowedNamespaces
              message: >-
                other namespaces can be allowed only when `authentication.mode` is
                'Certificate' and the issuer is 'Internal'
              rule: "!has(self.allowedNamespaces) || self.allowedNamespaces.from == 'Same' || (self.authentication.mode == 'Certificate' && (!has(self.authentication.certificate) || self.authentication.certificate.issuer == 'Internal'))"
            - fieldPath: .site
              message: must be set when `links` is set
              rule: "!has(self.links) || size(self.links) == 0 || has(self.site)"
            - fieldPath: .links
              message: must not have an entry with the name of `site`
              rule: "!has(self.links) || !has(self.site) || self.links.all(link, link.name != self.site.name)"
            - fieldPath: .links
              message: "`networks` must not overlap with `site.networks`"
              rule: "!has(self.links) || !has(self.site) || self.links.all(link, link.networks.all(theirs, self.site.networks.all(ours, !isCIDR(ours) || !isCIDR(theirs) || !(cidr(ours).containsIP(cidr(theirs).ip()) || cidr(theirs).containsIP(cidr(ours).ip())))))"
          status:
            default:
              observedGeneration: -1
            description: Observed state. Written only by the operator.
            properties:
              admissions:
                description: |-
                  The GroupMembers through which running pods joined the group. Traffic to these pods stays
                  encrypted if their GroupMember is deleted or their namespace is no longer allowed.
                items:
                  description: A GroupMember through which running pods joined the group.
                  properties:
                    adoptedPods:
                      description: |-
                        UIDs of the GroupMember's pods whose annotation `getvpn.dev/injected` does not name it,
                        because it selected them later.
                      items:
                        maxLength: 64
                        type: string
                      maxItems: 5000
                      type: array
                      x-kubernetes-list-type: atomic
                    groupMember:
                      description: Name of the GroupMember.
                      maxLength: 253
                      type: string
                    namespace:
                      description: Namespace of the GroupMember.
                      maxLength: 63
                      type: string
                    withdrawnTime:
                      description: |-
                        Time at which the GroupMember was found deleted or refused. Pods that were created later are
                        not members.
                      format: date-time
                      type: string
                  required:
                  - groupMember
                  - namespace
                  type: object
                maxItems: 5000
                type: array
                x-kubernetes-list-type: atomic
              allowedProtocols:
                description: >-
                  The last `spec.flowAnnouncements.allowedProtocols`, for as long as members may
                  check flows.
                items:
                  maxLength: 6
                  type: string
                maxItems: 32
                type: array
                x-kubernetes-list-type: atomic
              conditions:
                description: |-
                  Conditions of the group. Always present: Ready, KeyServersAvailable, PolicyAccepted,
                  SigningKeyReady, KeysCurrent. Present only while true: Reconciling, Stalled, Paused,
                  MembersAhead, PodsLeftBehind, SecurityReduced, PlaintextSent, PlaintextDropped, Degraded.
                  Present only if `spec.migration` is set: Migrated. Present only with flow announcements:
                  FlowsChecked. Present only with links: Linked.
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
              encryptedNamespaces:
                description: |-
                  The other namespaces that have completed a migration to encryption. `spec.optOut` applies to
                  them.
                items:
                  maxLength: 63
                  type: string
                maxItems: 5000
                type: array
                x-kubernetes-list-type: atomic
              enforcement:
                description: The namespaces that enforce encryption, and since when.
                items:
                  description: >-
                    A namespace whose selected pods are all members, and refuse plaintext from
                    other members.
                  properties:
                    namespace:
                      description: The namespace.
                      maxLength: 63
                      type: string
                    sinceTime:
                      description: The time since which the operator has seen no interruption.
                      format: date-time
                      type: string
                  required:
                  - namespace
                  - sinceTime
                  type: object
                maxItems: 1000
                type: array
                x-kubernetes-list-type: atomic
              evicted:
                description: |-
                  Backup of the list of evicted members, which are banned from registering again. The operator
                  restores the bans if the key servers lose their state.
                properties:
                  epoch:
                    description: |-
                      Value of `status.keys.epoch` when the operator copied the evicted identities from the key
                      servers. The epoch counts forced re-registrations. If the key servers later report another
                      epoch, they may have been restored from a snapshot.
                    format: int64
                    maximum: 9007199254740991
                    minimum: 0
                    type: integer
                  formation:
                    description: |-
                      ID of the Raft cluster from which the operator copied the evicted identities. The key
                      servers' current cluster ID is in `status.keyServers.formation`.
                    maxLength: 64
                    type: string
                  identities:
                    description: |-
                      The evicted identities, such as `FQDN:web-0.shop.member.getvpn`. Certificate subjects are in
                      DER.
                    items:
                      maxLength: 1024
                      type: string
                    maxItems: 1000
                    type: array
                    x-kubernetes-list-type: atomic
                  keyGeneration:
                    description: |-
                      Key generation number when the operator copied the evicted identities from the key servers.
                      Every key change increments the number. If the key servers later report a lower one, they
                      may have been restored from a snapshot.
                    format: int64
                    maximum: 9007199254740991
                    minimum: 0
                    type: integer
                type: object
              flowAnnouncements:
                description: >-
                  A step in turning announcements on. Each starts when all members have taken the
                  one before.
                enum:
                - Listening
                - Announcing
                - Checking
                - Enforced
                type: string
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
              interruptions:
                description: >-
                  The latest times in which a namespace stopped enforcing encryption, oldest
                  first.
                items:
                  description: A time in which a namespace did not enforce encryption, after it had done so.
                  properties:
                    endTime:
                      description: Absent while it lasts.
                      format: date-time
                      type: string
                    namespace:
                      description: The namespace.
                      maxLength: 63
                      type: string
                    reason:
                      description: "What began it: `NoGroupMember`, `PlaintextAccepted` or `PodsLeftOut`."
                      maxLength: 63
                      type: string
                    startTime:
                      description: When the operator noticed it.
                      format: date-time
                      type: string
                  required:
                  - namespace
                  - reason
                  - startTime
                  type: object
                maxItems: 100
                type: array
                x-kubernetes-list-type: atomic
              ipBlocks:
                description: What the `ipBlock` of a NetworkPolicy matches when members enforce it.
                enum:
                - AllAddresses
                - ExceptPods
                type: string
              keyServers:
                description: Status of the key servers.
                properties:
                  formation:
                    description: >-
                      ID of the key servers' Raft cluster. It changes if all key servers lose their
                      volumes.
                    maxLength: 64
                    type: string
                  formationsLost:
                    description: |-
                      Number of times that the Raft cluster was recreated because all key servers lost their
                      volumes. Each time, members replace all of their keys.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  peers:
                    description: Status of each key server.
                    items:
                      description: State of one key server.
                      properties:
                        address:
                          description: >-
                            Current IP address of the key server's pod. Members are notified when it
                            changes.
                          maxLength: 45
                          type: string
                        ordinal:
                          description: "Ordinal of the key server: the number at the end of its pod's name."
                          format: int32
                          maximum: 7
                          minimum: 0
                          type: integer
                        registered:
                          description: Number of members that registered with this key server.
                          format: int32
                          maximum: 2147483647
                          minimum: 0
                          type: integer
                        role:
                          description: "Role of the key server: `Primary`, `Secondary` (Raft voter) or `Learner` (non-voter)."
                          enum:
                          - Primary
                          - Secondary
                          - Learner
                          type: string
                        state:
                          description: "Reachability of the key server: `Up`, `Down` or `Unknown`."
                          enum:
                          - Up
                          - Down
                          - Unknown
                          type: string
                        version:
                          description: Software version of the key server.
                          maxLength: 64
                          type: string
                      required:
                      - ordinal
                      - role
                      - state
                      type: object
                    maxItems: 8
                    type: array
                    x-kubernetes-list-map-keys:
                    - ordinal
                    x-kubernetes-list-type: map
                  primary:
                    description: Name of the primary key server, which generates the keys.
                    maxLength: 253
                    type: string
                  ready:
                    description: Number of key servers that are ready.
                    format: int32
                    maximum: 8
                    minimum: 0
                    type: integer
                  replicas:
                    description: Number of key servers that exist.
                    format: int32
                    maximum: 8
                    minimum: 0
                    type: integer
                  selector:
                    description: Label selector of the key servers' pods.
                    maxLength: 512
                    type: string
                  summary:
                    description: Key server counts in the form ready/desired, such as `3/3`.
                    maxLength: 32
                    type: string
                  term:
                    description: Raft term of the primary key server (Raft leader).
                    format: int64
                    maximum: 9007199254740991
                    minimum: 0
                    type: integer
                type: object
              keys:
                description: State of the keys, without key material.
                properties:
                  epoch:
                    description: A counter that increases whenever all members are forced to re-register.
                    format: int64
                    maximum: 9007199254740991
                    minimum: 0
                    type: integer
                  expireTime:
                    description: Time at which the members' last traffic keys expire if no rekey follows.
                    format: date-time
                    type: string
                  lastRekeyAcknowledged:
                    description: >-
                      Delivery status of the last rekey in the form acknowledgements/recipients, such
                      as `12/12`.
                    maxLength: 32
                    type: string
                  lastRekeyTime:
                    description: Time of the last rekey.
                    format: date-time
                    type: string
                  nextRekeyTime:
                    description: Time of the next scheduled rekey.
                    format: date-time
                    type: string
                type: object
              knownPodFamilies:
                description: |-
                  The IP families whose pod networks are known. `outgoingPlaintext: AllowPublic` allows public
                  addresses only in these.
                items:
                  description: A version of IP.
                  enum:
                  - IPv4
                  - IPv6
                  type: string
                maxItems: 2
                type: array
                x-kubernetes-list-type: atomic
              lastHandledRekeyRequest:
                description: |-
                  The last `getvpn.dev/rekey-requested-at` annotation value that the operator acted on. Long
                  values are truncated.
                maxLength: 256
                type: string
              links:
                description: The state of each link to another cluster.
                items:
                  description: |-
                    The state of a link. It outlasts the link's entry in `spec.links` until both clusters have turned
                    encryption off.
                  properties:
                    inboundFlows:
                      description: |-
                        During the rehearsal, the flows that arrive from the other cluster's members. That cluster
                        checks whether they were addressed to their servers.
                      items:
                        description: Unencrypted connections from a member of one cluster to a member of the other.
                        properties:
                          client:
                            description: The client's IP address.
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
                          server:
                            description: The server's IP address.
                            maxLength: 45
                            type: string
                        required:
                        - client
                        - port
                        - protocolNumber
                        - server
                        type: object
                      maxItems: 512
                      type: array
                      x-kubernetes-list-type: atomic
                    keyServers:
                      description: The link's key servers. They run in the cluster whose name sorts first.
                      properties:
                        addresses:
                          description: The IP addresses of the key servers' pods.
                          items:
                            maxLength: 45
                            type: string
                          maxItems: 16
                          type: array
                          x-kubernetes-list-type: atomic
                        caBundle:
                          description: The CA of their certificate, in PEM.
                          maxLength: 8192
                          type: string
                        identity:
                          description: Their IKE identity.
                          maxLength: 253
                          type: string
                        origin:
                          description: A value that changes when the key servers start again without their state.
                          maxLength: 64
                          type: string
                      required:
                      - addresses
                      - caBundle
                      - identity
                      - origin
                      type: object
                    link:
                      description: The entry of `spec.links` that is in effect.
                      properties:
                        addresses:
                          description: |-
                            The addresses of the other cluster's Service `getvpn-external`, each as `IP:PORT` or
                            `HOST:PORT`.
                          items:
                            maxLength: 260
                            type: string
                          maxItems: 8
                          minItems: 1
                          type: array
                          x-kubernetes-list-type: atomic
                        blockedFlows:
                          description: |-
                            What happens if encryption would cut flows with the other cluster, such as those with pods
                            that are not members. `Wait`: the link stays unencrypted until they end. `Cut`: it proceeds.
                          enum:
                          - Wait
                          - Cut
                          type: string
                        caBundle:
                          description: >-
                            The CA certificate of the other cluster's operator, in PEM. It identifies that
                            cluster.
                          maxLength: 8192
                          minLength: 1
                          type: string
                        encryption:
                          description: |-
                            `Negotiated`, the default: both clusters turn encryption on together, in steps. `Required`:
                            members drop their traffic with `networks` until they have the link's keys, also in a cluster
                            that was rebuilt or restored. Set it once the link is established, as `link add` does.
                          enum:
                          - Negotiated
                          - Required
                          type: string
                        name:
                          description: The other cluster's `site.name`.
                          maxLength: 20
                          type: string
                          x-kubernetes-validations:
                          - message: must start with a letter and contain only lower-case letters, digits and '-'
                            rule: self.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')
                        networks:
                          description: |-
                            The other cluster's `site.networks`. Members exchange no plaintext with them, except by
                            `bypass`.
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
                          x-kubernetes-list-type: atomic
                      required:
                      - addresses
                      - caBundle
                      - name
                      - networks
                      type: object
                    localMembers:
                      description: Who may register for the link from this cluster.
                      properties:
                        caBundle:
                          description: The CA of their certificates, in PEM. It can certify only names of its own site.
                          maxLength: 8192
                          type: string
                        evicted:
                          description: The members that the cluster's group has evicted, each as `NAME.NAMESPACE`.
                          items:
                            maxLength: 320
                            type: string
                          maxItems: 1000
                          type: array
                          x-kubernetes-list-type: atomic
                        namespaces:
                          description: The namespaces that the cluster's group allows. Absent if it allows all.
                          items:
                            maxLength: 63
                            type: string
                          maxItems: 1000
                          type: array
                          x-kubernetes-list-type: atomic
                      required:
                      - caBundle
                      type: object
                    message:
                      description: What the link waits for, or the cause of its failure.
                      maxLength: 8192
                      type: string
                    missingNetworks:
                      description: |-
                        The pod networks of this cluster's nodes, and the addresses of its members, that
                        `site.networks` lacks.
                      items:
                        maxLength: 43
                        type: string
                      maxItems: 16
                      type: array
                      x-kubernetes-list-type: atomic
                    pathFailure:
                      description: |-
                        `ProbesLost` or `LinkKeysMissing`, even if `reason` names another problem. Shared Services
                        then use the other cluster's endpoints only as the last resort.
                      maxLength: 64
                      type: string
                    progress:
                      description: This cluster's progress, which the other cluster follows.
                      properties:
                        applied:
                          description: Whether all members have confirmed `step`.
                          enum:
                          - "True"
                          - "False"
                          type: string
                        declared:
                          description: Whether the cluster's `spec.links` has the link.
                          enum:
                          - "True"
                          - "False"
                          type: string
                        maxAnnouncements:
                          description: >-
                            A step in turning announcements on. Each starts when all members have taken the
                            one before.
                          enum:
                          - Listening
                          - Announcing
                          - Checking
                          - Enforced
                          type: string
                        minAnnouncements:
                          description: >-
                            A step in turning announcements on. Each starts when all members have taken the
                            one before.
                          enum:
                          - Listening
                          - Announcing
                          - Checking
                          - Enforced
                          type: string
                        ready:
                          description: Whether the cluster has found nothing that the next step would break.
                          enum:
                          - "True"
                          - "False"
                          type: string
                        revision:
                          description: A number that grows with each change of `declared` and `step`.
                          format: int64
                          maximum: 9007199254740991
                          minimum: 0
                          type: integer
                        seenRevision:
                          description: |-
                            The last `revision` of the other cluster that this one has seen. A cluster takes a step only
                            after the other has seen its previous one.
                          format: int64
                          maximum: 9007199254740991
                          minimum: 0
                          type: integer
                        step:
                          description: |-
                            A step in the rollout of encryption, in order from plaintext to fully encrypted. Two pods at
                            different steps communicate as if both were at the earlier step.
                          enum:
                          - InboundOnly
                          - InboundOptional
                          - Bidirectional
                          - Strict
                          type: string
                      required:
                      - applied
                      - declared
                      - ready
                      - revision
                      - seenRevision
                      type: object
                    reason:
                      description: "`Established`, `Linking` or `Removing`; or else what keeps the link from working."
                      maxLength: 64
                      type: string
                    remoteMembers:
                      description: Who may register for the link from the other cluster.
                      properties:
                        caBundle:
                          description: The CA of their certificates, in PEM. It can certify only names of its own site.
                          maxLength: 8192
                          type: string
                        evicted:
                          description: The members that the cluster's group has evicted, each as `NAME.NAMESPACE`.
                          items:
                            maxLength: 320
                            type: string
                          maxItems: 1000
                          type: array
                          x-kubernetes-list-type: atomic
                        namespaces:
                          description: The namespaces that the cluster's group allows. Absent if it allows all.
                          items:
                            maxLength: 63
                            type: string
                          maxItems: 1000
                          type: array
                          x-kubernetes-list-type: atomic
                      required:
                      - caBundle
                      type: object
                    renewedCaBundle:
                      description: >-
                        The CAs that the other operator has named since `caBundle` was set. They
                        replace it.
                      maxLength: 8192
                      type: string
                    services:
                      description: The Services that one of the two clusters wants to share.
                      items:
                        description: A port of a Service with the annotation `getvpn.dev/sites`.
                        properties:
                          fallbackEndpoints:
                            description: >-
                              Some of the latter, as `IP:PORT`. A new leader uses them until it reaches the
                              other operator.
                            items:
                              maxLength: 53
                              type: string
                            maxItems: 8
                            type: array
                            x-kubernetes-list-type: atomic
                          localEndpoints:
                            description: The number of ready endpoints in this cluster.
                            format: int32
                            maximum: 2147483647
                            minimum: 0
                            type: integer
                          name:
                            description: "`NAMESPACE/NAME:PORT/PROTOCOL`, or `NAMESPACE/NAME` if `problem` applies to all ports."
                            maxLength: 140
                            type: string
                          problem:
                            description: Why it is not shared over this link.
                            maxLength: 200
                            type: string
                          remoteEndpoints:
                            description: The number of ready endpoints in the other cluster.
                            format: int32
                            maximum: 2147483647
                            minimum: 0
                            type: integer
                        required:
                        - name
                        type: object
                      maxItems: 1024
                      type: array
                      x-kubernetes-list-type: atomic
                    sinceTime:
                      description: Start time of the current step.
                      format: date-time
                      type: string
                    site:
                      description: The value of `spec.site` that is in effect.
                      properties:
                        name:
                          description: The name by which the other clusters' `links` refer to this one.
                          maxLength: 20
                          type: string
                          x-kubernetes-validations:
                          - message: must start with a letter and contain only lower-case letters, digits and '-'
                            rule: self.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')
                        networks:
                          description: |-
                            The networks from which the cluster's pods get their addresses. Hosts use the links if their
                            addresses are in one of them.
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
                          x-kubernetes-list-type: atomic
                      required:
                      - name
                      - networks
                      type: object
                    warnings:
                      description: What does not work or is not encrypted, although the link is.
                      items:
                        maxLength: 1024
                        type: string
                      maxItems: 16
                      type: array
                      x-kubernetes-list-type: atomic
                  required:
                  - link
                  - message
                  - progress
                  - reason
                  - sinceTime
                  - site
                  type: object
                maxItems: 14
                type: array
                x-kubernetes-list-type: atomic
              members:
                description: Member counts.
                properties:
                  expected:
                    description: Number of members that should be registered.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  failClosedActive:
                    description: Number of members that block traffic because they have no keys.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  outdated:
                    description: Number of members that run an outdated getvpn version.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  registered:
                    description: Number of members that hold the current keys.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  summary:
                    description: Member counts in the form registered/expected, such as `12/12`.
                    maxLength: 32
                    type: string
                type: object
              migration:
                description: |-
                  Progress of the step-by-step rollout of encryption for rules that match by CIDR. For these
                  rules, all members take each step together. Present only if `spec.migration` is set.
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
              namespaces:
                description: |-
                  Namespaces that take part in the group. The group's own namespace is always listed. Another
                  namespace is listed if it is allowed and has a GroupMember for this group. Absent if
                  `allowedNamespaces` was never set.
                items:
                  maxLength: 63
                  type: string
                maxItems: 1000
                type: array
                x-kubernetes-list-type: atomic
              observedGeneration:
                description: >-
                  The `metadata.generation` this status was computed for; -1 before the first
                  reconciliation.
                format: int64
                maximum: 9007199254740991
                minimum: -1
                type: integer
              onDeletion:
                description: What the operator does with a deleted group that pods use.
                enum:
                - WaitForPods
                type: string
              podSelectors:
                additionalProperties:
                  items:
                    description: The pod selector of a GroupMember.
                    properties:
                      groupMember:
                        description: Name of the GroupMember.
                        maxLength: 253
                        type: string
                      matchLabels:
                        additionalProperties:
                          maxLength: 1024
                          type: string
                        description: Labels that a pod must have. If empty, all pods match.
                        maxProperties: 64
                        type: object
                    required:
                    - groupMember
                    type: object
                  maxItems: 5000
                  type: array
                  x-kubernetes-list-type: atomic
                description: |-
                  Pod selectors of the group's GroupMembers. An admission policy reads this field and rejects
                  pods that match a selector but have no sidecar. Each selector is indexed by one of its
                  labels, such as `app=web`. Selectors that match all pods are indexed by the empty string.
                maxProperties: 5000
                type: object
              policy:
                description: Summary of the policy built from the group's SecurityAssociations.
                properties:
                  implicitRules:
                    description: >-
                      Number of automatically added rules, such as the rule that exempts rekeys from
                      encryption.
                    format: int32
                    maximum: 1000
                    minimum: 0
                    type: integer
                  pairKeys:
                    description: Names of the SecurityAssociations for which the key servers serve pair keys.
                    items:
                      maxLength: 253
                      type: string
                    maxItems: 1000
                    type: array
                    x-kubernetes-list-type: atomic
                  permitRules:
                    description: >-
                      Number of Permit rules, including the reverse rules that are generated for
                      return traffic.
                    format: int32
                    maximum: 1000
                    minimum: 0
                    type: integer
                  revision:
                    description: Short identifier of the policy. Equal policies have equal revisions.
                    maxLength: 64
                    type: string
                  securityAssociations:
                    description: Number of security associations installed on each member.
                    format: int32
                    maximum: 1000
                    minimum: 0
                    type: integer
                type: object
              senderIDs:
                description: >-
                  Usage of Sender-IDs, which ensure that no two senders use the same IV with the
                  same key.
                properties:
                  capacity:
                    description: >-
                      Size of the Sender-ID pool. When the pool is exhausted, all members must
                      re-register.
                    format: int64
                    maximum: 4294967296
                    minimum: 0
                    type: integer
                  used:
                    description: |-
                      Number of Sender-IDs (per-sender IV prefixes) assigned so far. The count restarts whenever
                      all members are forced to re-register.
                    format: int64
                    maximum: 4294967296
                    minimum: 0
                    type: integer
                type: object
              signingKey:
                description: The key that signs rekeys, without key material.
                properties:
                  bits:
                    description: Size of the key in bits.
                    format: int32
                    maximum: 4096
                    minimum: 0
                    type: integer
                  createdTime:
                    description: Creation time of the key.
                    format: date-time
                    type: string
                  fingerprint:
                    description: SHA-256 of the public key.
                    maxLength: 128
                    type: string
                required:
                - bits
                - fingerprint
                type: object
              skippedNamespaces:
                description: |-
                  The namespaces that the chart's `protect` values cover, but that the operator leaves alone
                  until they are excepted or labelled. The condition Degraded and `health` report them.
                items:
                  description: A namespace that the operator does not protect by itself.
                  properties:
                    name:
                      description: The name of the namespace.
                      maxLength: 63
                      type: string
                    reason:
                      description: >-
                        What the operator has found there, such as "serves the admission webhook
                        `example`".
                      maxLength: 512
                      type: string
                  required:
                  - name
                  - reason
                  type: object
                maxItems: 1000
                type: array
                x-kubernetes-list-type: atomic
            type: object
        required:
        - spec
        type: object
        x-kubernetes-validations:
        - fieldPath: .metadata.name
          message: name must be no more than 49 characters
          rule: size(self.metadata.name) <= 49
        - fieldPath: .metadata.name
          message: >-
            name must start with a letter and contain only lower-case letters, digits and
            '-'
          rule: self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')
        - fieldPath: .spec.keyServers.storage.size
          message: may not be decreased; volumes cannot shrink
          rule: "!has(self.spec.keyServers) || !has(oldSelf.spec.keyServers) || !isQuantity(self.spec.keyServers.storage.size) || !isQuantity(oldSelf.spec.keyServers.storage.size) || quantity(self.spec.keyServers.storage.size).compareTo(quantity(oldSelf.spec.keyServers.storage.size)) >= 0 || (has(self.status) && has(self.status.conditions) && self.status.conditions.exists(one, one.type == 'Stalled' && one.reason == 'StorageRejected'))"
    served: true
    storage: true
    subresources:
      scale:
        labelSelectorPath: .status.keyServers.selector
        specReplicasPath: .spec.keyServers.replicas
        statusReplicasPath: .status.keyServers.replicas
      status: {}
