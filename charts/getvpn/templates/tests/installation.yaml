{{- if .Values.tests.enabled }}
# Pod for `helm test`. Runs `operator check` to verify that every component responds.
apiVersion: v1
kind: Pod
metadata:
  name: getvpn-test
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "getvpn.labels" . | nindent 4 }}
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    {{- with .Values.commonAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- $webhook := eq .Values.injection.mode "Webhook" | ternary "enabled" "disabled" }}
  {{- include "getvpn.checkPodSpec" (list . (list (print "--webhook=" $webhook) "check")) | nindent 2 }}
{{- end }}
