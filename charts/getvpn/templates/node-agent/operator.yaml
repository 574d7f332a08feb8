{{- include "getvpn.addDefaults" . -}}
{{- if .Values.nodeAgent.enabled }}
{{- if .Values.rbac.create }}
# Lets the operator label nodes that have an agent, mark running pods as members with labels and annotations, and set
# the readiness gate condition of those pods.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: getvpn-operator-labels
  {{- include "getvpn.nodeAgentMetadata" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [nodes, pods, pods/status]
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: getvpn-operator-labels
  {{- include "getvpn.nodeAgentMetadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: getvpn-operator-labels
subjects:
  - kind: ServiceAccount
    name: {{ include "getvpn.serviceAccountName" . }}
    namespace: {{ .Release.Namespace }}
{{- end }}
{{- if .Values.rbac.restrictOperator }}
---
# Limits the operator to getvpn's own labels and annotations, which RBAC cannot do.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-operator-labels
  {{- include "getvpn.nodeAgentMetadata" . | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [nodes, pods, pods/status]
  matchConditions:
    - name: by-the-operator
      expression: request.userInfo.username == '{{ printf "system:serviceaccount:%s:%s" .Release.Namespace (include "getvpn.serviceAccountName" .) }}'
  variables:
    {{- range $field := list "labels" "annotations" }}
    {{- include "getvpn.changedKeys" (list $field (print "metadata." $field)) | trim | nindent 4 }}
    {{- end }}
  validations:
    - expression: >-
        object.spec == oldObject.spec
        {{- range $field := list "finalizers" "ownerReferences" }}
        && (has(object.metadata.{{ $field }}) ? object.metadata.{{ $field }} : [])
        == (has(oldObject.metadata.{{ $field }}) ? oldObject.metadata.{{ $field }} : [])
        {{- end }}
        && (request.resource.resource == 'nodes'
        ? variables.labelsChanged.all(it, it == 'getvpn.dev/node-agent')
        && variables.annotationsChanged.all(it, it == 'getvpn.dev/node-agent-needed')
        : variables.labelsChanged.all(it, it.startsWith('member.getvpn.dev/') || (it == 'getvpn.dev/role'
        && [variables.labelsBefore, variables.labelsAfter].all(all, !(it in all) || all[it] == 'member'))
        || (it == 'getvpn.dev/inject' && !(it in variables.labelsAfter) && 'getvpn.dev/opted-out-by' in variables.annotationsBefore))
        && variables.annotationsChanged.all(it, it in ['getvpn.dev/injected', 'getvpn.dev/node-member']
        || (it == 'getvpn.dev/opted-out-by' && !(it in variables.annotationsAfter))))
      message: "the account of getvpn's operator may only change the label `getvpn.dev/node-agent` of a node and its annotation `getvpn.dev/node-agent-needed`, and the labels and annotations that make a pod a member"
      reason: Forbidden
    - expression: >-
        !has(request.subResource) || request.subResource != 'status' || (
        dyn(object.status).all(it, it == 'conditions' || (it in dyn(oldObject.status) && dyn(object.status)[it] == dyn(oldObject.status)[it]))
        && dyn(oldObject.status).all(it, it in dyn(object.status))
        && dyn(object.status).conditions.filter(it, it.type != 'getvpn.dev/node-agent-running')
        == ('conditions' in dyn(oldObject.status) ? dyn(oldObject.status).conditions : []).filter(it, it.type != 'getvpn.dev/node-agent-running'))
      message: "the account of getvpn's operator may only change the condition `getvpn.dev/node-agent-running` in the status of a pod"
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-operator-labels
  {{- include "getvpn.nodeAgentMetadata" . | nindent 2 }}
spec:
  policyName: getvpn-operator-labels
  validationActions: [Deny]
{{- end }}
{{- end }}
