# Generated from charts/getvpn by `cargo xtask generate`. Do not edit.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: getvpn-operator
  namespace: getvpn-system
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: getvpn
      app.kubernetes.io/component: operator
      app.kubernetes.io/instance: getvpn
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: getvpn-operator
  namespace: getvpn-system
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
# Only the operator's pod spec asks for a token.
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: getvpn-operator
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
rules:
  # Reads groups, sets and removes their finalizer; adds labelled namespaces to the group `cluster`.
  - apiGroups:
      - getvpn.dev
    resources:
      - getvpngroups
    verbs:
      - list
      - watch
      - patch
  # Tells members the addresses of node ports, and those from which their own node probes them.
  - apiGroups:
      - ""
    resources:
      - nodes
    verbs:
      - list
      - watch
  # Checks the token of a pod that enrols.
  - apiGroups:
      - authentication.k8s.io
    resources:
      - tokenreviews
    verbs:
      - create
  # Sees requests for certificates of gateways and VMs.
  - apiGroups:
      - certificates.k8s.io
    resources:
      - certificatesigningrequests
    verbs:
      - list
      - watch
  # Answers those that are for its own signer; the next rule leaves it no others.
  - apiGroups:
      - certificates.k8s.io
    resources:
      - certificatesigningrequests/approval
      - certificatesigningrequests/status
    verbs:
      - patch
  # Is that signer.
  - apiGroups:
      - certificates.k8s.io
    resources:
      - signers
    resourceNames:
      - getvpn.dev/group-member
    verbs:
      - approve
      - sign
  # Asks whether whoever made such a request may be that member.
  - apiGroups:
      - authorization.k8s.io
    resources:
      - subjectaccessreviews
    verbs:
      - create
  # Fills in the authority of the webhook's certificate.
  - apiGroups:
      - admissionregistration.k8s.io
    resources:
      - mutatingwebhookconfigurations
    resourceNames:
      - getvpn-injection
    verbs:
      - get
      - patch
  # Is ready when the API server judges pods by GroupMembers, at most half a minute after they were defined.
  - apiGroups:
      - apiextensions.k8s.io
    resources:
      - customresourcedefinitions
    resourceNames:
      - groupmembers.getvpn.dev
    verbs:
      - get
  # Creates the GroupMember `protected` in namespaces that are labelled `protect`.
  - apiGroups:
      - getvpn.dev
    resources:
      - groupmembers
    verbs:
      - create
  # Checks for a default StorageClass before it creates the group `cluster`.
  - apiGroups:
      - storage.k8s.io
    resources:
      - storageclasses
    verbs:
      - list
  # Knows which namespaces want injection, from their labels.
  - apiGroups:
      - ""
    resources:
      - namespaces
    verbs:
      - list
      - watch
  # Tells members the networks of cluster IPs, so that they hold back packets to Services that they do not know yet.
  - apiGroups:
      - networking.k8s.io
    resources:
      - servicecidrs
    verbs:
      - list
  # Reads what users want.
  - apiGroups:
      - getvpn.dev
    resources:
      - securityassociations
      - groupmembers
    verbs:
      - list
      - watch
  # Reports what is.
  - apiGroups:
      - getvpn.dev
    resources:
      - getvpngroups/status
      - securityassociations/status
      - groupmembers/status
    verbs:
      - patch
  # Owns objects whose deletion holds up the group's, where the cluster enforces this.
  - apiGroups:
      - getvpn.dev
    resources:
      - getvpngroups/finalizers
    verbs:
      - update
  # Runs key servers; deletes a StatefulSet, never its pods, only to make it again with larger volumes.
  - apiGroups:
      - apps
    resources:
      - statefulsets
    verbs:
      - list
      - watch
      - create
      - patch
      - delete
  # Key servers are found, configured and run without API token; pods with a sidecar find the enrolment endpoint.
  - apiGroups:
      - ""
    resources:
      - services
      - configmaps
      - serviceaccounts
    verbs:
      - list
      - watch
      - create
      - patch
  # One key server is down at a time.
  - apiGroups:
      - policy
    resources:
      - poddisruptionbudgets
    verbs:
      - list
      - watch
      - create
      - patch
  # Says who may talk to key servers; lets encrypted packets pass in protected namespaces; members enforce those of their pods.
  - apiGroups:
      - networking.k8s.io
    resources:
      - networkpolicies
    verbs:
      - list
      - watch
      - create
      - patch
  # Writes the certificates of a group and reads the pre-shared keys a group names; never lists or watches.
  - apiGroups:
      - ""
    resources:
      - secrets
    verbs:
      - get
      - create
      - patch
  # Lets volumes grow; sees whether there are any before it makes a sealing key.
  - apiGroups:
      - ""
    resources:
      - persistentvolumeclaims
    verbs:
      - get
      - patch
  # Follows key servers, pods with a sidecar and those that members meet unencrypted by `bypassPods`; finds pods that should have a sidecar; checks the pod behind a token; replaces key servers one by one.
  - apiGroups:
      - ""
    resources:
      - pods
    verbs:
      - get
      - list
      - watch
      - delete
  # Tells users what happened.
  - apiGroups:
      - events.k8s.io
    resources:
      - events
    verbs:
      - create
      - patch
  # Tells members the endpoints of Services, which they translate themselves.
  - apiGroups:
      - discovery.k8s.io
    resources:
      - endpointslices
    verbs:
      - list
      - watch
---
# What people may do with groups. With `rbac.aggregate` the cluster's roles `view`, `edit` and `admin` include it.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: getvpn-view
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-view: "true"
rules:
  - apiGroups:
      - getvpn.dev
    resources:
      - getvpngroups
      - groupmembers
      - securityassociations
    verbs:
      - get
      - list
      - watch
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: getvpn-edit
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
rules:
  # The status is the operator's alone.
  - apiGroups:
      - getvpn.dev
    resources:
      - getvpngroups
      - getvpngroups/scale
      - groupmembers
      # Who may create it gets certificates for gateways and VMs.
      - groupmembers/certificate
      - securityassociations
    verbs:
      - create
      - delete
      - deletecollection
      - patch
      - update
---
# To ask for a certificate at all: requests are in no namespace, so this needs a ClusterRoleBinding. What is signed depends
# on groupmembers/certificate alone.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: getvpn-request-certificates
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
rules:
  - apiGroups:
      - certificates.k8s.io
    resources:
      - certificatesigningrequests
    verbs:
      - create
      - watch
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: getvpn-operator
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: getvpn-operator
subjects:
  - kind: ServiceAccount
    name: getvpn-operator
    namespace: getvpn-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: getvpn-operator
  namespace: getvpn-system
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
rules:
  # Creates the group `cluster` for namespaces that are labelled `protect`.
  - apiGroups:
      - getvpn.dev
    resources:
      - getvpngroups
      - securityassociations
    verbs:
      - create
  # Tells members the address of the enrolment endpoint.
  - apiGroups:
      - ""
    resources:
      - services
    resourceNames:
      - getvpn-enrolment
    verbs:
      - get
  # One replica acts.
  - apiGroups:
      - coordination.k8s.io
    resources:
      - leases
    verbs:
      - create
  # One replica acts.
  - apiGroups:
      - coordination.k8s.io
    resources:
      - leases
    resourceNames:
      - getvpn-operator
    verbs:
      - get
      - patch
  # Keeps the private keys of the groups' authorities and of its own endpoints.
  - apiGroups:
      - ""
    resources:
      - secrets
    verbs:
      - get
      - create
      - delete
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: getvpn-operator
  namespace: getvpn-system
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: getvpn-operator
subjects:
  - kind: ServiceAccount
    name: getvpn-operator
    namespace: getvpn-system
---
# The API server calls the webhook here.
apiVersion: v1
kind: Service
metadata:
  name: getvpn-webhook
  namespace: getvpn-system
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/component: operator
    app.kubernetes.io/instance: getvpn
  ports:
    - name: webhook
      port: 443
      targetPort: webhook
      protocol: TCP
---
# Members enrol here.
apiVersion: v1
kind: Service
metadata:
  name: getvpn-enrolment
  namespace: getvpn-system
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/component: operator
    app.kubernetes.io/instance: getvpn
  ports:
    - name: enrolment
      port: 10251
      targetPort: enrolment
      protocol: TCP
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: getvpn-operator
  namespace: getvpn-system
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  replicas: 2
  # A new pod answers the webhook before an old one goes.
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels:
      app.kubernetes.io/name: getvpn
      app.kubernetes.io/component: operator
      app.kubernetes.io/instance: getvpn
  template:
    metadata:
      labels:
        app.kubernetes.io/name: getvpn
        app.kubernetes.io/component: operator
        app.kubernetes.io/instance: getvpn
        app.kubernetes.io/part-of: getvpn
        app.kubernetes.io/version: "0.2.0"
      annotations:
        kubectl.kubernetes.io/default-container: operator
    spec:
      serviceAccountName: getvpn-operator
      automountServiceAccountToken: true
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 30
      containers:
        - name: operator
          image: getvpn/operator:0.2.0
          imagePullPolicy: IfNotPresent
          args:
            # Kustomize overlays replace these two by their place.
            - --key-server-image=getvpn/keyserver:0.2.0
            - --sidecar-image=getvpn/gm-sidecar:0.2.0
            - --restrict-groups=auto
            - --tun-device=HostPath
            - --webhook=enabled
            - --webhook-listen=[::]:10250
            - --enrolment-listen=[::]:10251
            - --metrics-listen=[::]:8080
            - --lease-duration-seconds=15
            - --max-concurrent-reconciles=8
            - --log=info
            - --log-format=json
          env:
            - name: GETVPN_NAMESPACE
              valueFrom:
                fieldRef:
                  apiVersion: v1
                  fieldPath: metadata.namespace
            - name: GETVPN_POD_NAME
              valueFrom:
                fieldRef:
                  apiVersion: v1
                  fieldPath: metadata.name
          ports:
            - name: metrics
              containerPort: 8080
              protocol: TCP
            - name: webhook
              containerPort: 10250
              protocol: TCP
            - name: enrolment
              containerPort: 10251
              protocol: TCP
          # Requests arrive until every node knows that this pod goes; it answers them.
          lifecycle:
            preStop:
              sleep:
                seconds: 5
          startupProbe:
            httpGet:
              path: /livez
              port: metrics
            periodSeconds: 1
            failureThreshold: 60
          livenessProbe:
            httpGet:
              path: /livez
              port: metrics
            periodSeconds: 10
          readinessProbe:
            httpGet:
              path: /readyz
              port: metrics
            periodSeconds: 2
          resources:
            limits:
              memory: 256Mi
            requests:
              cpu: 50m
              memory: 64Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop:
                - ALL
      affinity:
        # Zones are no constraint below: where nodes have no zone, the scheduler would leave all constraints out.
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: getvpn
                    app.kubernetes.io/component: operator
                    app.kubernetes.io/instance: getvpn
                matchLabelKeys:
                  - pod-template-hash
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: getvpn
              app.kubernetes.io/component: operator
              app.kubernetes.io/instance: getvpn
          # During a roll-out pods of the old version do not count.
          matchLabelKeys:
            - pod-template-hash
---
# The operator writes `caBundle`, under a field manager of its own, so that applying this again does not remove it.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: getvpn-injection
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
webhooks:
  - name: injection.getvpn.dev
    admissionReviewVersions:
      - v1
    clientConfig:
      service:
        name: getvpn-webhook
        namespace: getvpn-system
        path: /mutate-pods
        port: 443
    rules:
      - apiGroups:
          - ""
        apiVersions:
          - v1
        operations:
          - CREATE
        resources:
          - pods
        scope: Namespaced
    namespaceSelector:
      matchLabels:
        getvpn.dev/injection: enabled
      matchExpressions:
        - key: getvpn.dev/injection
          operator: In
          values:
            - enabled
            - protect
        - key: kubernetes.io/metadata.name
          operator: NotIn
          values:
            - getvpn-system
            - kube-node-lease
            - kube-public
            - kube-system
    objectSelector:
      matchExpressions:
        - key: getvpn.dev/inject
          operator: NotIn
          values:
            - disabled
        # Key servers get no sidecar, and a lost one must come back while the operator is away.
        - key: getvpn.dev/role
          operator: NotIn
          values:
            - key-server
    # Selectors cannot exclude names by their beginning.
    matchConditions:
      - name: not-of-the-cluster
        expression: "!request.namespace.startsWith('kube-')"
    failurePolicy: Fail
    matchPolicy: Equivalent
    reinvocationPolicy: IfNeeded
    # It writes Events.
    sideEffects: NoneOnDryRun
    timeoutSeconds: 5
  - name: protection.getvpn.dev
    admissionReviewVersions:
      - v1
    clientConfig:
      service:
        name: getvpn-webhook
        namespace: getvpn-system
        path: /mutate-protected-pods
        port: 443
    rules:
      - apiGroups:
          - ""
        apiVersions:
          - v1
        operations:
          - CREATE
        resources:
          - pods
        scope: Namespaced
    namespaceSelector:
      matchLabels:
        getvpn.dev/injection: protect
      matchExpressions:
        - key: getvpn.dev/injection
          operator: In
          values:
            - enabled
            - protect
        - key: kubernetes.io/metadata.name
          operator: NotIn
          values:
            - getvpn-system
            - kube-node-lease
            - kube-public
            - kube-system
    objectSelector:
      matchExpressions:
        - key: getvpn.dev/inject
          operator: NotIn
          values:
            - disabled
        # Key servers get no sidecar, and a lost one must come back while the operator is away.
        - key: getvpn.dev/role
          operator: NotIn
          values:
            - key-server
    # Selectors cannot exclude names by their beginning.
    matchConditions:
      - name: not-of-the-cluster
        expression: "!request.namespace.startsWith('kube-')"
    failurePolicy: Fail
    matchPolicy: Equivalent
    reinvocationPolicy: IfNeeded
    # It writes Events.
    sideEffects: NoneOnDryRun
    timeoutSeconds: 5
---
# Tells the operator whether the API server knows GroupMembers already. It asks for this Lease without having it made: until then
# the question is refused.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-definitions
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  failurePolicy: Fail
  paramKind:
    apiVersion: getvpn.dev/v1alpha1
    kind: GroupMember
  matchConstraints:
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: getvpn-system
    resourceRules:
    - apiGroups: [coordination.k8s.io]
      apiVersions: [v1]
      operations: [CREATE]
      resources: [leases]
      resourceNames: [getvpn-definitions]
  validations:
  - expression: "true"
---
# What no webhook sees: a sidecar that another webhook damaged after ours had run, and a pod that never passed ours.
# The API server evaluates these itself.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-intact-sidecar
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  failurePolicy: Fail
  matchConstraints:
    namespaceSelector:
      matchExpressions:
        - key: getvpn.dev/injection
          operator: In
          values:
            - enabled
            - protect
        - key: kubernetes.io/metadata.name
          operator: NotIn
          values:
            - getvpn-system
            - kube-node-lease
            - kube-public
            - kube-system
    resourceRules:
    - apiGroups: [""]
      apiVersions: [v1]
      operations: [CREATE]
      resources: [pods]
  matchConditions:
  # By what the injector leaves behind, or by naming GroupMembers, which the webhook obeys unless the pod can have no sidecar
  # or opted out.
  - name: says-it-is-a-member
    expression: >-
      (has(object.metadata.annotations) && 'getvpn.dev/injected' in object.metadata.annotations)
      || (has(object.metadata.labels) && object.metadata.labels.exists(label, label.startsWith('member.getvpn.dev/')))
      || (has(object.metadata.annotations) && 'getvpn.dev/group-members' in object.metadata.annotations
      && object.metadata.annotations['getvpn.dev/group-members'].matches('[^ ,]')
      && !('kubernetes.io/config.mirror' in object.metadata.annotations)
      && !(has(object.spec.hostNetwork) && object.spec.hostNetwork)
      && !(has(object.metadata.labels) && (
      ('getvpn.dev/inject' in object.metadata.labels && object.metadata.labels['getvpn.dev/inject'] == 'disabled')
      || ('getvpn.dev/role' in object.metadata.labels && object.metadata.labels['getvpn.dev/role'] == 'key-server'))))
  validations:
  # Or the agent of its node runs its member, and it can run nowhere else.
  - expression: >-
      (has(object.spec.initContainers) && object.spec.initContainers.exists(container, container.name == 'getvpn'))
      || (has(object.metadata.annotations) && 'getvpn.dev/node-member' in object.metadata.annotations
      && has(object.spec.nodeSelector) && 'getvpn.dev/node-agent' in object.spec.nodeSelector)
    message: "the pod says it is a getvpn member and has no sidecar `getvpn` in `initContainers`: if the webhook `getvpn-injection` was not asked, create the pod again; if another webhook removed the sidecar, let getvpn's run last"
    reason: Forbidden
  - expression: >-
      !has(object.spec.initContainers) || object.spec.initContainers.all(container, container.name != 'getvpn')
      || object.spec.initContainers[0].name == 'getvpn'
    message: "the sidecar `getvpn` must be the first of `initContainers`, or earlier containers would run unprotected"
    reason: Forbidden
  - expression: >-
      !has(object.spec.initContainers) || object.spec.initContainers.all(container, container.name != 'getvpn'
      || (has(container.restartPolicy) && container.restartPolicy == 'Always'))
    message: "the sidecar `getvpn` must have `restartPolicy: Always`; another webhook may have dropped the field"
    reason: Forbidden
  - expression: >-
      !has(object.spec.initContainers) || object.spec.initContainers.all(container, container.name != 'getvpn'
      || (has(container.securityContext) && has(container.securityContext.capabilities)
      && has(container.securityContext.capabilities.add) && 'NET_ADMIN' in container.securityContext.capabilities.add))
    message: "the sidecar `getvpn` must have the capability NET_ADMIN"
    reason: Forbidden
  - expression: >-
      !has(object.spec.initContainers) || object.spec.initContainers.all(container, container.name != 'getvpn'
      || has(container.startupProbe))
    message: "the sidecar `getvpn` must have a `startupProbe`, for which the other containers wait"
    reason: Forbidden
---
# Judged once for every group of the pod's namespace: for every GroupMember it would take the API server a millisecond each.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-members-have-a-sidecar
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  failurePolicy: Fail
  paramKind:
    apiVersion: getvpn.dev/v1alpha1
    kind: GetVpnGroup
  matchConstraints:
    namespaceSelector:
      matchExpressions:
        - key: getvpn.dev/injection
          operator: In
          values:
            - enabled
            - protect
        - key: kubernetes.io/metadata.name
          operator: NotIn
          values:
            - getvpn-system
            - kube-node-lease
            - kube-public
            - kube-system
    resourceRules:
    - apiGroups: [""]
      apiVersions: [v1]
      operations: [CREATE]
      resources: [pods]
  matchConditions:
  - name: can-have-a-sidecar
    expression: >-
      !(has(object.spec.hostNetwork) && object.spec.hostNetwork)
      && !(has(object.metadata.annotations) && 'kubernetes.io/config.mirror' in object.metadata.annotations)
  - name: did-not-opt-out
    expression: >-
      !(has(object.metadata.labels) && (
      ('getvpn.dev/inject' in object.metadata.labels && object.metadata.labels['getvpn.dev/inject'] == 'disabled')
      || ('getvpn.dev/role' in object.metadata.labels && object.metadata.labels['getvpn.dev/role'] == 'key-server')))
  - name: has-no-sidecar
    expression: >-
      !has(object.spec.initContainers) || size(object.spec.initContainers) == 0
      || object.spec.initContainers[0].name != 'getvpn'
  - name: has-no-member-on-its-node
    expression: >-
      !(has(object.metadata.annotations) && 'getvpn.dev/node-member' in object.metadata.annotations
      && has(object.spec.nodeSelector) && 'getvpn.dev/node-agent' in object.spec.nodeSelector)
  variables:
  - name: labels
    expression: "has(object.metadata.labels) ? object.metadata.labels : {}"
  # GroupMembers stand under one label of theirs, and those that choose all pods under none.
  - name: choosing
    expression: >-
      !has(params.status) || !has(params.status.podSelectors) ? [] :
      (variables.labels.map(label, label + '=' + variables.labels[label]) + ['']).filter(key,
      key in params.status.podSelectors && params.status.podSelectors[key].exists(selector,
      !has(selector.matchLabels) || selector.matchLabels.all(label,
      label in variables.labels && variables.labels[label] == selector.matchLabels[label])))
  validations:
  - expression: size(variables.choosing) == 0
    messageExpression: >-
      'GroupMember `' + params.status.podSelectors[variables.choosing[0]].filter(selector,
      !has(selector.matchLabels) || selector.matchLabels.all(label,
      label in variables.labels && variables.labels[label] == selector.matchLabels[label]))[0].groupMember + '` chooses this pod, which has no sidecar `getvpn`: the webhook `getvpn-injection` was not asked; create the pod again, or label it `getvpn.dev/inject: disabled`'
    reason: Forbidden
---
# A node that starts again reads the annotation once more, and would start the pod without its member.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-node-members-stay
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  failurePolicy: Fail
  matchConstraints:
    namespaceSelector:
      matchExpressions:
        - key: getvpn.dev/injection
          operator: In
          values:
            - enabled
            - protect
        - key: kubernetes.io/metadata.name
          operator: NotIn
          values:
            - getvpn-system
            - kube-node-lease
            - kube-public
            - kube-system
    resourceRules:
    - apiGroups: [""]
      apiVersions: [v1]
      operations: [UPDATE]
      resources: [pods]
  matchConditions:
  - name: has-a-member-on-its-node
    expression: >-
      has(oldObject.metadata.annotations) && 'getvpn.dev/node-member' in oldObject.metadata.annotations
  validations:
  - expression: >-
      has(object.metadata.annotations) && 'getvpn.dev/node-member' in object.metadata.annotations
      ? object.metadata.annotations['getvpn.dev/node-member'] == oldObject.metadata.annotations['getvpn.dev/node-member']
      : has(object.metadata.labels) && 'getvpn.dev/inject' in object.metadata.labels
      && object.metadata.labels['getvpn.dev/inject'] == 'disabled'
    message: "the annotation `getvpn.dev/node-member` of a pod cannot be changed; to end its membership, label the pod `getvpn.dev/inject: disabled`"
    reason: Forbidden
---
# Roles allow the operator to change objects of some kinds, whatever their names. This leaves it those that are getvpn's.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-operator-changes-its-own
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE, DELETE]
        resources: [configmaps, persistentvolumeclaims, secrets, serviceaccounts, services]
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [DELETE]
        resources: [pods]
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [CREATE, UPDATE, DELETE]
        resources: [statefulsets]
      - apiGroups: [networking.k8s.io]
        apiVersions: [v1]
        operations: [CREATE, UPDATE, DELETE]
        resources: [networkpolicies]
      - apiGroups: [policy]
        apiVersions: [v1]
        operations: [CREATE, UPDATE, DELETE]
        resources: [poddisruptionbudgets]
  matchConditions:
    - name: by-the-operator
      expression: request.userInfo.username == 'system:serviceaccount:getvpn-system:getvpn-operator'
  variables:
    # As it was and as it will be; the same twice where there is only one of them.
    - name: before
      expression: "oldObject == null ? object : oldObject"
    - name: after
      expression: "object == null ? oldObject : object"
  validations:
    - expression: >-
        [variables.before, variables.after].all(it, (has(it.metadata.labels)
        && ('getvpn.dev/group' in it.metadata.labels || ('app.kubernetes.io/managed-by' in it.metadata.labels
        && it.metadata.labels['app.kubernetes.io/managed-by'] == 'getvpn-operator')))
        || (has(it.metadata.ownerReferences) && it.metadata.ownerReferences.exists(owner, owner.kind == 'GetVpnGroup'
        && owner.apiVersion.startsWith('getvpn.dev/'))))
      message: "the account of getvpn's operator may only change objects of getvpn"
      reason: Forbidden
    # The API server fills such a Secret with a token of that account.
    - expression: >-
        !has(variables.after.metadata.annotations)
        || !('kubernetes.io/service-account.name' in variables.after.metadata.annotations)
      message: "the account of getvpn's operator may not ask for tokens of other accounts"
      reason: Forbidden
---
# It creates getvpn's resources only for the label `getvpn.dev/injection=protect`.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-operator-protects-namespaces
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [getvpn.dev]
        apiVersions: ["*"]
        operations: [CREATE]
        resources: [getvpngroups, groupmembers, securityassociations]
  matchConditions:
    - name: by-the-operator
      expression: request.userInfo.username == 'system:serviceaccount:getvpn-system:getvpn-operator'
  validations:
    - expression: >-
        request.resource.resource != 'groupmembers' ? object.metadata.name == 'cluster'
        : object.metadata.name == 'protected' && 'getvpn.dev/injection' in namespaceObject.metadata.labels
        && namespaceObject.metadata.labels['getvpn.dev/injection'] == 'protect'
      message: "the account of getvpn's operator may only create the group `cluster`, and the GroupMember `protected` in namespaces that ask for it"
      reason: Forbidden
---
# Its StatefulSets run key servers: with an account that has no permissions, and without a way to the node.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-operator-runs-key-servers
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [statefulsets]
  matchConditions:
    - name: by-the-operator
      expression: request.userInfo.username == 'system:serviceaccount:getvpn-system:getvpn-operator'
  variables:
    - name: pod
      expression: object.spec.template.spec
  validations:
    - expression: >-
        has(variables.pod.serviceAccountName) && variables.pod.serviceAccountName == object.metadata.name
        && has(variables.pod.automountServiceAccountToken) && !variables.pod.automountServiceAccountToken
      message: "key servers run with the service account that has their name, and without its token"
      reason: Forbidden
    - expression: >-
        !(has(variables.pod.hostNetwork) && variables.pod.hostNetwork) && !(has(variables.pod.hostPID) && variables.pod.hostPID)
        && !(has(variables.pod.hostIPC) && variables.pod.hostIPC)
        && (!has(variables.pod.volumes) || variables.pod.volumes.all(volume, !has(volume.hostPath)))
        && (variables.pod.containers + (has(variables.pod.initContainers) ? variables.pod.initContainers : [])).all(container,
        !has(container.securityContext) || !has(container.securityContext.privileged)
        || !container.securityContext.privileged)
      message: "key servers have nothing of their node: no host namespace, hostPath volume or privileged container"
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-definitions
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  policyName: getvpn-definitions
  validationActions: [Deny]
  paramRef:
    selector: {}
    parameterNotFoundAction: Allow
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-intact-sidecar
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  policyName: getvpn-intact-sidecar
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-members-have-a-sidecar
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  policyName: getvpn-members-have-a-sidecar
  validationActions: [Deny]
  paramRef:
    selector: {}
    parameterNotFoundAction: Allow
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-node-members-stay
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  policyName: getvpn-node-members-stay
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-operator-changes-its-own
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  policyName: getvpn-operator-changes-its-own
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-operator-protects-namespaces
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  policyName: getvpn-operator-protects-namespaces
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-operator-runs-key-servers
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  policyName: getvpn-operator-runs-key-servers
  validationActions: [Deny]
