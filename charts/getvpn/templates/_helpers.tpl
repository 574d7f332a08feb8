{{/* Labels common to all objects. */}}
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

{{/* Renders the common labels and annotations, for an object with no annotations of its own. Use with `nindent 2`. */}}
{{- define "getvpn.metadata" -}}
labels:
  {{- include "getvpn.labels" . | nindent 2 }}
{{- with .Values.commonAnnotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* Metadata of what the node agents need. Argo CD and Flux cannot see that pods use it, so they must not prune it. */}}
{{- define "getvpn.nodeAgentMetadata" -}}
labels:
  {{- include "getvpn.labels" . | nindent 2 }}
annotations:
  {{- $annotations := deepCopy (.Values.commonAnnotations | default dict) }}
  {{- $key := "argocd.argoproj.io/sync-options" }}
  {{- $_ := set $annotations $key (list (get $annotations $key) "Prune=false" | compact | join ",") }}
  {{- $_ := set $annotations "kustomize.toolkit.fluxcd.io/prune" "disabled" }}
  {{- toYaml $annotations | nindent 2 }}
{{- end }}

{{/* Selector labels of the operator pods. Selectors are immutable, so do not change these. */}}
{{- define "getvpn.operatorSelector" -}}
app.kubernetes.io/name: getvpn
app.kubernetes.io/component: operator
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* Selector labels of the node agent pods. Selectors are immutable, so do not change these. */}}
{{- define "getvpn.nodeAgentSelector" -}}
app.kubernetes.io/name: getvpn
app.kubernetes.io/component: node-agent
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* Renders a node selector that also requires Linux. Takes the user's selector. */}}
{{- define "getvpn.nodeSelector" -}}
nodeSelector:
  {{- merge (dict) (. | default dict) (dict "kubernetes.io/os" "linux") | toYaml | nindent 2 }}
{{- end }}

{{/* Security context of the operator's pods. OpenShift assigns the IDs itself. */}}
{{- define "getvpn.podSecurityContext" -}}
securityContext:
  runAsNonRoot: true
  {{- if ne (.Values.platform | default "") "openshift" }}
  runAsUser: 65532
  runAsGroup: 65532
  {{- end }}
  seccompProfile:
    type: RuntimeDefault
{{- end }}

{{/*
Renders a ResourceQuota for a system priority class, and nothing for other classes. Takes
(list root name metadataTemplate class).
*/}}
{{- define "getvpn.priorityQuota" -}}
{{- if hasPrefix "system-" (last .) }}
# GKE admits pods of a system priority class only in namespaces that have a quota for it.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ index . 1 }}
  namespace: {{ (first .).Release.Namespace }}
  {{- include (index . 2) (first .) | nindent 2 }}
spec:
  hard:
    pods: 100k
  scopeSelector:
    matchExpressions:
      - scopeName: PriorityClass
        operator: In
        values:
          - {{ last . }}
---
{{- end }}
{{- end }}

{{/* Renders the spec of a pod that runs one of the operator's checks. Takes (list root arguments). */}}
{{- define "getvpn.checkPodSpec" -}}
{{- $arguments := last . }}
{{- with first . -}}
serviceAccountName: {{ include "getvpn.serviceAccountName" . }}
automountServiceAccountToken: true
enableServiceLinks: false
restartPolicy: Never
{{- with .Values.global.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{ include "getvpn.podSecurityContext" . }}
containers:
  - name: check
    image: {{ include "getvpn.image" (list . .Values.operator.image) }}
    imagePullPolicy: {{ include "getvpn.pullPolicy" (list . .Values.operator.image) }}
    args:
      - --namespace={{ .Release.Namespace }}
      {{- toYaml $arguments | nindent 6 }}
    {{- with .Values.operator.resources }}
    resources:
      {{- toYaml . | nindent 6 }}
    {{- end }}
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities:
        drop:
          - ALL
{{ include "getvpn.nodeSelector" .Values.operator.nodeSelector }}
{{- with .Values.operator.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}

{{/* Returns the platform's CNI directory, unless the user changed it from the default. Takes (list root valueName). */}}
{{- define "getvpn.cniDirectory" -}}
{{- $values := (first .).Values }}
{{- $directory := get $values.nodeAgent (last .) }}
{{- $gke := dict "/opt/cni/bin" "/home/kubernetes/bin" }}
{{- $k3s := dict "/opt/cni/bin" "/var/lib/rancher/k3s/data/cni" "/etc/cni/net.d" "/var/lib/rancher/k3s/agent/etc/cni/net.d" }}
{{- $openshift := dict "/opt/cni/bin" "/var/lib/cni/bin" "/etc/cni/net.d" "/etc/kubernetes/cni/net.d" }}
{{- dict "gke" $gke "k3s" $k3s "openshift" $openshift | dig ($values.platform | default "") $directory $directory }}
{{- end }}

{{/* Name of the operator's service account. */}}
{{- define "getvpn.serviceAccountName" -}}
{{- if .Values.serviceAccount.create }}
{{- .Values.serviceAccount.name | default "getvpn-operator" }}
{{- else }}
{{- .Values.serviceAccount.name | default "default" }}
{{- end }}
{{- end }}

{{/*
Returns the registry of an image: the user's, or that of a published chart if the user has said nothing about the image's
origin. Takes (list root image).
*/}}
{{- define "getvpn.registry" -}}
{{- $root := index . 0 }}
{{- $image := index . 1 }}
{{- $isDefault := has $image.repository (list "getvpn/gm-sidecar" "getvpn/keyserver" "getvpn/operator") }}
{{- if $root.Values.global.imageRegistry }}
{{- trimSuffix "/" $root.Values.global.imageRegistry }}
{{- else if and $isDefault (not (or $root.Values.global.imagesOnNodes $image.digest)) }}
{{- index $root.Chart.Annotations "getvpn.dev/image-registry" }}
{{- end }}
{{- end }}

{{/* Returns "true" if the name leads to `docker.io/getvpn`, which this project does not own. Takes (list root image). */}}
{{- define "getvpn.lacksRegistry" -}}
{{- $image := index . 1 }}
{{- if and (hasPrefix "getvpn/" $image.repository) (not (or (include "getvpn.registry" .) (index . 0).Values.global.imagesOnNodes $image.digest)) -}}
true
{{- end }}
{{- end }}

{{/* Returns the image's pull policy, or `Never` if it has no registry to pull from. Takes (list root image). */}}
{{- define "getvpn.pullPolicy" -}}
{{- if or (index . 0).Values.global.imagesOnNodes (include "getvpn.lacksRegistry" .) }}Never{{ else }}{{ (index . 1).pullPolicy | default "IfNotPresent" }}{{ end }}
{{- end }}

{{/* Returns the full image reference. Takes (list root image). */}}
{{- define "getvpn.image" -}}
{{- $root := index . 0 }}
{{- $image := index . 1 }}
{{- if and $root.Release.IsInstall (include "getvpn.lacksRegistry" .) }}
{{- fail "global.imageRegistry: name the registry that has getvpn's images, such as registry.example.com. If you have imported them into every node, set global.imagesOnNodes=true instead" }}
{{- end }}
{{- $name := $image.repository }}
{{- with include "getvpn.registry" . }}
{{- $name = printf "%s/%s" . $image.repository }}
{{- end }}
{{- if $image.digest }}
{{- printf "%s@%s" $name $image.digest }}
{{- else }}
{{- printf "%s:%s" $name ($image.tag | default $root.Chart.AppVersion) }}
{{- end }}
{{- end }}

{{/* Selects the namespaces that opt in to injection, excluding system namespaces and the operator's namespace. */}}
{{- define "getvpn.namespaceSelector" -}}
matchExpressions:
  - key: getvpn.dev/injection
    operator: In
    values:
      - enabled
      - protect
  {{- /* A release holds even if a GitOps tool restores the label above. */}}
  - key: getvpn.dev/released
    operator: DoesNotExist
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

{{/* Renders the labels and annotations of a CRD. Use with `nindent 2`. */}}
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
Fills in defaults for values that older charts lack, because `helm upgrade --reuse-values` uses the installed chart's
values.yaml instead of this one. Every template that reads such a value must include this helper first. The helper does
nothing when the current values.yaml is in use, so that `null` can still remove a value.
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

{{/* Non-empty defaults of the values added since the first release. */}}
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
      cpu: 200m
      memory: 384Mi
  tolerations:
    - operator: Exists
{{- end }}
