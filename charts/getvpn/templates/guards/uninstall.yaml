# Fails `helm uninstall` while member pods depend on this installation.
apiVersion: v1
kind: Pod
metadata:
  name: getvpn-no-member-pods
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "getvpn.labels" . | nindent 4 }}
    app.kubernetes.io/component: uninstall-check
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
    {{- with .Values.commonAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- $arguments := list "check-uninstall" }}
  {{- with .Values.watchNamespaces }}
  {{- $arguments = prepend $arguments (printf "--watch-namespace=%s" (join "," .)) }}
  {{- end }}
  {{- include "getvpn.checkPodSpec" (list . $arguments) | nindent 2 }}
