{{- include "getvpn.addDefaults" . -}}
{{- $priorityClass := .Values.operator.priorityClassName | default "system-cluster-critical" }}
{{- include "getvpn.priorityQuota" (list . "getvpn-operator" "getvpn.metadata" $priorityClass) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: getvpn-operator
  namespace: {{ .Release.Namespace }}
  {{- include "getvpn.metadata" . | nindent 2 }}
spec:
  replicas: {{ .Values.operator.replicas }}
  # Start a new pod before stopping an old one, so that the webhook stays available.
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels:
      {{- include "getvpn.operatorSelector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "getvpn.operatorSelector" . | nindent 8 }}
        app.kubernetes.io/part-of: getvpn
        app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
        {{- with .Values.commonLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- with .Values.operator.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        kubectl.kubernetes.io/default-container: operator
        {{- with .Values.operator.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "getvpn.serviceAccountName" . }}
      automountServiceAccountToken: true
      enableServiceLinks: false
      {{- with .Values.global.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      priorityClassName: {{ $priorityClass }}
      {{- include "getvpn.podSecurityContext" . | nindent 6 }}
      terminationGracePeriodSeconds: 30
      containers:
        - name: operator
          image: {{ include "getvpn.image" (list . .Values.operator.image) }}
          imagePullPolicy: {{ include "getvpn.pullPolicy" (list . .Values.operator.image) }}
          args:
            # Keep the two image arguments first, because Kustomize overlays patch them by index.
            - --key-server-image={{ include "getvpn.image" (list . .Values.keyServer.image) }}
            - --sidecar-image={{ include "getvpn.image" (list . .Values.groupMember.image) }}
            - --key-server-priority-class={{ $priorityClass }}
            {{- range .Values.keyServer.admittedImages }}
            - --admitted-image={{ . }}
            {{- end }}
            - --restrict-groups={{ .Values.operator.restrictGroups }}
            {{- range .Values.global.imagePullSecrets }}
            - --image-pull-secret={{ .name }}
            {{- end }}
            {{- if .Values.global.imagesOnNodes }}
            - --image-pull-policy=Never
            {{- end }}
            {{- if eq (.Values.platform | default "") "openshift" }}
            - --platform-assigns-ids
            {{- end }}
            {{- with .Values.groupMember.seLinuxType }}
            - --sidecar-selinux-type={{ . }}
            {{- end }}
            - --tun-device={{ .Values.injection.tunDevice }}
            {{- if .Values.nodeAgent.enabled }}
            - --node-agents=enabled
            {{- range $key, $value := (include "getvpn.nodeSelector" .Values.nodeAgent.nodeSelector | fromYaml).nodeSelector }}
            - --node-agent-selector={{ $key }}={{ $value }}
            {{- end }}
            {{- end }}
            {{- with .Values.watchNamespaces }}
            - --watch-namespace={{ join "," . }}
            {{- end }}
            {{- with .Values.groupNamespaces }}
            - --group-namespace={{ join "," . }}
            {{- end }}
            {{- if eq (.Values.defaultKeying | default "") "Pairs" }}
            - --pair-keys=enabled
            {{- end }}
            {{- with include "getvpn.exceptedPatterns" . }}
            - --protect-except={{ . }}
            {{- end }}
            {{- if include "getvpn.coveredPatterns" . }}
            - --protect-namespace={{ include "getvpn.coveredPatterns" . }}
            - --protect-binding={{ include "getvpn.coverageBinding" . }}
            {{- with .Values.protect.outsiders }}
            - --protect-outsiders={{ . }}
            {{- end }}
            {{- with .Values.protect.outgoingPlaintext }}
            - --protect-outgoing-plaintext={{ . }}
            {{- end }}
            {{- with .Values.protect.clusterNetworks }}
            - {{ printf "--protect-cluster-network=%s" (join "," .) | quote }}
            {{- end }}
            {{- end }}
            - --webhook={{ eq .Values.injection.mode "Webhook" | ternary "enabled" "disabled" }}
            - --webhook-listen=[::]:{{ .Values.ports.webhook }}
            {{- if .Values.injection.clientAuthorityConfigMap }}
            - --webhook-client-authority=/run/getvpn/webhook-clients/ca.crt
            {{- end }}
            - --enrolment-listen=[::]:{{ .Values.ports.enrolment }}
            {{- if ((.Values.external).service).type }}
            - --external-listen=[::]:10252
            {{- end }}
            {{- with .Values.traces.authoritiesConfigMap }}
            - --traces-authorities={{ . }}
            {{- end }}
            - --metrics-listen=[::]:{{ .Values.ports.metrics }}
            - --lease-duration-seconds={{ .Values.operator.leaseDurationSeconds }}
            - --max-concurrent-reconciles={{ .Values.operator.maxConcurrentReconciles }}
            - --log={{ .Values.operator.logLevel }}
            - --log-format={{ .Values.operator.logFormat }}
            {{- with .Values.operator.extraArgs }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          env:
            - name: GETVPN_NAMESPACE
              valueFrom:
                fieldRef:
                  apiVersion: v1
                  fieldPath: metadata.namespace
            - name: GETVPN_POD_NAME
              valueFrom:
                fieldRef:
                  apiVersion: v1
                  fieldPath: metadata.name
            {{- with .Values.traces.endpoint }}
            - name: OTEL_EXPORTER_OTLP_ENDPOINT
              value: {{ . | quote }}
            - name: OTEL_RESOURCE_ATTRIBUTES
              value: k8s.namespace.name=$(GETVPN_NAMESPACE),k8s.pod.name=$(GETVPN_POD_NAME)
            {{- end }}
            {{- if .Values.traces.authoritiesConfigMap }}
            - name: SSL_CERT_FILE
              value: /run/getvpn/collector/ca.crt
            {{- end }}
          ports:
            - name: metrics
              containerPort: {{ .Values.ports.metrics }}
              protocol: TCP
            - name: webhook
              containerPort: {{ .Values.ports.webhook }}
              protocol: TCP
            - name: enrolment
              containerPort: {{ .Values.ports.enrolment }}
              protocol: TCP
            {{- if ((.Values.external).service).type }}
            - name: external
              containerPort: 10252
              protocol: TCP
            {{- end }}
          # Keep serving requests until the pod's endpoint removal has reached every node.
          lifecycle:
            preStop:
              sleep:
                seconds: 5
          startupProbe:
            httpGet:
              path: /livez
              port: metrics
            periodSeconds: 1
            failureThreshold: 60
          livenessProbe:
            httpGet:
              path: /livez
              port: metrics
            periodSeconds: 10
          readinessProbe:
            httpGet:
              path: /readyz
              port: metrics
            periodSeconds: 2
          {{- with .Values.operator.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop:
                - ALL
          {{- if or .Values.injection.clientAuthorityConfigMap .Values.traces.authoritiesConfigMap }}
          volumeMounts:
            {{- if .Values.injection.clientAuthorityConfigMap }}
            - name: webhook-clients
              mountPath: /run/getvpn/webhook-clients
              readOnly: true
            {{- end }}
            {{- if .Values.traces.authoritiesConfigMap }}
            - name: collector
              mountPath: /run/getvpn/collector
              readOnly: true
            {{- end }}
          {{- end }}
      {{- if or .Values.injection.clientAuthorityConfigMap .Values.traces.authoritiesConfigMap }}
      volumes:
        {{- with .Values.injection.clientAuthorityConfigMap }}
        - name: webhook-clients
          configMap:
            name: {{ . }}
        {{- end }}
        {{- with .Values.traces.authoritiesConfigMap }}
        - name: collector
          configMap:
            name: {{ . }}
            optional: true
        {{- end }}
      {{- end }}
      {{- include "getvpn.nodeSelector" .Values.operator.nodeSelector | nindent 6 }}
      {{- with .Values.operator.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        {{- with .Values.operator.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        # Spread across zones with anti-affinity. With a zone spread constraint, the scheduler would ignore all spread
        # constraints on nodes that have no zone label.
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels:
                    {{- include "getvpn.operatorSelector" . | nindent 20 }}
                matchLabelKeys:
                  - pod-template-hash
        {{- end }}
      topologySpreadConstraints:
        {{- with .Values.operator.topologySpreadConstraints }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "getvpn.operatorSelector" . | nindent 14 }}
          # Ignore pods of the old revision during a rollout.
          matchLabelKeys:
            - pod-template-hash
        {{- end }}
