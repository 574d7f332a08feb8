{{- /*
Fails an upgrade that would remove node agents on which pods depend. This template renders nothing, so its cluster
lookups cause no drift.
*/}}
{{- include "getvpn.addDefaults" . }}
{{- if and .Release.IsUpgrade (not .Values.nodeAgent.enabled) }}
{{- $agents := lookup "apps/v1" "DaemonSet" .Release.Namespace "getvpn-node-agent" }}
{{- if eq (dig "metadata" "labels" "app.kubernetes.io/instance" "" $agents) .Release.Name }}
{{- $namespaces := dict }}
{{- range (lookup "v1" "Pod" "" "").items }}
{{- if and (dig "metadata" "annotations" "getvpn.dev/node-member" "" .) (not .metadata.deletionTimestamp) (not (has .status.phase (list "Succeeded" "Failed"))) }}
{{- $_ := set $namespaces .metadata.namespace true }}
{{- end }}
{{- end }}
{{- range (lookup "v1" "Namespace" "" "").items }}
{{- if hasKey .metadata.labels "getvpn.dev/released" }}
{{- $_ := unset $namespaces .metadata.name }}
{{- end }}
{{- end }}
{{- with $namespaces }}
{{- fail (printf "nodeAgent.enabled: removing the node agents would cut off the member pods in these namespaces: %s. Keep nodeAgent.enabled=true, or first run `kubectl getvpn unprotect namespace NAME`" (keys . | sortAlpha | join ", ")) }}
{{- end }}
{{- end }}
{{- end }}
