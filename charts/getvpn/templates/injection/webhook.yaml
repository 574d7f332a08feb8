{{- if eq .Values.injection.mode "Webhook" }}
{{- /*
Each webhook has its own configuration. Server-side apply cannot remove a webhook from a list while
the operator manages its `caBundle`, so a rollback to a chart with fewer webhooks would fail.
*/}}
{{- range $value, $names := dict "enabled" (list "injection" "/mutate-pods") "protect" (list "protection" "/mutate-protected-pods") }}
---
# The operator sets `caBundle` with its own field manager, so reapplying this manifest preserves the field.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: getvpn-{{ first $names }}
  labels:
    {{- include "getvpn.labels" $ | nindent 4 }}
  annotations:
    {{- /* AKS would otherwise edit `namespaceSelector`, which makes server-side apply fail on the next upgrade. */}}
    {{- merge (dict "admissions.enforcer/disabled" "true") ($.Values.commonAnnotations | default dict) | toYaml | nindent 4 }}
webhooks:
  - name: {{ first $names }}.getvpn.dev
    admissionReviewVersions:
      - v1
    clientConfig:
      service:
        name: getvpn-webhook
        namespace: {{ $.Release.Namespace }}
        path: {{ last $names }}
        port: 443
    rules:
      - apiGroups:
          - ""
        apiVersions:
          - v1
        operations:
          - CREATE
        resources:
          - pods
        scope: Namespaced
    namespaceSelector:
      matchLabels:
        getvpn.dev/injection: {{ $value }}
      {{- include "getvpn.namespaceSelector" $ | nindent 6 }}
    objectSelector:
      matchExpressions:
        - key: getvpn.dev/inject
          operator: NotIn
          values:
            - disabled
        # Key servers need no sidecar, and their pods must be replaceable while the operator is down.
        - key: getvpn.dev/role
          operator: NotIn
          values:
            - key-server
    # Exclude `kube-*` namespaces here, because label selectors cannot match a prefix.
    matchConditions:
      - name: not-of-the-cluster
        expression: "!request.namespace.startsWith('kube-')"
      {{- if include "getvpn.coveredPatterns" $ }}
      # Such a pod can never be a member, and may be what the operator needs in order to start.
      - name: not-on-the-host-network
        expression: >-
          !object.spec.?hostNetwork.orValue(false) || !{{ include "getvpn.isCovered" (list $ "request.namespace") }}
      {{- end }}
    failurePolicy: {{ $.Values.injection.failurePolicy }}
    matchPolicy: Equivalent
    reinvocationPolicy: IfNeeded
    # The webhook creates Events, except in a dry run.
    sideEffects: NoneOnDryRun
    timeoutSeconds: {{ $.Values.injection.timeoutSeconds }}
{{- end }}
{{- end }}
