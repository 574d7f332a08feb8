{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "getvpn.serviceAccountName" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "getvpn.labels" . | nindent 4 }}
  {{- $annotations := merge (dict) .Values.serviceAccount.annotations .Values.commonAnnotations }}
  {{- with $annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
# Pods that need the token enable automounting in their own spec.
automountServiceAccountToken: false
{{- end }}
