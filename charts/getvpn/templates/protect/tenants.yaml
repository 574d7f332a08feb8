{{- if include "getvpn.coveredPatterns" . }}
{{- $home := printf "'%s'" .Release.Namespace }}
{{- $remedy := "the chart's `protect` values cover this namespace until it is added to `protect.except`" }}
# In a covered namespace, getvpn's labels belong to those who may edit the group.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-covered-labels
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        # The subresources can change labels too.
        resources: [namespaces, namespaces/finalize, namespaces/status]
  matchConditions:
    - name: covered
      expression: >-
        {{ include "getvpn.isCovered" (list . "object.metadata.name") }}
  variables:
    {{- include "getvpn.changedKeys" (list "labels" "metadata.labels") | trim | nindent 4 }}
  validations:
    - expression: >-
        variables.labelsChanged.all(key, !key.startsWith('getvpn.dev/')
        || (oldObject == null && key == 'getvpn.dev/injection' && variables.labelsAfter[key] == 'protect'))
        || {{ include "getvpn.mayEditGroup" (list $home "'cluster'") }}
      message: "only those who may patch the GetVpnGroup `{{ .Release.Namespace }}/cluster` can change the labels `getvpn.dev/*`: {{ $remedy }}"
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-covered-labels
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-covered-labels
  validationActions: [Deny]
---
# Others may only make a GroupMember stricter. That includes further GroupMembers, whose exceptions would apply to the
# same pods.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-covered-members
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [getvpn.dev]
        apiVersions: ["*"]
        operations: [CREATE, UPDATE, DELETE]
        resources: [groupmembers]
  matchConditions:
    - name: covered
      expression: >-
        {{ include "getvpn.isCovered" (list . "request.namespace") }}
  variables:
    - name: member
      expression: "oldObject == null ? object : oldObject"
    - name: isDefault
      expression: variables.member.metadata.name == 'protected'
    # An administrator has labelled such a namespace for GroupMembers of its own.
    - name: hasOwnMembers
      expression: >-
        namespaceObject.metadata.labels[?'getvpn.dev/injection'].orValue('protect') != 'protect'
        && !('getvpn.dev/protected' in namespaceObject.metadata.labels)
    - name: isGuarded
      expression: >-
        !has(namespaceObject.metadata.deletionTimestamp) && (variables.isDefault
        || (request.operation != 'DELETE' && !has(variables.member.spec.host) && !variables.hasOwnMembers))
    {{- range $name, $path := dict "spec" "spec" "labels" "metadata.labels" "annotations" "metadata.annotations" }}
    {{- include "getvpn.changedKeys" (list $name $path) | trim | nindent 4 }}
    {{- end }}
    # Fields that this list lacks count as weakening, also those of a later release.
    - name: isStricter
      expression: >-
        request.operation == 'UPDATE'
        && variables.specChanged.all(field, field in ['activeOutsiders', 'activePlaintext', 'sidecar']
        || (field in ['outsiders', 'outgoingPlaintext', 'networkPolicies'] && field in variables.specAfter
        && (variables.specAfter[field] in ['Deny', 'Enforce']
        || (variables.specAfter[field] == 'AllowPublic' && !(field in variables.specBefore && variables.specBefore[field] == 'Deny'))))
        || (field in ['bypass', 'bypassPods'] && (!(field in variables.specAfter)
        || variables.specAfter[field].all(flow, field in variables.specBefore && flow in variables.specBefore[field]))))
        && (variables.labelsChanged + variables.annotationsChanged).all(key, key == 'getvpn.dev/retry-requested-at'
        || !(key.startsWith('getvpn.dev/') || key == 'app.kubernetes.io/created-by'))
        {{- range $field := list "finalizers" "ownerReferences" }}
        && object.metadata.?{{ $field }}.orValue([]) == oldObject.metadata.?{{ $field }}.orValue([])
        {{- end }}
    # A tenant may have a group of its own, so a new GroupMember needs the permission for the default group.
    - name: group
      expression: >-
        oldObject != null && variables.isDefault
        ? [string(oldObject.spec.groupRef[?'namespace'].orValue(request.namespace)), string(oldObject.spec.groupRef.name)]
        : [{{ $home }}, 'cluster']
  validations:
    - expression: >-
        !variables.isGuarded || variables.isStricter
        || {{ include "getvpn.mayEditGroup" (list "variables.group[0]" "variables.group[1]") }}
      messageExpression: >-
        'only those who may patch the GetVpnGroup `' + variables.group[0] + '/' + variables.group[1]
        + {{ printf "` can add, weaken or delete a GroupMember here: %s. A pod can opt out with the label `getvpn.dev/inject: disabled`" $remedy | quote }}
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-covered-members
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-covered-members
  validationActions: [Deny]
{{- end }}
