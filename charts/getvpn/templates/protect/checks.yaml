{{- include "getvpn.addDefaults" . -}}
{{- $protect := .Values.protect | default dict }}
{{- if include "getvpn.coveredPatterns" . }}
{{- if and $protect.all $protect.namespaces }}
{{- fail "protect.namespaces: leave it empty with protect.all, and list the exceptions in protect.except" }}
{{- end }}
{{- if not .Values.nodeAgent.enabled }}
{{- fail "protect: running pods can join only through node agents; set nodeAgent.enabled=true" }}
{{- end }}
{{- if ne (.Values.defaultKeying | default "") "Pairs" }}
{{- fail "protect: without pair keys, everyone who can create a namespace could read all traffic; set defaultKeying=Pairs" }}
{{- end }}
{{- if .Values.watchNamespaces }}
{{- fail "protect: the operator must see all namespaces; leave watchNamespaces empty" }}
{{- end }}
{{- if ne .Values.injection.mode "Webhook" }}
{{- fail "protect: new pods become members through the webhook; set injection.mode=Webhook" }}
{{- end }}
{{- if ne .Values.injection.failurePolicy "Fail" }}
{{- fail "protect: new pods would start unencrypted while the operator is down; set injection.failurePolicy=Fail" }}
{{- end }}
{{- if .Values.injection.extraNamespaceExpressions }}
{{- fail "protect: injection.extraNamespaceExpressions would let pods of covered namespaces start unencrypted; use protect.except instead" }}
{{- end }}
{{- if and .Values.groupNamespaces (not (has .Release.Namespace .Values.groupNamespaces)) }}
{{- fail (printf "protect: the group `cluster` is in the operator's namespace; add %s to groupNamespaces" .Release.Namespace) }}
{{- end }}
{{- range $protect.namespaces }}
{{- if or (hasPrefix "kube-" .) (eq . $.Release.Namespace) }}
{{- fail (printf "protect.namespaces: the pods of %s must start without getvpn; leave it out" .) }}
{{- end }}
{{- end }}
{{- else if or (has $protect.outsiders (list "Deny")) (has $protect.outgoingPlaintext (list "AllowPublic" "Deny")) }}
{{- fail "protect.outsiders and protect.outgoingPlaintext need protect.all or protect.namespaces; without those, set `minimum` in the GetVpnGroup" }}
{{- end }}
