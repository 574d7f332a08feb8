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
  serviceAccountName: {{ include "getvpn.serviceAccountName" . }}
  automountServiceAccountToken: true
  enableServiceLinks: false
  restartPolicy: Never
  {{- with .Values.global.imagePullSecrets }}
  imagePullSecrets:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- include "getvpn.podSecurityContext" . | nindent 2 }}
  containers:
    - name: check
      image: {{ include "getvpn.image" (list . .Values.operator.image) }}
      imagePullPolicy: {{ include "getvpn.pullPolicy" (list . .Values.operator.image.pullPolicy) }}
      args:
        - --namespace={{ .Release.Namespace }}
        - --webhook={{ eq .Values.injection.mode "Webhook" | ternary "enabled" "disabled" }}
        - check
      {{- with .Values.operator.resources }}
      resources:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop:
            - ALL
  {{- include "getvpn.nodeSelector" .Values.operator.nodeSelector | nindent 2 }}
  {{- with .Values.operator.tolerations }}
  tolerations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
