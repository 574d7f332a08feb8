{{/* Labels of every object. */}}
{{- define "getvpn.labels" -}}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
app.kubernetes.io/name: getvpn
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/part-of: getvpn
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* Labels and annotations of an object without annotations of its own, ready to be indented by two. */}}
{{- define "getvpn.metadata" -}}
labels:
  {{- include "getvpn.labels" . | nindent 2 }}
{{- with .Values.commonAnnotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* Labels that select the operator's pods. They never change. */}}
{{- define "getvpn.operatorSelector" -}}
app.kubernetes.io/name: getvpn
app.kubernetes.io/component: operator
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* Labels that select the agents of nodes. They never change. */}}
{{- define "getvpn.nodeAgentSelector" -}}
app.kubernetes.io/name: getvpn
app.kubernetes.io/component: node-agent
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* Name of the operator's service account. */}}
{{- define "getvpn.serviceAccountName" -}}
{{- if .Values.serviceAccount.create }}
{{- .Values.serviceAccount.name | default "getvpn-operator" }}
{{- else }}
{{- .Values.serviceAccount.name | default "default" }}
{{- end }}
{{- end }}

{{/* "true" for an image that would come from Docker Hub, where the name `getvpn` is not the project's: (list root image). */}}
{{- define "getvpn.isStranger" -}}
{{- $global := (index . 0).Values.global }}
{{- $image := index . 1 }}
{{- if and (hasPrefix "getvpn/" $image.repository) (not (or $global.imageRegistry $global.imagesOnNodes $image.digest)) -}}
true
{{- end }}
{{- end }}

{{/* When an image is pulled, given when it would be otherwise: (list root policy). */}}
{{- define "getvpn.pullPolicy" -}}
{{- if (index . 0).Values.global.imagesOnNodes }}Never{{ else }}{{ index . 1 }}{{ end }}
{{- end }}

{{/* Full name of an image: (list root image). */}}
{{- define "getvpn.image" -}}
{{- $root := index . 0 }}
{{- $image := index . 1 }}
{{- if and $root.Release.IsInstall (include "getvpn.isStranger" .) }}
{{- fail "global.imageRegistry: name the registry that has getvpn's images, such as registry.example.com. If you have imported them into every node, set global.imagesOnNodes=true instead" }}
{{- end }}
{{- $name := $image.repository }}
{{- with $root.Values.global.imageRegistry }}
{{- $name = printf "%s/%s" (trimSuffix "/" .) $image.repository }}
{{- end }}
{{- if $image.digest }}
{{- printf "%s@%s" $name $image.digest }}
{{- else }}
{{- printf "%s:%s" $name ($image.tag | default $root.Chart.AppVersion) }}
{{- end }}
{{- end }}

{{/* Namespaces with injection: those that ask for it, and never the cluster's own or the operator's. */}}
{{- define "getvpn.namespaceSelector" -}}
matchExpressions:
  - key: getvpn.dev/injection
    operator: In
    values:
      - enabled
      - protect
  - key: kubernetes.io/metadata.name
    operator: NotIn
    values:
      - {{ .Release.Namespace }}
      - kube-node-lease
      - kube-public
      - kube-system
  {{- if .Values.watchNamespaces }}
  - key: kubernetes.io/metadata.name
    operator: In
    values:
      {{- toYaml .Values.watchNamespaces | nindent 6 }}
  {{- end }}
  {{- with .Values.injection.extraNamespaceExpressions }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* Labels and annotations of a custom resource definition, ready to be indented by two. */}}
{{- define "getvpn.crdMetadata" -}}
labels:
  {{- include "getvpn.labels" . | nindent 2 }}
{{- $annotations := merge (dict) .Values.crds.annotations .Values.commonAnnotations }}
{{- if .Values.crds.keep }}
{{- $annotations = merge (dict "helm.sh/resource-policy" "keep" "argocd.argoproj.io/sync-options" "Prune=false") $annotations }}
{{- end }}
{{- with $annotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/*
Adds the defaults of values that earlier charts lack: `helm upgrade --reuse-values` replaces this chart's values.yaml with
that of the installed chart. Every template that reads one of these values includes this first. Values of this chart are left
alone, so that `null` still removes one.
*/}}
{{- define "getvpn.addDefaults" -}}
{{- if not (and (hasKey .Values.rbac "restrictOperator") (hasKey .Values.injection "clientAuthorityConfigMap") (hasKey .Values.traces "authoritiesConfigMap")) }}
{{- range $name, $defaults := include "getvpn.addedValues" . | fromYaml }}
{{- $section := get $.Values $name | default dict }}
{{- range $key, $value := $defaults }}
{{- if not (hasKey $section $key) }}
{{- $_ := set $section $key $value }}
{{- end }}
{{- end }}
{{- $_ := set $.Values $name $section }}
{{- end }}
{{- end }}
{{- end }}

{{/* The values that the first release lacks, unless their default is empty. */}}
{{- define "getvpn.addedValues" -}}
rbac:
  restrictOperator: true
operator:
  restrictGroups: auto
nodeAgent:
  enabled: false
  networkConfigurations: /etc/cni/net.d
  networkPlugins: /opt/cni/bin
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
  tolerations:
    - operator: Exists
{{- end }}
