{{- if .Values.networkPolicy.enabled }}
# Restricts ingress to the operator. Egress is unrestricted, because no label selector can match the API server.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: getvpn-operator
  namespace: {{ .Release.Namespace }}
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "getvpn.operatorSelector" . | nindent 6 }}
  policyTypes:
    - Ingress
    - Egress
  egress:
    - ports:
        - protocol: TCP
        - protocol: UDP
  ingress:
    # Allow any source for the webhook, because no selector matches the API server's address.
    - ports:
        - port: {{ .Values.ports.webhook }}
          protocol: TCP
    # Allow enrolment from any namespace. Each member must authenticate as its pod.
    - ports:
        - port: {{ .Values.ports.enrolment }}
          protocol: TCP
        {{- if ((.Values.external).service).type }}
        - port: 10252
          protocol: TCP
        {{- end }}
    - ports:
        - port: {{ .Values.ports.metrics }}
          protocol: TCP
      {{- with .Values.networkPolicy.metricsFrom }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
