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
{{- end }}
