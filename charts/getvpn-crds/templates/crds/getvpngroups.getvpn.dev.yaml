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
    - description: Whether everything about the group is in order
      jsonPath: .status.conditions[?(@.type=='Ready')].status
      name: Ready
      type: string
    - description: Key servers ready, of those asked for
      jsonPath: .status.keyServers.summary
      name: KeyServers
      type: string
    - description: Key server that makes the keys
      jsonPath: .status.keyServers.primary
      name: Primary
      type: string
    - description: Members registered, of those expected
      jsonPath: .status.members.summary
      name: Members
      type: string
    - description: Whether members may send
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
    - description: Number of the group on the wire
      jsonPath: .spec.groupID
      name: ID
      priority: 1
      type: integer
    - description: How rekeys reach the members
      jsonPath: .spec.rekey.transport
      name: Transport
      priority: 1
      type: string
    - description: Security associations every member holds
      jsonPath: .status.policy.securityAssociations
      name: SAs
      priority: 1
      type: integer
    - description: Number of the current generation of keys
      jsonPath: .status.keys.epoch
      name: Epoch
      priority: 1
      type: integer
    - description: Why the group is ready or not
      jsonPath: .status.conditions[?(@.type=='Ready')].reason
      name: Reason
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          A GetVpnGroup is a group of members that encrypt traffic among themselves with
          shared keys, and the key servers that register them and hand out the keys.
        properties:
          apiVersion:
            description: "Version of this object's form: `getvpn.dev/v1alpha1`."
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
            description: What you want.
            properties:
              allowedNamespaces:
                description: |-
                  Other namespaces whose pods may join, through GroupMembers that set `groupRef.namespace`. Members of a namespace that
                  is no longer allowed are evicted.
                properties:
                  from:
                    default: Same
                    description: "`Same`: no other namespace. `Selector`: those that `names` lists or `selector` matches. `All`: every namespace."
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
                      `Node`: pods of other namespaces may join only with `placement: Node`, so they never hold a key. `Sidecar`: they may
                      use either placement. Sidecars that already run stay members until their certificates expire.
                    enum:
                    - Sidecar
                    - Node
                    type: string
                  selector:
                    description: >-
                      Selects allowed namespaces by their labels. Everyone who may label a namespace
                      can then join the group.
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
                description: How members and key servers prove who they are.
                properties:
                  certificate:
                    description: Where certificates come from. May be set only when `mode` is 'Certificate'.
                    properties:
                      durationSeconds:
                        default: 7776000
                        description: Seconds a certificate is valid.
                        format: int32
                        maximum: 31536000
                        minimum: 3600
                        type: integer
                      expiredMembers:
                        description: |-
                          What happens to a member whose certificate has expired and that has not registered with a new one. `Exclude`: the
                          others get new keys, and it may register again with a valid certificate. `Keep`: it stays a member for as long as it
                          acknowledges rekeys.
                        enum:
                        - Exclude
                        - Keep
                        type: string
                      issuer:
                        default: Internal
                        description: |-
                          `Internal`: the operator's own authority signs. `CertManager` is refused. `Secret`: you provide that of the key
                          servers; members in pods get theirs from the operator.
                        enum:
                        - Internal
                        - CertManager
                        - Secret
                        type: string
                      issuerRef:
                        description: The cert-manager issuer to ask. Set exactly when `issuer` is 'CertManager'.
                        properties:
                          kind:
                            default: Issuer
                            description: "`Issuer` in the same namespace, or `ClusterIssuer`."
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
                        description: Seconds before it expires at which a certificate is renewed.
                        format: int32
                        maximum: 31536000
                        minimum: 300
                        type: integer
                      secretRef:
                        description: |-
                          Secret of type `kubernetes.io/tls`, with `ca.crt`, that holds the key servers' certificate. Set exactly when
                          `issuer` is 'Secret'.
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
                    description: "`Certificate`: by X.509 certificates. `PreSharedKey`: by a secret that member and key server both know."
                    enum:
                    - Certificate
                    - PreSharedKey
                    type: string
                  preSharedKeySecretRef:
                    description: >-
                      Secret with the pre-shared keys, one entry for each host name or IPv4 address,
                      and `key` for pods. Set exactly when `mode` is 'PreSharedKey'.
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
                description: Which authenticated members may join this group.
                properties:
                  addresses:
                    description: Addresses that members may register from.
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
                      Domain names that may join, when members identify themselves with `Hostname`; '*' stands for any run of characters,
                      as in `*.branch.example`.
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
                      `Disabled`: everyone who is authenticated may join. `Certificate`: those whose certificate has one of `subjects`.
                      `PreSharedKey`: members that register from one of `addresses` and with one of `hostnames`, if these are set.
                    enum:
                    - Disabled
                    - Certificate
                    - PreSharedKey
                    type: string
                  subjects:
                    description: >-
                      Subjects that may join, as distinguished names such as
                      `CN=*,OU=Branches,O=Example`; '*' stands for any run of characters.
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
                  message: "`addresses` or `hostnames` must be set when `mode` is 'PreSharedKey' and may not be set otherwise"
                  rule: (self.mode == 'PreSharedKey') == (has(self.addresses) || has(self.hostnames))
              description:
                description: What the group is for, in your own words.
                maxLength: 256
                type: string
              direction:
                default: Bidirectional
                description: |-
                  Whether members send encrypted traffic. `Bidirectional`: they send and receive. `ReceiveOnly`: they accept encrypted
                  traffic but still send unencrypted, so that you can migrate an existing network step by step.
                enum:
                - Bidirectional
                - ReceiveOnly
                type: string
              externalKeyServers:
                description: |-
                  Uses key servers that the operator does not run, such as those of an existing GET VPN network. They decide the rules,
                  who may join, and how keys change: the group has no SecurityAssociations, and `authorization`, `direction`, `traffic` and
                  `rekey` have no effect. An existing group cannot switch to or from this field.
                properties:
                  addresses:
                    description: Their IP addresses, in the order in which members try them.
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
                    description: "With GDOI: the IPv4 address that names the group, where they know it by no number."
                    maxLength: 15
                    type: string
                    x-kubernetes-validations:
                    - message: must be an IPv4 address
                      rule: isIP(self) && ip(self).family() == 4
                  hostnames:
                    description: |-
                      Domain names by which they identify themselves. Required for G-IKEv2, where a leading `*.` stands for any host below. With
                      GDOI they may go by their addresses instead.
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
                    description: Their UDP port for registration.
                    format: int32
                    maximum: 65535
                    minimum: 1
                    type: integer
                  protocol:
                    default: G-IKEv2
                    description: "What they speak: `G-IKEv2` or `GDOI`. Members never try the other one."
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
              groupID:
                description: >-
                  Number of the group, which members name when they register. It cannot be
                  changed.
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
                  How a member identifies itself: with its `Hostname` (an FQDN) or with the `DistinguishedName` of its certificate.
                  `Address` has the same effect as `Hostname`.
                enum:
                - Address
                - Hostname
                - DistinguishedName
                type: string
              keyServers:
                description: >-
                  The group's own set of key servers. Exactly one of `keyServers`,
                  `keyServersFrom` and `externalKeyServers` is set.
                properties:
                  deadPeerDetection:
                    default:
                      mode: Periodic
                      periodSeconds: 10
                      retryLimit: 5
                      retryPeriodSeconds: 2
                    description: |-
                      How key servers detect that one of them is gone. Accepted for imported policies and not used: key servers check each
                      other several times a second. Members are not checked.
                    properties:
                      mode:
                        default: Periodic
                        description: |-
                          `Periodic`: check every period, as key servers do. `OnDemand`: check only when in doubt. `Disabled`: do not check.
                          The last two have no effect, and the group's condition says so.
                        enum:
                        - Periodic
                        - OnDemand
                        - Disabled
                        type: string
                      periodSeconds:
                        default: 10
                        description: Seconds between two checks of a silent key server.
                        format: int32
                        maximum: 3600
                        minimum: 10
                        type: integer
                      retryLimit:
                        default: 5
                        description: Unanswered retries after which the key server counts as gone.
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
                    description: >-
                      Container image of the key servers; empty for the one that belongs to the
                      operator's version.
                    maxLength: 512
                    minLength: 1
                    type: string
                  logLevel:
                    default: Info
                    description: "How much key servers log: `Error`, `Warn`, `Info`, `Debug` or `Trace`. A change restarts them one by one."
                    enum:
                    - Error
                    - Warn
                    - Info
                    - Debug
                    - Trace
                    type: string
                  placement:
                    description: Which nodes the key servers may run on, and how they are spread.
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
                              description: "Effect of the tolerated taints: `NoSchedule`, `PreferNoSchedule` or `NoExecute`; absent for all."
                              enum:
                              - NoSchedule
                              - PreferNoSchedule
                              - NoExecute
                              type: string
                            key:
                              description: Key of the taint; absent for any.
                              maxLength: 316
                              type: string
                            operator:
                              default: Exists
                              description: "`Exists`: any value. `Equal`: the value given."
                              enum:
                              - Exists
                              - Equal
                              type: string
                            value:
                              description: Value of the taint. Set exactly when `operator` is 'Equal'.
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
                        description: >-
                          How evenly the key servers are spread over zones or nodes. Without an entry
                          they are spread over nodes where possible.
                        items:
                          description: How evenly pods are spread over one kind of place.
                          properties:
                            maxSkew:
                              default: 1
                              description: Largest allowed difference in the number of pods between two places.
                              format: int32
                              maximum: 8
                              minimum: 1
                              type: integer
                            topologyKey:
                              description: Node label that names the place, such as `topology.kubernetes.io/zone`.
                              maxLength: 316
                              minLength: 1
                              type: string
                            whenUnsatisfiable:
                              default: ScheduleAnyway
                              description: "What happens to a pod that would break the limit: `ScheduleAnyway` or `DoNotSchedule`."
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
                        description: Annotations. Those the operator sets itself win.
                        maxProperties: 32
                        type: object
                      labels:
                        additionalProperties:
                          maxLength: 1024
                          type: string
                        description: Labels. Those the operator sets itself win.
                        maxProperties: 32
                        type: object
                    type: object
                  priorities:
                    description: |-
                      Which key servers are preferred as primary: the highest priority wins. Those not listed have 100, 95, 90 and so on by
                      their ordinal. A key server that comes back does not replace the current primary.
                    items:
                      description: Priority of one key server in the choice of the primary.
                      properties:
                        ordinal:
                          description: "The key server: the number at the end of its pod's name."
                          format: int32
                          maximum: 7
                          minimum: 0
                          type: integer
                        priority:
                          description: Higher is preferred; the highest address breaks a tie.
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
                    description: Priority class of the key servers' pods; empty for the cluster's default.
                    maxLength: 253
                    type: string
                  registration:
                    description: How members choose among the key servers.
                    properties:
                      defaultOrder:
                        description: |-
                          Order in which members try the key servers, by ordinal. Those not listed come last, by ordinal. A GroupMember
                          may set its own.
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
                          Network interface of the key server that answers registrations; empty for any. Accepted for imported policies and not
                          used: key servers answer on every interface.
                        maxLength: 15
                        type: string
                      selection:
                        default: InOrder
                        description: |-
                          `InOrder`: every member starts with the first key server. `Spread`: members start with different ones and continue in
                          order, which spreads registrations evenly. The order of a GroupMember takes precedence.
                        enum:
                        - InOrder
                        - Spread
                        type: string
                    type: object
                  replicas:
                    default: 3
                    description: >-
                      How many key servers. At most five of them vote; more than five add capacity
                      for registrations.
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
                          Requests by resource name: `cpu`, `memory`, `ephemeral-storage`. Values are quantities written as strings, such as
                          `500m` or `128Mi`.
                        maxProperties: 8
                        type: object
                    type: object
                  service:
                    default:
                      natTraversalPort: 4500
                      port: 848
                      type: ClusterIP
                    description: How members reach the key servers.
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
                        description: >-
                          UDP port for registration through address translation, also through this
                          Service. It is 4500 and cannot be another.
                        format: int32
                        maximum: 65535
                        minimum: 1
                        type: integer
                        x-kubernetes-validations:
                        - message: must be 4500; members use no other port through address translation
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
                          `LoadBalancer` for members outside of the cluster. `ClusterIP` for members in it, and for others if your network
                          routes to that address. `NodePort` only behind your own load balancer or address translation that offers `port` and
                          4500 to members: they do not use node ports.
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
                    description: The volume each key server keeps its state on.
                    properties:
                      className:
                        description: >-
                          Storage class of the volume; absent for the cluster's default. It cannot be
                          changed.
                        maxLength: 253
                        type: string
                      retention:
                        default: Retain
                        description: "What happens to the volumes when the group is deleted: `Retain` keeps them, `Delete` deletes them."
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
                    type: object
                    x-kubernetes-validations:
                    - fieldPath: .className
                      message: "`className` is immutable"
                      rule: >-
                        has(self.className) == has(oldSelf.className) && (!has(self.className) ||
                        self.className == oldSelf.className)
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
                  Uses the key servers of another group. Members must then be authorized for each group. An existing group cannot
                  switch between `keyServers` and this field.
                properties:
                  groupRef:
                    description: The group that has the key servers, in the same namespace.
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
                required:
                - groupRef
                type: object
                x-kubernetes-validations:
                - fieldPath: .groupRef.namespace
                  message: "may not be set: this object must be in the namespace of the group that it names"
                  rule: "!has(self.groupRef.__namespace__)"
              migration:
                description: |-
                  Lets the operator start and stop encryption in steps that lose no traffic. The `direction` of the group and of its
                  GroupMembers is then the goal. Traffic that flows already stays unencrypted until its members are ready.
                properties:
                  holdSeconds:
                    default: 30
                    description: >-
                      Seconds for which the operator watches members before they start to drop
                      unencrypted packets.
                    format: int32
                    maximum: 3600
                    minimum: 1
                    type: integer
                  mode:
                    default: Automatic
                    description: "`Automatic`: the operator takes each step as soon as it can. `Paused`: it takes no step towards more encryption."
                    enum:
                    - Automatic
                    - Paused
                    type: string
                  onFailure:
                    default: RollBack
                    description: |-
                      What happens if members fail during that time. `RollBack`: they send unencrypted again until you retry. `Hold`: they
                      stay at their step until the failure is gone.
                    enum:
                    - RollBack
                    - Hold
                    type: string
                  openConnections:
                    default: Wait
                    description: |-
                      What happens if a member cannot take over an open connection to a Service. `Wait`: the step waits until the connection
                      ends. `Reset`: the step goes ahead and breaks the connection.
                    enum:
                    - Wait
                    - Reset
                    type: string
                  waves:
                    description: |-
                      The order in which namespaces start to encrypt under a rule between members. A wave starts when the earlier ones are
                      complete. Namespaces that are not listed form the last wave.
                    items:
                      description: Namespaces that migrate at the same time.
                      properties:
                        namespaces:
                          description: Names of namespaces.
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
              multicastDelivery:
                default: Multicast
                description: |-
                  How members send multicast traffic. `Multicast`: unchanged, in one packet that the network must deliver to all
                  receivers. `HeadEndReplication`: the sender makes a copy for every other member and sends it by unicast, for networks
                  without multicast, as most pod networks are. Costs the sender one packet for each member.
                enum:
                - Multicast
                - HeadEndReplication
                type: string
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
                description: The exchange in which a member registers.
                properties:
                  gdoi:
                    description: Members that speak GDOI (RFC 6407), as routers do.
                    properties:
                      acknowledgements:
                        default: Required
                        description: |-
                          Whether members acknowledge rekeys (RFC 8263). `Required`: one that does not is removed like any silent member.
                          `Disabled`: for routers that cannot; key servers then never know whether a rekey has arrived.
                        enum:
                        - Required
                        - Disabled
                        type: string
                      mode:
                        default: Disabled
                        description: |-
                          `Disabled`: GDOI is not answered. `Allowed`: members that speak it may join, each with an RSA certificate, or a
                          pre-shared key for its address. The group can then use only what
                          GDOI has words for, and the condition `Stalled` names what else it asks for. `Only`: the same, and members that speak
                          G-IKEv2 are refused; such a group may use AES-CBC.
                        enum:
                        - Disabled
                        - Allowed
                        - Only
                        type: string
                      signatureEncoding:
                        default: DigestInfo
                        description: |-
                          What these signatures sign. `DigestInfo`: the hash with its name, as usual. `BareHash`: the hash alone, for routers that
                          refuse rekeys otherwise.
                        enum:
                        - DigestInfo
                        - BareHash
                        type: string
                      signatureHash:
                        default: SHA256
                        description: "Hash of the signatures of rekeys: `SHA256`, or `SHA1` for routers that have no other."
                        enum:
                        - SHA256
                        - SHA1
                        type: string
                    type: object
                  keyServerLifetimeSeconds:
                    default: 86400
                    description: |-
                      Seconds a key server keeps the association of a registration. Accepted for imported policies and not used: key
                      servers close an association that was idle for ten seconds.
                    format: int32
                    maximum: 86400
                    minimum: 1
                    type: integer
                  memberLifetimeSeconds:
                    default: 3600
                    description: |-
                      Seconds a member keeps the association of a registration. Accepted for imported policies and not used, like
                      `keyServerLifetimeSeconds`.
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
                      What may protect the exchange, best first. Members offer this, and a key server registers a member only with what
                      the member's group names here, whatever other groups on the same key servers accept.
                    items:
                      description: One combination of algorithms for the registration exchange.
                      properties:
                        dhGroup:
                          default: X25519MLKEM768
                          description: |-
                            Key exchange. `X25519MLKEM768` adds a post-quantum key encapsulation, so that traffic recorded today stays
                            secret if X25519 is broken one day.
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
                      Largest number of registrations in progress at one key server; 0 for no limit. A member beyond the limit gets no
                      answer and retries; registered members are not affected. Key servers of several groups apply the lowest limit.
                    format: int32
                    maximum: 99999
                    minimum: 0
                    type: integer
                  resourceThresholdPercent:
                    default: 75
                    description: |-
                      Percentage of its connection slots at which a key server refuses new members until some are free. It has 4,096 slots
                      for unauthenticated members and 32,768 in total. Key servers of several groups apply the lowest percentage.
                    format: int32
                    maximum: 100
                    minimum: 1
                    type: integer
                  withoutQuorum:
                    default: Register
                    description: |-
                      What a key server does with new members while it has no quorum. `Register`: it gives them the existing keys until the
                      current one expires. `Refuse`: it refuses them. It creates no new key in either case.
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
                description: How new keys reach the members.
                properties:
                  kekLifetimeSeconds:
                    default: 86400
                    description: Seconds the key lives that protects the rekeys themselves (KEK).
                    format: int32
                    maximum: 86400
                    minimum: 300
                    type: integer
                  leadTimeSeconds:
                    default: 120
                    description: How many seconds before a key's end its successor is on its way at the latest.
                    format: int32
                    maximum: 3600
                    minimum: 10
                    type: integer
                  multicast:
                    description: Where multicast rekeys go. Set exactly when `transport` is 'Multicast'.
                    properties:
                      address:
                        description: >-
                          Multicast address the rekeys are sent to. A rule that leaves this address
                          unencrypted is added automatically.
                        maxLength: 45
                        minLength: 2
                        type: string
                        x-kubernetes-validations:
                        - message: "must be a routable multicast address: IPv4 in 224.0.1.0-239.255.255.255 or IPv6 in ff00::/8"
                          rule: "isIP(self) && (ip(self).family() == 4 ? cidr('224.0.0.0/4').containsIP(self) && !cidr('224.0.0.0/24').containsIP(self) : cidr('ff00::/8').containsIP(self))"
                      hopLimit:
                        default: 32
                        description: Routers a rekey may pass.
                        format: int32
                        maximum: 255
                        minimum: 1
                        type: integer
                      interfaceName:
                        description: |-
                          Network interface on which the key servers send rekeys; by default the one with their address. Members listen on all
                          protected interfaces.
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
                          Which senders members accept at this address. `Any`: all, since a rekey is signed. `KeyServers`: members join for
                          packets of the key servers only (source-specific multicast: IGMPv3, MLDv2).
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
                    description: How often a rekey is repeated.
                    properties:
                      attempts:
                        default: 2
                        description: Repetitions after the first copy.
                        format: int32
                        maximum: 10
                        minimum: 0
                        type: integer
                      periodSeconds:
                        default: 10
                        description: Seconds between two copies.
                        format: int32
                        maximum: 60
                        minimum: 10
                        type: integer
                    type: object
                  signature:
                    default: RSAPSS3072
                    description: |-
                      Algorithm that signs rekeys, so that a member cannot impersonate the key server. `RSAPSS3072`: RSASSA-PSS with
                      SHA-256 and a key of 3072 bits. `Ed25519`: smaller and faster.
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
                        description: Secret with the key as encrypted PKCS#8. Set exactly when `source` is 'Secret'.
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
                        description: "`Generated`: the key servers create it once and share it. `Secret`: you provide it."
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
                      `Unicast`: every member gets a copy and acknowledges it. `Multicast`: all members get the same packet; the network
                      must support multicast, which pod networks rarely do.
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
                        description: Seconds a member has to acknowledge before the rekey is sent to it again.
                        format: int32
                        maximum: 60
                        minimum: 1
                        type: integer
                      batchSize:
                        default: 30
                        description: Members that a rekey is sent to at a time.
                        format: int32
                        maximum: 1000
                        minimum: 1
                        type: integer
                      evictionThreshold:
                        default: 3
                        description: >-
                          Consecutive rekeys that a member may leave unacknowledged before it must
                          register again.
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
              traffic:
                default:
                  activationDelaySeconds: 5
                  deactivationDelaySeconds: 15
                  lifetimeKilobytes: 4608000
                  lifetimeSeconds: 3600
                  prestagedKeys: 1
                  senderIDBits: 24
                description: The keys that encrypt traffic (TEK).
                properties:
                  activationDelaySeconds:
                    default: 5
                    description: |-
                      Seconds between the arrival of a key that is to be used at once and its first use for sending, so that every
                      member can receive with it before anyone sends with it.
                    format: int32
                    maximum: 60
                    minimum: 1
                    type: integer
                  deactivationDelaySeconds:
                    default: 15
                    description: >-
                      Seconds a replaced key is still accepted for receiving, so that packets in
                      transit are not lost.
                    format: int32
                    maximum: 120
                    minimum: 2
                    type: integer
                  lifetimeKilobytes:
                    default: 4608000
                    description: |-
                      Kilobytes one member may encrypt under a key before it is replaced. The limit that is reached first applies. A
                      SecurityAssociation may set its own.
                    format: int64
                    maximum: 4294967295
                    minimum: 2560
                    type: integer
                  lifetimeSeconds:
                    default: 3600
                    description: >-
                      Seconds a key encrypts traffic before the next one takes over. A
                      SecurityAssociation may set its own.
                    format: int32
                    maximum: 86400
                    minimum: 120
                    type: integer
                  prestagedKeys:
                    default: 1
                    description: |-
                      How many future keys every member holds beside the current one. If all key servers are lost, traffic continues for
                      about this many more lifetimes. An eviction replaces the future keys too.
                    format: int32
                    maximum: 3
                    minimum: 0
                    type: integer
                  senderIDBits:
                    default: 24
                    description: |-
                      Bits of every packet's counter that name its sender. More bits allow more registrations before a new epoch of
                      keys is needed; fewer leave each sender more packets: 2 to the power of 64 less this number.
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
                may not be added to a group that exists, nor removed from it; create the group
                again under a new name
              rule: has(self.externalKeyServers) == has(oldSelf.externalKeyServers)
            - fieldPath: .authorization.mode
              message: "`authorization.mode` may not be 'Disabled' when `keyServersFrom` is set"
              rule: "!has(self.keyServersFrom) || self.authorization.mode != 'Disabled'"
            - fieldPath: .keyServersFrom
              message: >-
                may not be added to a group that exists, nor removed from it; create the group
                again under a new name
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
          status:
            default:
              observedGeneration: -1
            description: What is. Written by the operator only.
            properties:
              conditions:
                description: "Ready, KeyServersAvailable, PolicyAccepted, SigningKeyReady, KeysCurrent; and while they hold: Reconciling, Stalled, Paused, MembersAhead, PodsLeftBehind, SecurityReduced. With `migration`: Migrated."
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
              evicted:
                description: >-
                  Evicted members. The operator evicts them again when the key servers have lost
                  their state.
                properties:
                  epoch:
                    description: >-
                      Epoch of the group's keys when the list was read. After a restore from
                      snapshots, it differs or `keyGeneration` is lower.
                    format: int64
                    maximum: 9007199254740991
                    minimum: 0
                    type: integer
                  formation:
                    description: >-
                      Name of the state of the key servers that holds them, as in
                      `keyServers.formation`.
                    maxLength: 64
                    type: string
                  identities:
                    description: >-
                      Their identities, such as `FQDN:web-0.shop.member.getvpn`; the subject of a
                      certificate in DER.
                    items:
                      maxLength: 1024
                      type: string
                    maxItems: 1000
                    type: array
                    x-kubernetes-list-type: atomic
                  keyGeneration:
                    description: Generation of the group's keys when the list was read.
                    format: int64
                    maximum: 9007199254740991
                    minimum: 0
                    type: integer
                type: object
              keyServers:
                description: The key servers.
                properties:
                  formation:
                    description: >-
                      Name of the state that the key servers share. It changes when all of them have
                      lost their volumes.
                    maxLength: 64
                    type: string
                  formationsLost:
                    description: >-
                      How often all of them lost their volumes and started over. Members then get new
                      keys and drop the old ones.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  peers:
                    description: Each key server.
                    items:
                      description: State of one key server.
                      properties:
                        address:
                          description: Address of its pod now; members are told when it changes.
                          maxLength: 45
                          type: string
                        ordinal:
                          description: The number at the end of its pod's name.
                          format: int32
                          maximum: 7
                          minimum: 0
                          type: integer
                        registered:
                          description: Members that registered with it.
                          format: int32
                          maximum: 2147483647
                          minimum: 0
                          type: integer
                        role:
                          description: "`Primary`, `Secondary` (votes), or `Learner` (does not vote)."
                          enum:
                          - Primary
                          - Secondary
                          - Learner
                          type: string
                        state:
                          description: "`Up`, `Down` or `Unknown`."
                          enum:
                          - Up
                          - Down
                          - Unknown
                          type: string
                        version:
                          description: Version of its program.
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
                    description: Name of the key server that creates the keys.
                    maxLength: 253
                    type: string
                  ready:
                    description: Key servers that are ready.
                    format: int32
                    maximum: 8
                    minimum: 0
                    type: integer
                  replicas:
                    description: Key servers that exist.
                    format: int32
                    maximum: 8
                    minimum: 0
                    type: integer
                  selector:
                    description: Label selector of the key servers' pods.
                    maxLength: 512
                    type: string
                  summary:
                    description: Ready and requested key servers, such as `3/3`.
                    maxLength: 32
                    type: string
                  term:
                    description: Raft term of the primary.
                    format: int64
                    maximum: 9007199254740991
                    minimum: 0
                    type: integer
                type: object
              keys:
                description: State of the keys, without key material.
                properties:
                  epoch:
                    description: Number of the current generation of keys.
                    format: int64
                    maximum: 9007199254740991
                    minimum: 0
                    type: integer
                  lastRekeyAcknowledged:
                    description: Members that acknowledged the last rekey, such as `12/12`.
                    maxLength: 32
                    type: string
                  lastRekeyTime:
                    description: When keys were last sent.
                    format: date-time
                    type: string
                  nextRekeyTime:
                    description: When keys will be sent next.
                    format: date-time
                    type: string
                type: object
              lastHandledRekeyRequest:
                description: >-
                  Value of the annotation `getvpn.dev/rekey-requested-at` that was acted on last;
                  a longer one is cut.
                maxLength: 256
                type: string
              members:
                description: Numbers of members.
                properties:
                  expected:
                    description: Members that should be registered.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  failClosedActive:
                    description: Members that block traffic because they have no keys.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  outdated:
                    description: Members that run an older version.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  registered:
                    description: Members that hold the current keys.
                    format: int32
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  summary:
                    description: Registered of expected, such as `12/12`.
                    maxLength: 32
                    type: string
                type: object
              migration:
                description: >-
                  The step of the rules with networks, if the group has `migration`. All members
                  take it together.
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
              namespaces:
                description: |-
                  Namespaces that take part: the group's own, and the allowed ones that have a GroupMember for it. Absent if the group
                  never had `allowedNamespaces`.
                items:
                  maxLength: 63
                  type: string
                maxItems: 1000
                type: array
                x-kubernetes-list-type: atomic
              observedGeneration:
                description: "`metadata.generation` this status was computed for; -1 before the first time."
                format: int64
                maximum: 9007199254740991
                minimum: -1
                type: integer
              podSelectors:
                additionalProperties:
                  items:
                    description: Which pods a GroupMember chooses.
                    properties:
                      groupMember:
                        description: Name of the GroupMember.
                        maxLength: 253
                        type: string
                      matchLabels:
                        additionalProperties:
                          maxLength: 1024
                          type: string
                        description: The labels that its pods have; all pods without any.
                        maxProperties: 64
                        type: object
                    required:
                    - groupMember
                    type: object
                  maxItems: 5000
                  type: array
                  x-kubernetes-list-type: atomic
                description: |-
                  Which pods the group's GroupMembers choose, by one of the labels that each asks for, such as `app=web`, or by nothing for all
                  pods. The API server refuses such a pod when it has no sidecar.
                maxProperties: 5000
                type: object
              policy:
                description: The policy made from the group's SecurityAssociations.
                properties:
                  implicitRules:
                    description: >-
                      Rules that were added automatically, such as the one that leaves rekeys
                      unencrypted.
                    format: int32
                    maximum: 1000
                    minimum: 0
                    type: integer
                  permitRules:
                    description: Rules that encrypt, reverse rules included.
                    format: int32
                    maximum: 1000
                    minimum: 0
                    type: integer
                  revision:
                    description: Short name of this version of the policy; equal policies have equal names.
                    maxLength: 64
                    type: string
                  securityAssociations:
                    description: Security associations every member holds.
                    format: int32
                    maximum: 1000
                    minimum: 0
                    type: integer
                type: object
              senderIDs:
                description: >-
                  Numbers given to senders so that no two of them ever use the same counter under
                  one key.
                properties:
                  capacity:
                    description: Available numbers.
                    format: int64
                    maximum: 4294967296
                    minimum: 0
                    type: integer
                  used:
                    description: Numbers assigned in this epoch.
                    format: int64
                    maximum: 4294967296
                    minimum: 0
                    type: integer
                type: object
              signingKey:
                description: The key that signs rekeys, without key material.
                properties:
                  bits:
                    description: Size of the key.
                    format: int32
                    maximum: 4096
                    minimum: 0
                    type: integer
                  createdTime:
                    description: When the key was made.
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
