# The label `getvpn.dev/released` turns encryption off in a namespace, so it needs the permissions of `unprotect`.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-released-label
  {{- include "getvpn.metadata" . | nindent 2 }}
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
    {{- range $resource, $group := dict "groupmembers" "getvpn.dev" "pods" "" }}
    - expression: authorizer.group('{{ $group }}').resource('{{ $resource }}').namespace(object.metadata.name).check('patch').allowed()
      message: "the label `getvpn.dev/released` turns encryption off, and requires permission to patch {{ $resource }} in the namespace"
      reason: Forbidden
    {{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-released-label
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-released-label
  validationActions: [Deny]
