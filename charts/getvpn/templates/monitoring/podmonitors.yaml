{{- include "getvpn.addDefaults" . -}}
{{- with .Values.metrics.podMonitor }}
{{- if .enabled }}
{{- range $role := list "key-server" "member" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: getvpn-{{ $role }}s
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "getvpn.labels" $ | nindent 4 }}
    {{- with $.Values.metrics.podMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- with $.Values.commonAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  namespaceSelector:
    {{- with $.Values.watchNamespaces }}
    matchNames:
      {{- toYaml . | nindent 6 }}
    {{- else }}
    any: true
    {{- end }}
  selector:
    matchLabels:
      getvpn.dev/role: {{ $role }}
  podMetricsEndpoints:
    - port: {{ if eq $role "key-server" }}metrics{{ else }}getvpn-metrics{{ end }}
      path: /metrics
      interval: {{ $.Values.metrics.podMonitor.interval }}
      relabelings:
        - targetLabel: job
          replacement: getvpn-{{ $role }}s
        {{- if eq $role "key-server" }}
        # Set `key_servers` to the group that owns the key servers. They may also serve other groups.
        - sourceLabels:
            - __meta_kubernetes_pod_label_getvpn_dev_group
          targetLabel: key_servers
        {{- end }}
    {{- if and (eq $role "member") $.Values.nodeAgent.enabled }}
    # Members run by a node agent listen on the pod's IP, but the pod spec declares no port for them.
    - path: /metrics
      interval: {{ $.Values.metrics.podMonitor.interval }}
      relabelings:
        - action: keep
          sourceLabels:
            - __meta_kubernetes_pod_annotationpresent_getvpn_dev_node_member
          regex: "true"
        {{- range $address, $target := dict "([^:]+)" "$1:9446" "(.*:.*)" "[$1]:9446" }}
        - sourceLabels:
            - __meta_kubernetes_pod_ip
          regex: {{ quote $address }}
          targetLabel: __address__
          replacement: {{ quote $target }}
        {{- end }}
        # Drop the container label so that each pod is a single scrape target.
        - action: labeldrop
          regex: container
        - targetLabel: job
          replacement: getvpn-members
    {{- end }}
{{- end }}
{{- end }}
{{- end }}
