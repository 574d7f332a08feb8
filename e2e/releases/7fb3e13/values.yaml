global:
  imageRegistry: ""
  imagePullSecrets: []
enabled: true
crds:
  enabled: true
  keep: true
  annotations: {}
watchNamespaces: []
rbac:
  create: true
  aggregate: true
serviceAccount:
  create: true
  name: ""
  annotations: {}
operator:
  replicas: 2
  image:
    repository: getvpn/operator
    tag: ""
    digest: ""
    pullPolicy: IfNotPresent
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
    limits:
      memory: 256Mi
  logLevel: info
  logFormat: json
  maxConcurrentReconciles: 8
  leaseDurationSeconds: 15
  extraArgs: []
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  topologySpreadConstraints: []
  priorityClassName: ""
  podDisruptionBudget:
    enabled: true
    maxUnavailable: 1
    unhealthyPodEvictionPolicy: AlwaysAllow
keyServer:
  image:
    repository: getvpn/keyserver
    tag: ""
    digest: ""
groupMember:
  image:
    repository: getvpn/gm-sidecar
    tag: ""
    digest: ""
injection:
  mode: Webhook
  failurePolicy: Fail
  tunDevice: HostPath
  timeoutSeconds: 5
  extraNamespaceExpressions: []
  policy:
    enabled: true
ports:
  webhook: 10250
  enrolment: 10251
  metrics: 8080
metrics:
  podMonitor:
    enabled: false
    labels: {}
    interval: 30s
  serviceMonitor:
    enabled: false
    labels: {}
    interval: 30s
  prometheusRule:
    enabled: false
    labels: {}
    runbookBaseURL: ""
  dashboard:
    enabled: false
    labels:
      grafana_dashboard: "1"
    namespace: ""
  kubeStateMetrics:
    enabled: false
    namespace: ""
traces:
  endpoint: ""
networkPolicy:
  enabled: false
  metricsFrom: []
tests:
  enabled: true
commonLabels: {}
commonAnnotations: {}
extraObjects: []
