{{/* Returns the covered patterns, separated by commas, or nothing if `protect` is off. */}}
{{- define "getvpn.coveredPatterns" -}}
{{- if (.Values.protect).all }}*{{ else }}{{ (.Values.protect).namespaces | default list | uniq | sortAlpha | join "," }}{{ end }}
{{- end }}

{{/* Returns the exceptions in the same form. */}}
{{- define "getvpn.exceptedPatterns" -}}
{{- (.Values.protect).except | default list | uniq | sortAlpha | join "," }}
{{- end }}

{{/*
Returns a CEL expression that says whether a namespace is covered. Takes (list root expressionForTheName). The operator
has the same definition in operator/core/src/pods/namespace_protection/coverage.rs.
*/}}
{{- define "getvpn.isCovered" -}}
{{- $root := first . }}
{{- $never := list $root.Release.Namespace "kube-node-lease" "kube-public" "kube-system" (include "getvpn.exceptedPatterns" $root) }}
{{- $covered := include "getvpn.coveredPatterns" $root | replace "," "|" | replace "*" ".*" }}
{{- $excepted := compact $never | join "," | replace "," "|" | replace "*" ".*" -}}
({{ last . }}.matches('^({{ $covered }})$') && !{{ last . }}.matches('^({{ $excepted }})$'))
{{- end }}

{{/*
The name changes with the values. The binding's creation time thus says since when they apply, and an operator that still
has the earlier ones labels no namespace.
*/}}
{{- define "getvpn.coverageBinding" -}}
{{- $minimum := list (.Values.protect).outsiders (.Values.protect).outgoingPlaintext | compact | join "," -}}
getvpn-unlabelled-namespaces-{{ print (include "getvpn.isCovered" (list . "")) $minimum | sha256sum | trunc 8 }}
{{- end }}

{{/* Returns a CEL expression that says whether the requester may edit a group. Takes (list namespace name), both in CEL. */}}
{{- define "getvpn.mayEditGroup" -}}
authorizer.group('getvpn.dev').resource('getvpngroups').namespace({{ first . }}).name({{ last . }}).check('patch').allowed()
{{- end }}

{{/*
Renders the CEL variables NAMEBefore, NAMEAfter and NAMEChanged, which has the keys that differ. Takes
(list name pathInTheObject).
*/}}
{{- define "getvpn.changedKeys" -}}
{{- $name := first . }}
{{- range $suffix, $object := dict "Before" "oldObject" "After" "object" }}
- name: {{ $name }}{{ $suffix }}
  expression: "{{ $object }} != null && has({{ $object }}.{{ last $ }}) ? dyn({{ $object }}.{{ last $ }}) : dyn({})"
{{- end }}
- name: {{ $name }}Changed
  expression: >-
    variables.{{ $name }}Before.filter(it, !(it in variables.{{ $name }}After))
    + variables.{{ $name }}After.filter(it, !(it in variables.{{ $name }}Before)
    || variables.{{ $name }}Before[it] != variables.{{ $name }}After[it])
{{- end }}
