# Values that a parent chart shares with all of its charts.
global:
  # Registry put in front of every image name, without a slash at its end.
  imageRegistry: ""
  # The images are on every node already, and are never pulled. Without this, a new installation needs `imageRegistry`, or an own
  # `repository` or `digest` for each image.
  imagesOnNodes: false
  # Names of Secrets with credentials of the registry, such as `[{name: registry}]`, for the operator and key servers. They
  # are needed in the operator's namespace and in that of every group.
  imagePullSecrets: []

# Read by a parent chart that has `condition: getvpn.enabled`; this chart itself does not read it.
enabled: true

# Custom resource definitions.
crds:
  # Install them with this chart. Disable this if the chart `getvpn-crds` or another tool installs them.
  enabled: true
  # Keep them, and with them every group, when the chart is uninstalled.
  keep: true
  # Annotations added to each of them.
  annotations: {}

# Namespaces the operator serves. Empty for all: it then gets a ClusterRole. With a list it gets a Role in each of them, and
# can read only GetVpnGroups in other namespaces.
watchNamespaces: []

# Permissions.
rbac:
  # Create roles and bindings for the operator.
  create: true
  # Include groups, associations and members in the cluster's roles `view`, `edit` and `admin`.
  aggregate: true
  # Install admission policies that stop the operator's account from changing objects that do not belong to getvpn. Roles
  # cannot restrict that.
  restrictOperator: true

# Service account of the operator.
serviceAccount:
  # Create it.
  create: true
  # Its name; `getvpn-operator` when empty.
  name: ""
  # Annotations added to it.
  annotations: {}

# The operator: controllers, admission webhook and enrolment endpoint in one program.
operator:
  # Number of pods. The leader reconciles; all pods serve the webhook and enrolments.
  replicas: 2
  # Its image.
  image:
    # Name without registry and tag.
    repository: getvpn/operator
    # Tag; the chart's `appVersion` when empty.
    tag: ""
    # Digest such as `sha256:…`; wins over the tag.
    digest: ""
    # When the kubelet pulls it.
    pullPolicy: IfNotPresent
  # Resource requests and limits.
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
    limits:
      memory: 256Mi
  # What is logged: `error`, `warn`, `info`, `debug`, `trace`, or a filter such as `info,operator=debug`.
  logLevel: info
  # Log format: `json` or `text`.
  logFormat: json
  # Objects of one kind that are reconciled at the same time, 1 to 64.
  maxConcurrentReconciles: 8
  # Seconds after which another pod becomes the leader when the leader has disappeared, 5 to 300.
  leaseDurationSeconds: 15
  # What happens to groups that use a key server image that is not admitted below, a Secret whose certificate is not for
  # their key servers, or their own authority without `subjects`. `enabled`: they are refused. `disabled`: they are served,
  # and their condition says it. `auto`: they are refused where getvpn was first installed by a version with this value.
  restrictGroups: auto
  # Arguments added to the program's.
  extraArgs: []
  # Labels added to the pods.
  podLabels: {}
  # Annotations added to the pods.
  podAnnotations: {}
  # Labels a node must have.
  nodeSelector: {}
  # Taints that the pods tolerate.
  tolerations: []
  # Scheduling rules. Empty: the pods go to different zones where possible.
  affinity: {}
  # How the pods are spread. Empty: over nodes where possible.
  topologySpreadConstraints: []
  # Priority class of the pods; the cluster's default when empty.
  priorityClassName: ""
  # How many pods may be down at a time.
  podDisruptionBudget:
    # Create a PodDisruptionBudget.
    enabled: true
    # Pods that may be down at a time.
    maxUnavailable: 1
    # `AlwaysAllow` lets a drain remove pods that are not ready anyway.
    unhealthyPodEvictionPolicy: AlwaysAllow

# Image of the key servers, unless a group names another. How they behave is in the GetVpnGroup.
keyServer:
  # The image.
  image:
    # Name without registry and tag.
    repository: getvpn/keyserver
    # Tag; the chart's `appVersion` when empty.
    tag: ""
    # Digest such as `sha256:…`; wins over the tag.
    digest: ""
  # Repositories of images that groups may name instead, such as `registry.example/keyserver`; `*` for any.
  admittedImages: []

# Image of the sidecar. How it behaves is in the GroupMember.
groupMember:
  # The image.
  image:
    # Name without registry and tag.
    repository: getvpn/gm-sidecar
    # Tag; the chart's `appVersion` when empty.
    tag: ""
    # Digest such as `sha256:…`; wins over the tag.
    digest: ""

# How pods get their sidecar.
injection:
  # `Webhook`: the operator adds it when a pod is created. `Manual`: no webhook is registered; you add the sidecar to your
  # manifests, as docs/how-to/install-with-helm.md shows.
  mode: Webhook
  # What happens to a new pod in a namespace with injection while the webhook does not answer. `Fail`: it is not created, and
  # its controller retries. `Ignore`: it is created without a sidecar, unless the policy below refuses it.
  failurePolicy: Fail
  # Where the sidecar's TUN device comes from. `HostPath`: the node's `/dev/net/tun` is mounted. `Runtime`: the container
  # runtime provides it, for example by CDI. Anything else: the resource of a device plugin, such as `example.com/tun`.
  # With the last two the sidecar needs no hostPath volume.
  tunDevice: HostPath
  # ConfigMap in the operator's namespace whose entry `ca.crt` has the authorities of the API server's client certificate.
  # With it the webhook accepts no other client; the API server needs a certificate for it in its `AdmissionConfiguration`
  # first. Empty: the webhook accepts every client.
  clientAuthorityConfigMap: ""
  # Seconds the API server waits for the webhook.
  timeoutSeconds: 5
  # Expressions added to the selector of namespaces. Namespaces without the label `getvpn.dev/injection`,
  # `kube-*` and the operator's own are never included.
  extraNamespaceExpressions: []
  # A ValidatingAdmissionPolicy that refuses pods that should have a sidecar and have none.
  policy:
    # Install it.
    enabled: true

# Agents on the nodes: they run the members of pods whose GroupMember has `placement: Node`.
nodeAgent:
  # Install them. `watchNamespaces` must be empty, and the operator's namespace must admit Pod Security `privileged`.
  enabled: false
  # Directory of the nodes with the configurations of their network plugins.
  networkConfigurations: /etc/cni/net.d
  # Directory of the nodes with the programs of these plugins.
  networkPlugins: /opt/cni/bin
  # Resource requests and limits. All members of a node run in this one container: each idle one needs about 2.5 MiB.
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
  # Labels a node must have. Pods with such members run on no other nodes.
  nodeSelector: {}
  # Taints that the agents tolerate; all by default.
  tolerations:
    - operator: Exists

# Ports the operator listens on.
ports:
  # Admission webhook. The API server connects to it; 10250 is open from control planes to nodes on most clusters.
  webhook: 10250
  # Enrolment of members.
  enrolment: 10251
  # Probes and metrics.
  metrics: 8080

# Objects for Prometheus and Grafana.
metrics:
  # PodMonitors for key servers and members in the namespaces served.
  podMonitor:
    # Create them.
    enabled: false
    # Labels added, for example those your Prometheus selects.
    labels: {}
    # Time between scrapes.
    interval: 30s
  # ServiceMonitor for the operator.
  serviceMonitor:
    # Create it.
    enabled: false
    # Labels added.
    labels: {}
    # Time between scrapes.
    interval: 30s
  # Alerts.
  prometheusRule:
    # Create the PrometheusRule.
    enabled: false
    # Labels added.
    labels: {}
    # Where the pages of docs/how-to/runbooks are published. Empty: `runbook_url` is the path in the repository.
    runbookBaseURL: ""
  # Grafana dashboard in a ConfigMap.
  dashboard:
    # Create the ConfigMap.
    enabled: false
    # Labels by which Grafana's sidecar finds it.
    labels:
      grafana_dashboard: "1"
    # Namespace; the release's when empty.
    namespace: ""
  # Configuration for kube-state-metrics in a ConfigMap: conditions and counts of the resources as metrics.
  kubeStateMetrics:
    # Create the ConfigMap.
    enabled: false
    # Namespace; the release's when empty.
    namespace: ""

# Traces of the operator, its key servers and its sidecars, by OpenTelemetry's protocol OTLP over HTTP.
traces:
  # Collector, such as `http://otel-collector.observability:4318`. Empty: no traces are sent.
  endpoint: ""
  # ConfigMap whose entry `ca.crt` has the authorities of the collector's certificate, in the operator's namespace and in that of
  # every group. Empty: the public authorities are trusted.
  authoritiesConfigMap: ""

# NetworkPolicies for the operator. Those of key servers belong to their group, and the operator makes them.
networkPolicy:
  # Create it.
  enabled: false
  # Peers that may scrape metrics, as in a NetworkPolicy; all when empty.
  metricsFrom: []

# `helm test`.
tests:
  # Create the test.
  enabled: true

# Labels added to every object.
commonLabels: {}
# Annotations added to every object.
commonAnnotations: {}
# Objects added as they are, each a map or a text; texts are templates.
extraObjects: []
