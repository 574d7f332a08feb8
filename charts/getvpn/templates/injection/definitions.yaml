{{- if .Values.injection.policy.enabled }}
# Lets the operator detect when the API server's admission plugins have discovered the GroupMember CRD. The operator
# creates the Lease `getvpn-definitions` as a dry run, which this policy rejects until the CRD is discovered.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: getvpn-definitions
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  failurePolicy: Fail
  paramKind:
    apiVersion: getvpn.dev/v1alpha1
    kind: GroupMember
  matchConstraints:
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: {{ .Release.Namespace }}
    resourceRules:
    - apiGroups: [coordination.k8s.io]
      apiVersions: [v1]
      operations: [CREATE]
      resources: [leases]
      resourceNames: [getvpn-definitions]
  validations:
  - expression: "true"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: getvpn-definitions
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  policyName: getvpn-definitions
  validationActions: [Deny]
  paramRef:
    selector: {}
    parameterNotFoundAction: Allow
{{- end }}
