{{- if include "getvpn.coveredPatterns" . }}
{{- $binding := include "getvpn.coverageBinding" . }}
# Refuses the pods of a new namespace until the operator has labelled it. An older namespace may be one that the cluster
# needs in order to start, so it is never held.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-unlabelled-namespaces
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  failurePolicy: Fail
  # The binding is its own parameter. The API server always caches this kind, and it needs no CRD.
  paramKind:
    apiVersion: admissionregistration.k8s.io/v1
    kind: ValidatingAdmissionPolicyBinding
  matchConstraints:
    namespaceSelector:
      matchExpressions:
        - { key: getvpn.dev/injection, operator: DoesNotExist }
        - { key: getvpn.dev/released, operator: DoesNotExist }
        - key: kubernetes.io/metadata.name
          operator: NotIn
          values: [{{ .Release.Namespace | quote }}, kube-node-lease, kube-public, kube-system]
    objectSelector:
      matchExpressions:
        - { key: getvpn.dev/inject, operator: NotIn, values: [disabled] }
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE]
        resources: [pods]
  matchConditions:
    - name: covered
      expression: >-
        {{ include "getvpn.isCovered" (list . "request.namespace") }}
        && !request.namespace.startsWith('kube-') && !request.namespace.startsWith('openshift')
    - name: can-be-a-member
      expression: >-
        !object.spec.?hostNetwork.orValue(false) && !('kubernetes.io/config.mirror' in object.metadata.?annotations.orValue({}))
  validations:
    # The binding of earlier values stays if a GitOps tool does not prune it.
    - expression: >-
        params.metadata.name != '{{ $binding }}'
        || timestamp(string(dyn(namespaceObject.metadata).creationTimestamp)) < timestamp(string(dyn(params.metadata).creationTimestamp))
      message: "the chart's `protect` values cover this namespace, and getvpn's operator has not labelled it yet; create the pod again in a moment. If this lasts, `kubectl getvpn diagnose -A` shows why; to leave the namespace out, add it to `protect.except`"
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $binding }}
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-unlabelled-namespaces
  validationActions: [Deny]
  paramRef:
    name: {{ $binding }}
    parameterNotFoundAction: Allow
{{- end }}
