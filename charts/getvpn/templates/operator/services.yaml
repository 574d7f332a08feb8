# Service through which the API server calls the admission webhook.
apiVersion: v1
kind: Service
metadata:
  name: getvpn-webhook
  namespace: {{ .Release.Namespace }}
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  type: ClusterIP
  selector:
    {{- include "getvpn.operatorSelector" . | nindent 4 }}
  ports:
    - name: webhook
      port: 443
      targetPort: webhook
      protocol: TCP
---
# Service through which members enrol.
apiVersion: v1
kind: Service
metadata:
  name: getvpn-enrolment
  namespace: {{ .Release.Namespace }}
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  type: ClusterIP
  # After an outage of the API server, Kubernetes marks healthy pods as not ready, and can take minutes to list them again.
  publishNotReadyAddresses: true
  selector:
    {{- include "getvpn.operatorSelector" . | nindent 4 }}
  ports:
    - name: enrolment
      port: 10251
      targetPort: enrolment
      protocol: TCP
{{- if ((.Values.external).service).type }}
---
# Service through which gateways and VMs join.
apiVersion: v1
kind: Service
metadata:
  name: getvpn-external
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "getvpn.labels" . | nindent 4 }}
  {{- with merge dict (.Values.external.service.annotations | default dict) (.Values.commonAnnotations | default dict) }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.external.service.type }}
  selector:
    {{- include "getvpn.operatorSelector" . | nindent 4 }}
  ports:
    - name: external
      port: 10252
      targetPort: external
      protocol: TCP
{{- end }}
{{- if .Values.metrics.serviceMonitor.enabled }}
---
# Headless Service through which Prometheus discovers the operator pods.
apiVersion: v1
kind: Service
metadata:
  name: getvpn-operator-metrics
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "getvpn.labels" . | nindent 4 }}
    app.kubernetes.io/component: operator-metrics
  {{- with .Values.commonAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: ClusterIP
  clusterIP: None
  selector:
    {{- include "getvpn.operatorSelector" . | nindent 4 }}
  ports:
    - name: metrics
      port: 8080
      targetPort: metrics
      protocol: TCP
{{- end }}
