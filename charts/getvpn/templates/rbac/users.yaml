{{- if .Values.rbac.create }}
# User-facing roles for getvpn resources. With `rbac.aggregate`, they are aggregated into `view`, `edit` and `admin`.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: getvpn-view
  labels:
    {{- include "getvpn.labels" . | nindent 4 }}
    {{- if .Values.rbac.aggregate }}
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-view: "true"
    {{- end }}
  {{- with .Values.commonAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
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
    {{- include "getvpn.labels" . | nindent 4 }}
    {{- if .Values.rbac.aggregate }}
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    {{- end }}
  {{- with .Values.commonAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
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
  {{- include "getvpn.metadata" . | nindent 2 }}
rules:
  - apiGroups:
      - certificates.k8s.io
    resources:
      - certificatesigningrequests
    verbs:
      - create
      - watch
{{- end }}
