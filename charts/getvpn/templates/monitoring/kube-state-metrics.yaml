{{- with .Values.metrics.kubeStateMetrics }}
{{- if .enabled }}
# Mount this ConfigMap into kube-state-metrics and pass the file with `--custom-resource-state-config-file`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: getvpn-kube-state-metrics
  namespace: {{ .namespace | default $.Release.Namespace }}
  {{- include "getvpn.metadata" $ | nindent 2 }}
data:
  getvpn.yaml: |-
    {{- $.Files.Get "monitoring/kube-state-metrics.yaml" | trim | nindent 4 }}
{{- end }}
{{- end }}
