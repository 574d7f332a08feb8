# Generated from charts/getvpn by `cargo xtask generate`. Do not edit.
---
# GKE admits pods of a system priority class only in namespaces that have a quota for it.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: getvpn-operator
  namespace: getvpn-system
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  hard:
    pods: 100k
  scopeSelector:
    matchExpressions:
      - scopeName: PriorityClass
        operator: In
        values:
          - system-cluster-critical
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: getvpn-operator
  namespace: getvpn-system
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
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
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
# Pods that need the token enable automounting in their own spec.
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: getvpn-operator
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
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
  # Finds policies that encryption would bypass.
  - apiGroups:
      - crd.projectcalico.org
    resources:
      - globalnetworkpolicies
      - networkpolicies
    verbs:
      - list
  # Finds policies that encryption would bypass.
  - apiGroups:
      - projectcalico.org
    resources:
      - globalnetworkpolicies
      - networkpolicies
    verbs:
      - list
  # Finds policies that encryption would bypass.
  - apiGroups:
      - cilium.io
    resources:
      - ciliumclusterwidenetworkpolicies
      - ciliumnetworkpolicies
    verbs:
      - list
  # Finds policies that encryption would bypass.
  - apiGroups:
      - crd.antrea.io
    resources:
      - clusternetworkpolicies
      - networkpolicies
    verbs:
      - list
  # Finds policies that encryption would bypass.
  - apiGroups:
      - policy.networking.k8s.io
    resources:
      - adminnetworkpolicies
      - baselineadminnetworkpolicies
      - clusternetworkpolicies
    verbs:
      - list
  # Finds policies that encryption would bypass.
  - apiGroups:
      - networking.k8s.aws
    resources:
      - applicationnetworkpolicies
      - clusternetworkpolicies
    verbs:
      - list
  # Finds the address from which a node reaches the pods of other nodes.
  - apiGroups:
      - cilium.io
    resources:
      - ciliumnodes
    verbs:
      - list
  # Sends members the node addresses for node ports and the source addresses of kubelet probes.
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
  # Watches certificate requests from gateways and VMs.
  - apiGroups:
      - certificates.k8s.io
    resources:
      - certificatesigningrequests
    verbs:
      - list
      - watch
  # Approves, denies and signs requests for its own signer; the next rule excludes all other signers.
  - apiGroups:
      - certificates.k8s.io
    resources:
      - certificatesigningrequests/approval
      - certificatesigningrequests/status
    verbs:
      - patch
  # Acts as the signer of member certificates.
  - apiGroups:
      - certificates.k8s.io
    resources:
      - signers
    resourceNames:
      - getvpn.dev/group-member
    verbs:
      - approve
      - sign
  # Checks whether the requester may obtain a certificate for the GroupMember.
  - apiGroups:
      - authorization.k8s.io
    resources:
      - subjectaccessreviews
    verbs:
      - create
  # Sets the webhook's CA bundle, and reads which namespaces need the webhook.
  - apiGroups:
      - admissionregistration.k8s.io
    resources:
      - mutatingwebhookconfigurations
    resourceNames:
      - getvpn-injection
      - getvpn-protection
    verbs:
      - get
      - patch
  # Reads the policy that refuses pods in a namespace that has lost its label.
  - apiGroups:
      - admissionregistration.k8s.io
    resources:
      - validatingadmissionpolicies
    resourceNames:
      - getvpn-namespaces-stay
    verbs:
      - get
  # Keeps a fail-closed copy of that policy for the namespaces that have members.
  - apiGroups:
      - admissionregistration.k8s.io
    resources:
      - validatingadmissionpolicies
    resourceNames:
      - getvpn-namespaces-stay-strict
    verbs:
      - get
      - create
      - patch
  # Lets that copy use GroupMembers as parameters; the name is literal and matches no object.
  - apiGroups:
      - getvpn.dev
    resources:
      - groupmembers
    resourceNames:
      - "*"
    verbs:
      - get
  # Delays readiness until the API server's admission plugins have discovered the GroupMember CRD (up to 30 s); keeps pods encrypting if that CRD is deleted.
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
  # Finds webhooks in protected namespaces that must admit getvpn's own pods.
  - apiGroups:
      - admissionregistration.k8s.io
    resources:
      - mutatingwebhookconfigurations
      - validatingwebhookconfigurations
    verbs:
      - list
  # Reads the namespace labels that enable injection.
  - apiGroups:
      - ""
    resources:
      - namespaces
    verbs:
      - list
      - watch
  # Sends members the Service CIDRs, so that they block packets to Services that they do not know yet.
  - apiGroups:
      - networking.k8s.io
    resources:
      - servicecidrs
    verbs:
      - list
  # Reads the desired state.
  - apiGroups:
      - getvpn.dev
    resources:
      - securityassociations
      - groupmembers
    verbs:
      - list
      - watch
  # Holds a deleted GroupMember with a finalizer until its host is evicted or its pods have left.
  - apiGroups:
      - getvpn.dev
    resources:
      - groupmembers
    verbs:
      - patch
  # Writes the status of these resources.
  - apiGroups:
      - getvpn.dev
    resources:
      - getvpngroups/status
      - securityassociations/status
      - groupmembers/status
    verbs:
      - patch
  # Sets `blockOwnerDeletion` on a group's objects in clusters that enforce owner reference permissions.
  - apiGroups:
      - getvpn.dev
    resources:
      - getvpngroups/finalizers
    verbs:
      - update
  # Manages the key servers' Services, configuration and tokenless ServiceAccount; publishes the enrolment endpoint to pods with a sidecar.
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
  # Limits disruptions to one key server at a time.
  - apiGroups:
      - policy
    resources:
      - poddisruptionbudgets
    verbs:
      - list
      - watch
      - create
      - patch
  # Restricts ingress to key servers; lets encrypted packets pass in protected namespaces; reads the policies that members enforce.
  - apiGroups:
      - networking.k8s.io
    resources:
      - networkpolicies
    verbs:
      - list
      - watch
      - create
      - patch
      - delete
  # Watches key servers, members, pods selected by `bypassPods` and the addresses of other pods; finds pods that should have a sidecar; checks the pod behind a token; replaces key servers one by one.
  - apiGroups:
      - ""
    resources:
      - pods
    verbs:
      - get
      - list
      - watch
      - delete
  # Emits Events for users.
  - apiGroups:
      - events.k8s.io
    resources:
      - events
    verbs:
      - create
      - patch
  # Reports quotas that reject the sidecar.
  - apiGroups:
      - ""
    resources:
      - resourcequotas
      - limitranges
    verbs:
      - list
      - watch
  # Sends members the endpoints of Services, which they translate themselves.
  - apiGroups:
      - discovery.k8s.io
    resources:
      - endpointslices
    verbs:
      - list
      - watch
  # Runs key servers; deletes a StatefulSet, never its pods, only to recreate it with larger volumes.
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
  # Writes the certificates of a group and reads the pre-shared keys and CA that a group references; never lists or watches.
  - apiGroups:
      - ""
    resources:
      - secrets
    verbs:
      - get
      - create
      - patch
  # Expands volumes; checks for existing volumes before it generates a sealing key.
  - apiGroups:
      - ""
    resources:
      - persistentvolumeclaims
    verbs:
      - get
      - patch
---
# User-facing roles for getvpn resources. With `rbac.aggregate`, they are aggregated into `view`, `edit` and `admin`.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: getvpn-view
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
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
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
rules:
  # The status subresources are omitted, because only the operator writes them.
  - apiGroups:
      - getvpn.dev
    resources:
      - getvpngroups
      - getvpngroups/scale
      - groupmembers
      # `create` on this subresource allows a user to obtain certificates for gateways and VMs.
      - groupmembers/certificate
      - securityassociations
    verbs:
      - create
      - delete
      - deletecollection
      - patch
      - update
---
# Allows submitting CertificateSigningRequests. They are cluster-scoped, so this role needs a ClusterRoleBinding.
# Whether a request is signed depends only on the requester's `groupmembers/certificate` permission.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: getvpn-request-certificates
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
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
    app.kubernetes.io/version: "0.5.0"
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
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
rules:
  # Creates the group `cluster` for namespaces that are labelled `protect`, and the groups of links.
  - apiGroups:
      - getvpn.dev
    resources:
      - getvpngroups
      - securityassociations
    verbs:
      - create
  # Deletes the group of a link that was removed.
  - apiGroups:
      - getvpn.dev
    resources:
      - getvpngroups
    verbs:
      - delete
  # Gives members the address of the enrolment endpoint.
  - apiGroups:
      - ""
    resources:
      - services
    resourceNames:
      - getvpn-enrolment
    verbs:
      - get
  # Creates the leader election Lease.
  - apiGroups:
      - coordination.k8s.io
    resources:
      - leases
    verbs:
      - create
  # Acquires and renews the leader election Lease, and notices its release.
  - apiGroups:
      - coordination.k8s.io
    resources:
      - leases
    resourceNames:
      - getvpn-operator
    verbs:
      - get
      - list
      - watch
      - patch
  # Stores the private keys of the groups' CAs and of its own endpoints, and the hashes of hosts' credentials.
  - apiGroups:
      - ""
    resources:
      - secrets
    verbs:
      - get
      - create
      - patch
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
    app.kubernetes.io/version: "0.5.0"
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
# Service through which the API server calls the admission webhook.
apiVersion: v1
kind: Service
metadata:
  name: getvpn-webhook
  namespace: getvpn-system
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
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
# Service through which members enrol.
apiVersion: v1
kind: Service
metadata:
  name: getvpn-enrolment
  namespace: getvpn-system
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  type: ClusterIP
  # After an outage of the API server, Kubernetes marks healthy pods as not ready, and can take minutes to list them again.
  publishNotReadyAddresses: true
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
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  replicas: 2
  # Start a new pod before stopping an old one, so that the webhook stays available.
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
        app.kubernetes.io/version: "0.5.0"
      annotations:
        kubectl.kubernetes.io/default-container: operator
    spec:
      serviceAccountName: getvpn-operator
      automountServiceAccountToken: true
      enableServiceLinks: false
      priorityClassName: system-cluster-critical
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 30
      containers:
        - name: operator
          image: getvpn/operator:0.5.0
          imagePullPolicy: IfNotPresent
          args:
            # Keep the two image arguments first, because Kustomize overlays patch them by index.
            - --key-server-image=getvpn/keyserver:0.5.0
            - --sidecar-image=getvpn/gm-sidecar:0.5.0
            - --key-server-priority-class=system-cluster-critical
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
          # Keep serving requests until the pod's endpoint removal has reached every node.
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
      nodeSelector:
        kubernetes.io/os: linux
      affinity:
        # Spread across zones with anti-affinity. With a zone spread constraint, the scheduler would ignore all spread
        # constraints on nodes that have no zone label.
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
          # Ignore pods of the old revision during a rollout.
          matchLabelKeys:
            - pod-template-hash
---
# The operator sets `caBundle` with its own field manager, so reapplying this manifest preserves the field.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: getvpn-injection
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
  annotations:
    admissions.enforcer/disabled: "true"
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
        - key: getvpn.dev/released
          operator: DoesNotExist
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
        # Key servers need no sidecar, and their pods must be replaceable while the operator is down.
        - key: getvpn.dev/role
          operator: NotIn
          values:
            - key-server
    # Exclude `kube-*` namespaces here, because label selectors cannot match a prefix.
    matchConditions:
      - name: not-of-the-cluster
        expression: "!request.namespace.startsWith('kube-')"
    failurePolicy: Fail
    matchPolicy: Equivalent
    reinvocationPolicy: IfNeeded
    # The webhook creates Events, except in a dry run.
    sideEffects: NoneOnDryRun
    timeoutSeconds: 5
---
# The operator sets `caBundle` with its own field manager, so reapplying this manifest preserves the field.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: getvpn-protection
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
  annotations:
    admissions.enforcer/disabled: "true"
webhooks:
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
        - key: getvpn.dev/released
          operator: DoesNotExist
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
        # Key servers need no sidecar, and their pods must be replaceable while the operator is down.
        - key: getvpn.dev/role
          operator: NotIn
          values:
            - key-server
    # Exclude `kube-*` namespaces here, because label selectors cannot match a prefix.
    matchConditions:
      - name: not-of-the-cluster
        expression: "!request.namespace.startsWith('kube-')"
    failurePolicy: Fail
    matchPolicy: Equivalent
    reinvocationPolicy: IfNeeded
    # The webhook creates Events, except in a dry run.
    sideEffects: NoneOnDryRun
    timeoutSeconds: 5
---
# Refuses to delete a group whose pods encrypt, unless its operator makes the deletion wait for them.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-groups-in-use
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [getvpn.dev]
        apiVersions: ["*"]
        operations: [DELETE]
        resources: [getvpngroups]
  matchConditions:
    - name: has-pods
      expression: size(oldObject.?status.?admissions.orValue([])) > 0
    - name: not-overridden
      expression: oldObject.metadata.?annotations[?'getvpn.dev/allow-deletion'].orValue('') != 'true'
    - name: would-not-wait
      expression: >-
        !(oldObject.?status.?onDeletion.orValue('') == 'WaitForPods'
        && 'getvpn.dev/authority' in oldObject.metadata.?finalizers.orValue([]))
    - name: not-yet-deleted
      expression: "!has(oldObject.metadata.deletionTimestamp)"
  validations:
    - expression: namespaceObject.status.phase == 'Terminating'
      messageExpression: >-
        'the group is in use, for example by the pods of GroupMember `' + oldObject.status.admissions[0].namespace + '/'
        + oldObject.status.admissions[0].groupMember + '`, which would lose their protected traffic; run `kubectl getvpn unprotect` or delete the pods first, or annotate the group `getvpn.dev/allow-deletion=true`'
      reason: Forbidden
---
# A foreground deletion removes a group's objects before the group. This policy keeps them while the group is in use. It
# ignores failures, because the objects must go when the CRD is gone.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-key-servers-stay
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  failurePolicy: Ignore
  paramKind:
    apiVersion: getvpn.dev/v1alpha1
    kind: GetVpnGroup
  matchConstraints:
    objectSelector:
      matchLabels:
        app.kubernetes.io/managed-by: getvpn-operator
    resourceRules:
      - apiGroups: ["*"]
        apiVersions: ["*"]
        operations: [DELETE]
        resources: ["*"]
        scope: Namespaced
  matchConditions:
    - name: by-the-garbage-collector
      expression: request.userInfo.username in ['system:serviceaccount:kube-system:generic-garbage-collector', 'system:kube-controller-manager']
  validations:
    - expression: >-
        namespaceObject.status.phase == 'Terminating'
        || !oldObject.metadata.?ownerReferences.orValue([]).exists(owner, owner.uid == params.metadata.uid)
        || !('getvpn.dev/authority' in params.metadata.?finalizers.orValue([]))
      message: the key servers run until the operator has released their group
      reason: Forbidden
---
# The label `getvpn.dev/released` turns encryption off in a namespace, so it needs the permissions of `unprotect`.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-released-label
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  failurePolicy: Fail
  matchConstraints:
    objectSelector:
      matchExpressions:
        - key: getvpn.dev/released
          operator: Exists
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        # The subresources can change labels too.
        resources: [namespaces, namespaces/finalize, namespaces/status]
  matchConditions:
    - name: sets-the-label
      expression: >-
        object.metadata.?labels[?'getvpn.dev/released'].hasValue() && (oldObject == null
        || oldObject.metadata.?labels[?'getvpn.dev/released'] != object.metadata.?labels[?'getvpn.dev/released'])
  validations:
    - expression: authorizer.group('getvpn.dev').resource('groupmembers').namespace(object.metadata.name).check('patch').allowed()
      message: "the label `getvpn.dev/released` turns encryption off, and requires permission to patch groupmembers in the namespace"
      reason: Forbidden
    - expression: authorizer.group('').resource('pods').namespace(object.metadata.name).check('patch').allowed()
      message: "the label `getvpn.dev/released` turns encryption off, and requires permission to patch pods in the namespace"
      reason: Forbidden
---
# Warns about a change of a group that cuts pods off.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-withdrawn-namespaces
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
      - apiGroups: [getvpn.dev]
        apiVersions: ["*"]
        operations: [UPDATE]
        resources: [getvpngroups]
  variables:
    - name: removed
      expression: >-
        object.spec.?allowedNamespaces.?from.orValue('') == 'All' ? []
        : oldObject.spec.?allowedNamespaces.?names.orValue([]).filter(name, name != object.metadata.namespace
        && !(name in object.spec.?allowedNamespaces.?names.orValue([])))
    - name: inUse
      expression: variables.removed.filter(name, oldObject.?status.?admissions.orValue([]).exists(entry, entry['namespace'] == name))
  validations:
    - expression: size(variables.inUse) == 0
      messageExpression: >-
        'the pods of namespace `' + variables.inUse[0] + '` encrypt, and are evicted at once unless the group still allows them; to leave without loss, first delete their GroupMember with `onDeletion: Unprotect`'
---
# Warns about a key volume that suits a WAN link, but not the traffic between pods.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-key-volume
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  failurePolicy: Ignore
  paramKind:
    apiVersion: getvpn.dev/v1alpha1
    kind: GetVpnGroup
  matchConstraints:
    resourceRules:
      - apiGroups: [getvpn.dev]
        apiVersions: ["*"]
        operations: [CREATE, UPDATE]
        resources: [securityassociations]
  validations:
    - expression: >-
        has(object.spec.lifetimeKilobytes) || !object.spec.rules.exists(rule, has(rule.between))
        || params.metadata.name != object.spec.groupRef.name || params.spec.traffic.lifetimeKilobytes != 4608000
      message: "by default, the whole group gets new keys whenever one pod has sent 4.7 GB; set `lifetimeKilobytes: 4294967295`"
---
# Warns about a new policy of the network plugin that may select encrypted pods.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-plugin-policies
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  failurePolicy: Ignore
  paramKind:
    apiVersion: v1
    kind: Namespace
  matchConstraints:
    resourceRules:
      - apiGroups: [cilium.io, crd.antrea.io, crd.projectcalico.org, networking.k8s.aws, policy.networking.k8s.io, projectcalico.org]
        apiVersions: ["*"]
        operations: [CREATE]
        resources:
          - adminnetworkpolicies
          - applicationnetworkpolicies
          - baselineadminnetworkpolicies
          - ciliumclusterwidenetworkpolicies
          - ciliumnetworkpolicies
          - clusternetworkpolicies
          - globalnetworkpolicies
          - networkpolicies
  validations:
    - expression: >-
        'getvpn.dev/opening-of' in object.metadata.?annotations.orValue({})
        || object.metadata.?namespace.orValue(params.metadata.name) != params.metadata.name
      message: "getvpn encrypts pods that this policy may select; unless their group has `flowAnnouncements`, the policy sees only UDP 4500 between them, and can cut their traffic; check with `kubectl getvpn diagnose`"
---
# Lets the operator detect when the API server's admission plugins have discovered the GroupMember CRD. The operator
# creates the Lease `getvpn-definitions` as a dry run, which this policy rejects until the CRD is discovered.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-definitions
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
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
# These policies catch two cases that the injection webhook cannot: a later webhook altered the sidecar, or the pod
# bypassed injection. The API server evaluates them in-process.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-intact-sidecar
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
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
        - key: getvpn.dev/released
          operator: DoesNotExist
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
  # A pod counts as a member if it has the injector's annotation or labels. It also counts if it lists GroupMembers in
  # an annotation, unless it opted out or cannot have a sidecar.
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
  # A member pod needs a sidecar, unless a node agent runs its member. The pod must then wait for that member, or be
  # restricted to nodes with an agent.
  - expression: >-
      (has(object.spec.initContainers) && object.spec.initContainers.exists(container, container.name == 'getvpn'))
      || (has(object.metadata.annotations) && 'getvpn.dev/node-member' in object.metadata.annotations
      && ((has(object.spec.initContainers) && object.spec.initContainers.exists(container, container.name == 'getvpn-wait'))
      || (has(object.spec.nodeSelector) && 'getvpn.dev/node-agent' in object.spec.nodeSelector)))
    message: "the pod says it is a getvpn member and has no sidecar `getvpn` in `initContainers`: if the webhook `getvpn-injection` was not asked, create the pod again; if another webhook removed the sidecar, let getvpn's run last"
    reason: Forbidden
  - expression: >-
      !has(object.spec.initContainers) || object.spec.initContainers.all(container, container.name != 'getvpn')
      || object.spec.initContainers[0].name == 'getvpn'
    messageExpression: >-
      'the sidecar `getvpn` must be the first entry in `initContainers`; otherwise earlier containers would run unprotected. '
      + (object.spec.initContainers[0].name.startsWith('istio-') ? 'Istio'
      : object.spec.initContainers[0].name.startsWith('linkerd-') ? 'Linkerd' : 'Another webhook')
      + ' put a container before it; set `reinvocationPolicy: Never` in that webhook, or use `placement: Node`'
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
    message: "the sidecar `getvpn` must have a `startupProbe`, so that the other containers wait for the sidecar"
    reason: Forbidden
---
# This policy is evaluated once per GetVpnGroup in the pod's namespace. Using GroupMembers as parameters would cost the
# API server a millisecond for each GroupMember.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-members-have-a-sidecar
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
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
        - key: getvpn.dev/released
          operator: DoesNotExist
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
      && ((has(object.spec.initContainers) && object.spec.initContainers.exists(container, container.name == 'getvpn-wait'))
      || (has(object.spec.nodeSelector) && 'getvpn.dev/node-agent' in object.spec.nodeSelector)))
  variables:
  - name: labels
    expression: "has(object.metadata.labels) ? object.metadata.labels : {}"
  # `status.podSelectors` indexes each GroupMember by one of its selector labels. Selectors that match all pods are
  # under the empty key.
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
# Protects the `getvpn.dev/node-member` annotation. A rebooted node reads the annotation again, and would start the pod
# without its member if the annotation were gone. It applies in every namespace, because a namespace can lose its label.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-node-members-stay
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  failurePolicy: Fail
  matchConstraints:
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
      : request.userInfo.username == 'system:serviceaccount:getvpn-system:getvpn-operator'
      || (has(object.metadata.labels) && 'getvpn.dev/inject' in object.metadata.labels
      && object.metadata.labels['getvpn.dev/inject'] == 'disabled')
    message: "the annotation `getvpn.dev/node-member` of a pod cannot be changed; to end its membership, label the pod `getvpn.dev/inject: disabled`"
    reason: Forbidden
---
# The webhook does not see the pods of a namespace that has lost its label. This policy refuses those that a GroupMember
# selects. It ignores failures, because a missing CRD would otherwise block the pods of all unrelated namespaces.
# The operator keeps a copy for the namespaces that have members, which fails closed and also matches labelled ones.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-namespaces-stay
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  failurePolicy: Ignore
  paramKind:
    apiVersion: getvpn.dev/v1alpha1
    kind: GroupMember
  matchConstraints:
    namespaceSelector:
      matchExpressions:
      - { key: getvpn.dev/injection, operator: DoesNotExist }
      - { key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-node-lease, kube-public, kube-system] }
    resourceRules:
    - apiGroups: [""]
      apiVersions: [v1]
      operations: [CREATE]
      resources: [pods]
  variables:
  - name: labels
    expression: "has(object.metadata.labels) ? object.metadata.labels : {}"
  - name: annotations
    expression: "has(object.metadata.annotations) ? object.metadata.annotations : {}"
  - name: injection
    expression: >-
      'getvpn.dev/injection' in namespaceObject.metadata.labels
      ? namespaceObject.metadata.labels['getvpn.dev/injection'] : '(none)'
  # The label can return after the webhook was skipped. `getvpn-intact-sidecar` checks the pods that it has injected.
  - name: skipped
    expression: >-
      variables.injection == '(none)'
      || (variables.injection in ['enabled', 'protect'] && !('getvpn.dev/injected' in variables.annotations))
  # The pod count applies before the operator has seen the change, and if it cannot read namespaces.
  - name: encrypts
    expression: >-
      has(params.status) && !(has(params.status.migration) && params.status.migration.step == 'InboundOnly')
      && ((has(params.status.pods) && params.status.pods.injected > 0)
      || (has(params.status.conditions) && params.status.conditions.exists(it, it.reason == 'NamespaceLabelRemoved')))
  - name: exempt
    expression: >-
      (has(object.spec.hostNetwork) && object.spec.hostNetwork) || 'kubernetes.io/config.mirror' in variables.annotations
      || ('getvpn.dev/inject' in variables.labels && variables.labels['getvpn.dev/inject'] == 'disabled')
      || ('getvpn.dev/role' in variables.labels && variables.labels['getvpn.dev/role'] == 'key-server')
      || (has(object.spec.initContainers) && object.spec.initContainers.exists(it, it.name == 'getvpn'))
  - name: named
    expression: >-
      'getvpn.dev/group-members' in variables.annotations
      && variables.annotations['getvpn.dev/group-members'].split(',').exists(it, it.trim() == params.metadata.name)
  - name: selected
    expression: >-
      has(params.spec.podSelector)
      && (!has(params.spec.podSelector.matchLabels) || params.spec.podSelector.matchLabels.all(label,
      label in variables.labels && variables.labels[label] == params.spec.podSelector.matchLabels[label]))
      && (!has(params.spec.podSelector.matchExpressions) || params.spec.podSelector.matchExpressions.all(it,
      (it.operator in ['In', 'Exists']) == (it.key in variables.labels
      && (it.operator in ['Exists', 'DoesNotExist'] || variables.labels[it.key] in it.values))))
  validations:
  - expression: "!variables.skipped || !variables.encrypts || variables.exempt || !(variables.named || variables.selected)"
    messageExpression: >-
      'GroupMember `' + params.metadata.name + '` selects this pod, but ' + (variables.injection == '(none)'
      ? 'the namespace has lost its label `getvpn.dev/injection`; set it to `enabled`, or to `disabled` to let new pods start unencrypted'
      : 'the webhook `getvpn-injection` was not asked; create the pod again')
    reason: Forbidden
---
# RBAC lets the operator change any object of certain kinds. This policy limits it to objects that belong to getvpn.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-operator-changes-its-own
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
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
    # The object before and after the request. On CREATE and DELETE, both variables refer to the same object.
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
    # Kubernetes fills a Secret that has this annotation with a token for the named service account.
    - expression: >-
        !has(variables.after.metadata.annotations)
        || !('kubernetes.io/service-account.name' in variables.after.metadata.annotations)
      message: "the account of getvpn's operator may not request tokens of other accounts"
      reason: Forbidden
---
# Limits the operator to creating the custom resources that the namespace label `getvpn.dev/injection=protect` requires.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-operator-protects-namespaces
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [getvpn.dev]
        apiVersions: ["*"]
        operations: [CREATE, DELETE]
        resources: [getvpngroups, groupmembers, securityassociations]
  matchConditions:
    - name: by-the-operator
      expression: request.userInfo.username == 'system:serviceaccount:getvpn-system:getvpn-operator'
  validations:
    - expression: >-
        request.operation == 'DELETE' ? oldObject.metadata.name.startsWith('link-')
        : request.resource.resource != 'groupmembers' ? object.metadata.name == 'cluster' || object.metadata.name.startsWith('link-')
        : object.metadata.name == 'protected' && 'getvpn.dev/injection' in namespaceObject.metadata.labels
        && namespaceObject.metadata.labels['getvpn.dev/injection'] == 'protect'
      message: "the account of getvpn's operator may only create the group `cluster`, the groups of links, and the GroupMember `protected` in namespaces labelled `getvpn.dev/injection=protect`"
      reason: Forbidden
---
# Lists what the operator's StatefulSets may contain. It must admit those of all released operators.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-operator-runs-key-servers
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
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
    # `dyn` lets the expressions list an object's fields.
    - name: pod
      expression: dyn(object.spec.template.spec)
    - name: container
      expression: variables.pod.containers[0]
    - name: unlisted
      expression: >-
        variables.pod.filter(field, !(field in ['affinity', 'automountServiceAccountToken', 'containers', 'dnsConfig',
        'dnsPolicy', 'enableServiceLinks', 'imagePullSecrets', 'nodeSelector', 'priorityClassName', 'restartPolicy',
        'schedulerName', 'securityContext', 'serviceAccount', 'serviceAccountName', 'terminationGracePeriodSeconds',
        'tolerations', 'topologySpreadConstraints', 'volumes']))
        + variables.container.filter(field, !(field in ['args', 'env', 'image', 'imagePullPolicy', 'livenessProbe', 'name',
        'ports', 'readinessProbe', 'resources', 'securityContext', 'startupProbe', 'terminationMessagePath',
        'terminationMessagePolicy', 'volumeMounts']))
  validations:
    - expression: >-
        object.metadata.name.endsWith('-ks') && variables.pod.?serviceAccountName.orValue('') == object.metadata.name
        && !variables.pod.?automountServiceAccountToken.orValue(true)
      message: "key servers must use the service account named after their StatefulSet, `GROUP-ks`, and must not mount its token"
      reason: Forbidden
    - expression: size(variables.unlisted) == 0
      messageExpression: "'key servers must not have the field `' + string(variables.unlisted[0]) + '`'"
      reason: Forbidden
    - expression: >-
        size(variables.pod.containers) == 1 && variables.container.?ports.orValue([]).all(port, !has(port.hostPort))
        && ['livenessProbe', 'readinessProbe', 'startupProbe'].all(probe, !(probe in variables.container)
        || (has(variables.container[probe].httpGet) && !has(variables.container[probe].httpGet.host)))
      message: "key servers must have one container, with no host port, and only HTTP probes of the pod"
      reason: Forbidden
    - expression: >-
        variables.pod.?volumes.orValue([]).all(volume,
        volume.all(field, field in ['name', 'configMap', 'emptyDir', 'projected', 'secret'])
        && volume.?projected.?sources.orValue([]).all(source, source.all(field, field == 'secret')))
        && dyn(object.spec).?volumeClaimTemplates.orValue([]).all(claim,
        claim.spec.all(field, field in ['accessModes', 'resources', 'storageClassName', 'volumeMode']))
      message: "key servers must not access their node or a token: they can mount only ConfigMaps, Secrets and new volumes"
      reason: Forbidden
    - expression: >-
        variables.pod.securityContext.?runAsNonRoot.orValue(false)
        && variables.pod.securityContext.?seccompProfile.?type.orValue('') == 'RuntimeDefault'
        && variables.pod.securityContext.all(field, field in ['fsGroup', 'fsGroupChangePolicy', 'runAsGroup', 'runAsNonRoot',
        'runAsUser', 'seccompProfile', 'sysctls'])
        && variables.pod.securityContext.?sysctls.orValue([]).all(sysctl, sysctl.name == 'net.ipv4.ip_unprivileged_port_start')
        && variables.container.?securityContext.orValue(null)
        == {'allowPrivilegeEscalation': dyn(false), 'capabilities': dyn({'drop': ['ALL']}), 'readOnlyRootFilesystem': dyn(true)}
      message: "key servers must run without root, capabilities or privilege escalation, and with the default seccomp profile"
      reason: Forbidden
---
# Keeps the operator from widening its webhooks to other requests or namespaces.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-operator-sets-ca-bundles
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [admissionregistration.k8s.io]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [mutatingwebhookconfigurations]
  matchConditions:
    - name: by-the-operator
      expression: request.userInfo.username == 'system:serviceaccount:getvpn-system:getvpn-operator'
  validations:
    - expression: >-
        size(object.webhooks) == size(oldObject.webhooks)
        && dyn(object.webhooks).all(new, dyn(oldObject.webhooks).exists(old, size(new) == size(old)
        && new.all(field, field == 'clientConfig' || (field in old && new[field] == old[field]))
        && new.clientConfig.all(field, field == 'caBundle'
        || (field in old.clientConfig && new.clientConfig[field] == old.clientConfig[field]))))
      message: "the account of getvpn's operator may only set the `caBundle` of its webhooks"
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-groups-in-use
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  policyName: getvpn-groups-in-use
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-key-servers-stay
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  policyName: getvpn-key-servers-stay
  validationActions: [Deny]
  paramRef:
    selector: {}
    parameterNotFoundAction: Allow
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-released-label
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  policyName: getvpn-released-label
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-withdrawn-namespaces
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  policyName: getvpn-withdrawn-namespaces
  validationActions: [Warn]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-key-volume
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  policyName: getvpn-key-volume
  validationActions: [Warn]
  paramRef:
    selector: {}
    parameterNotFoundAction: Allow
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-plugin-policies
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  policyName: getvpn-plugin-policies
  validationActions: [Warn]
  paramRef:
    selector:
      matchExpressions:
        - key: getvpn.dev/protected
          operator: Exists
    parameterNotFoundAction: Allow
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-definitions
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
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
    app.kubernetes.io/version: "0.5.0"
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
    app.kubernetes.io/version: "0.5.0"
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
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  policyName: getvpn-node-members-stay
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-namespaces-stay
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  policyName: getvpn-namespaces-stay
  validationActions: [Deny]
  paramRef:
    selector: {}
    parameterNotFoundAction: Allow
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-namespaces-stay-strict
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  policyName: getvpn-namespaces-stay-strict
  validationActions: [Deny]
  # The operator writes this policy, so the binding limits what it can refuse.
  matchResources:
    namespaceSelector:
      matchExpressions:
      - { key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-node-lease, kube-public, kube-system] }
    resourceRules:
    - apiGroups: [""]
      apiVersions: [v1]
      operations: [CREATE]
      resources: [pods]
  paramRef:
    selector: {}
    parameterNotFoundAction: Allow
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-operator-changes-its-own
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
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
    app.kubernetes.io/version: "0.5.0"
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
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  policyName: getvpn-operator-runs-key-servers
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-operator-sets-ca-bundles
  labels:
    app.kubernetes.io/name: getvpn
    app.kubernetes.io/instance: getvpn
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: getvpn
    app.kubernetes.io/managed-by: Kustomize
spec:
  policyName: getvpn-operator-sets-ca-bundles
  validationActions: [Deny]
