{{- /* Generated from operator/core/src/rbac.rs by `cargo xtask generate`. Do not edit. */}}
{{- if .Values.rbac.create }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: getvpn-operator
  {{- include "getvpn.metadata" . | nindent 2 }}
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
  {{- if not .Values.watchNamespaces }}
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
  {{- end }}
  {{- if not (or .Values.watchNamespaces .Values.groupNamespaces) }}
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
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: getvpn-operator
  {{- include "getvpn.metadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: getvpn-operator
subjects:
  - kind: ServiceAccount
    name: {{ include "getvpn.serviceAccountName" . }}
    namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: getvpn-operator
  namespace: {{ .Release.Namespace }}
  {{- include "getvpn.metadata" . | nindent 2 }}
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
  namespace: {{ .Release.Namespace }}
  {{- include "getvpn.metadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: getvpn-operator
subjects:
  - kind: ServiceAccount
    name: {{ include "getvpn.serviceAccountName" . }}
    namespace: {{ .Release.Namespace }}
{{- range .Values.watchNamespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: getvpn-operator-groups
  namespace: {{ . }}
  {{- include "getvpn.metadata" $ | nindent 2 }}
rules:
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
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: getvpn-operator-groups
  namespace: {{ . }}
  {{- include "getvpn.metadata" $ | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: getvpn-operator-groups
subjects:
  - kind: ServiceAccount
    name: {{ include "getvpn.serviceAccountName" $ }}
    namespace: {{ $.Release.Namespace }}
{{- end }}
{{- range .Values.groupNamespaces | default .Values.watchNamespaces | default list | uniq }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: getvpn-operator-key-servers
  namespace: {{ . }}
  {{- include "getvpn.metadata" $ | nindent 2 }}
rules:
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
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: getvpn-operator-key-servers
  namespace: {{ . }}
  {{- include "getvpn.metadata" $ | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: getvpn-operator-key-servers
subjects:
  - kind: ServiceAccount
    name: {{ include "getvpn.serviceAccountName" $ }}
    namespace: {{ $.Release.Namespace }}
{{- end }}
{{- end }}
