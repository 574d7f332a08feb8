{{- /*
Fails an upgrade that would remove a node agent on which pods depend. This template renders nothing, so its cluster
lookups cause no drift. agents-stay.yaml covers the tools that do not run it.
*/}}
{{- include "getvpn.addDefaults" . }}
{{- $agents := dict }}
{{- if .Release.IsUpgrade }}
{{- $agents = lookup "apps/v1" "DaemonSet" .Release.Namespace "getvpn-node-agent" }}
{{- end }}
{{- if eq (dig "metadata" "labels" "app.kubernetes.io/instance" "" $agents) .Release.Name }}
{{- $wanted := include "getvpn.nodeSelector" .Values.nodeAgent.nodeSelector | fromYaml }}
{{- $_ := set $wanted "tolerations" .Values.nodeAgent.tolerations }}
{{- /* For each node that would lose its agent, the value that causes it. */}}
{{- $causes := dict }}
{{- range $node := (lookup "v1" "Node" "" "").items }}
{{- $cause := "enabled" }}
{{- if $.Values.nodeAgent.enabled }}
{{- $cause = include "getvpn.excludesNode" (list $wanted $node) }}
{{- end }}
{{- if and $cause (not (include "getvpn.excludesNode" (list $agents.spec.template.spec $node))) }}
{{- $_ := set $causes $node.metadata.name $cause }}
{{- end }}
{{- end }}
{{- if $causes }}
{{- $namespaces := dict }}
{{- range (lookup "v1" "Pod" "" "").items }}
{{- $cause := get $causes (.spec.nodeName | default "") | default (ternary "" "enabled" $.Values.nodeAgent.enabled) }}
{{- if and $cause (dig "metadata" "annotations" "getvpn.dev/node-member" "" .) (not .metadata.deletionTimestamp) (not (has .status.phase (list "Succeeded" "Failed"))) }}
{{- $_ := set $namespaces .metadata.namespace (list $cause .spec.nodeName) }}
{{- end }}
{{- end }}
{{- range (lookup "v1" "Namespace" "" "").items }}
{{- if hasKey .metadata.labels "getvpn.dev/released" }}
{{- $_ := unset $namespaces .metadata.name }}
{{- end }}
{{- end }}
{{- with $namespaces }}
{{- $names := keys . | sortAlpha }}
{{- $example := get . (first $names) }}
{{- if $.Values.nodeAgent.enabled }}
{{- fail (printf "nodeAgent.%s: nodes such as %s would lose their agent, which would cut off member pods in these namespaces: %s. Keep the value, or first drain those nodes" (first $example) (last $example) (join ", " $names)) }}
{{- end }}
{{- fail (printf "nodeAgent.enabled: removing the node agents would cut off the member pods in these namespaces: %s. Keep nodeAgent.enabled=true, or first run `kubectl getvpn unprotect namespace NAME`" (join ", " $names)) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Takes a DaemonSet's pod spec and a node. Names the field that keeps the pod off the node, if one does. */}}
{{- define "getvpn.excludesNode" }}
{{- $pod := first . }}
{{- $node := last . }}
{{- $field := "" }}
{{- range $taint := $node.spec.taints }}
{{- /* Kubernetes adds tolerations for these to every pod of a DaemonSet. */}}
{{- $isTolerated := or (eq $taint.effect "PreferNoSchedule") (regexMatch "^node\\.kubernetes\\.io/(not-ready|unreachable|unschedulable|network-unavailable|(disk|memory|pid)-pressure)$" $taint.key) }}
{{- range $pod.tolerations }}
{{- if and (has (.effect | default "") (list "" $taint.effect)) (has (.key | default "") (list "" $taint.key)) (or (eq (.operator | default "") "Exists") (eq (.value | default "" | toString) ($taint.value | default ""))) }}
{{- $isTolerated = true }}
{{- end }}
{{- end }}
{{- if not $isTolerated }}
{{- $field = "tolerations" }}
{{- end }}
{{- end }}
{{- range $key, $value := $pod.nodeSelector }}
{{- if not (and (hasKey $node.metadata.labels $key) (eq (get $node.metadata.labels $key) (toString $value))) }}
{{- $field = "nodeSelector" }}
{{- end }}
{{- end }}
{{- $field }}
{{- end }}
