{{- include "getvpn.addDefaults" . -}}
{{- if .Values.nodeAgent.enabled }}
{{- if .Values.rbac.create }}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: getvpn-node-agent
  namespace: {{ .Release.Namespace }}
  {{- include "getvpn.nodeAgentMetadata" . | nindent 2 }}
rules:
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [getvpn-node-agent]
    verbs: [get]
---
# Lets agents follow Service endpoints and release namespaces while no operator runs.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: getvpn-node-agent
  {{- include "getvpn.nodeAgentMetadata" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [namespaces, services]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
{{- range $kind := list "Role" "ClusterRole" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: getvpn-node-agent
  {{- if eq $kind "Role" }}
  namespace: {{ $.Release.Namespace }}
  {{- end }}
  {{- include "getvpn.nodeAgentMetadata" $ | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ $kind }}
  name: getvpn-node-agent
subjects:
  - kind: ServiceAccount
    name: getvpn-node-agent
    namespace: {{ $.Release.Namespace }}
{{- end }}
{{- end }}
{{- if .Values.rbac.restrictOperator }}
---
# Limits the agents to the Events that confirm a release, which RBAC cannot do.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-node-agent-events
  {{- include "getvpn.nodeAgentMetadata" . | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE]
        resources: [events]
  matchConditions:
    - name: by-an-agent
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:getvpn-node-agent'
  validations:
    - expression: object.?reason.orValue('') == 'Released' && dyn(object).involvedObject.?kind.orValue('') == 'Pod'
      message: "the account of getvpn's node agents may only create the Event `Released` for a pod"
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-node-agent-events
  {{- include "getvpn.nodeAgentMetadata" . | nindent 2 }}
spec:
  policyName: getvpn-node-agent-events
  validationActions: [Deny]
{{- end }}
{{- end }}
