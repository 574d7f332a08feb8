{{- include "getvpn.addDefaults" . -}}
{{- if include "getvpn.coveredPatterns" . }}
{{- if .Values.rbac.create }}
# Lets the operator label covered namespaces, and read since when they are covered.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: getvpn-operator-namespaces
  {{- include "getvpn.metadata" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [patch]
  - apiGroups: [admissionregistration.k8s.io]
    resources: [validatingadmissionpolicybindings]
    resourceNames: [{{ include "getvpn.coverageBinding" . }}]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: getvpn-operator-namespaces
  {{- include "getvpn.metadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: getvpn-operator-namespaces
subjects:
  - kind: ServiceAccount
    name: {{ include "getvpn.serviceAccountName" . }}
    namespace: {{ .Release.Namespace }}
{{- end }}
---
# Limits the operator to adding one label, which RBAC cannot do. Labels of a namespace also decide its Pod Security and
# the NetworkPolicies that select it, so this policy does not depend on `rbac.restrictOperator`.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-operator-namespaces
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [namespaces]
  matchConditions:
    - name: by-the-operator
      expression: request.userInfo.username == '{{ printf "system:serviceaccount:%s:%s" .Release.Namespace (include "getvpn.serviceAccountName" .) }}'
  variables:
    {{- range $field := list "labels" "annotations" }}
    {{- include "getvpn.changedKeys" (list $field (print "metadata." $field)) | trim | nindent 4 }}
    {{- end }}
  validations:
    - expression: >-
        {{ include "getvpn.isCovered" (list . "object.metadata.name") }}
        && size(variables.annotationsChanged) == 0
        {{- range $field := list "finalizers" "ownerReferences" }}
        && object.metadata.?{{ $field }}.orValue([]) == oldObject.metadata.?{{ $field }}.orValue([])
        {{- end }}
        && variables.labelsChanged.all(key, key == 'getvpn.dev/injection' && !(key in variables.labelsBefore)
        && variables.labelsAfter[key] == 'protect')
      message: "the account of getvpn's operator may only add the label `getvpn.dev/injection=protect` to a namespace that the chart's `protect` values cover"
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-operator-namespaces
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-operator-namespaces
  validationActions: [Deny]
{{- end }}
