# Global values, which a parent chart shares with its subcharts.
global:
  # Registry prefix for all images, without a trailing slash. A published chart defaults to its own registry.
  imageRegistry: ""
  # Never pull images, because they are preloaded on every node. If false, a new installation from the sources
  # requires `imageRegistry`, or a custom `repository` or `digest` for each image.
  imagesOnNodes: false
  # Image pull Secrets for the operator and key servers, such as `[{name: registry}]`. The Secrets must exist in the
  # operator's namespace and in each group's namespace.
  imagePullSecrets: []

# For a parent chart with `condition: getvpn.enabled`. Not used by this chart.
enabled: true

# Adapts the chart to `gke`, `k3s` or `openshift`. It replaces the default CNI directories, and lets OpenShift assign
# user IDs. `kubectl getvpn preflight` prints the value for a cluster.
platform: ""

# Custom resource definitions.
crds:
  # Install the CRDs with this chart. Disable this if the `getvpn-crds` chart or another tool installs them.
  enabled: true
  # Keep the CRDs, and therefore all groups, when the chart is uninstalled.
  keep: true
  # Annotations added to each CRD.
  annotations: {}

# Namespaces that the operator watches. If empty, the operator watches all namespaces and gets a ClusterRole. Otherwise
# it gets a Role in each listed namespace and can read only GetVpnGroups elsewhere.
watchNamespaces: []

# Namespaces that may hold GetVpnGroups. The operator can use Secrets and StatefulSets only there, and Secrets in its
# own namespace, which `protect` needs in this list. Pods in any namespace can still be members. If empty, all watched
# namespaces may hold groups. `kubectl getvpn install` sets the operator's namespace.
groupNamespaces: []

# Keying of the groups that `kubectl getvpn protect` or the namespace label creates from now on: `Group` or `Pairs`.
# `kubectl getvpn install` sets `Pairs`.
defaultKeying: Group

# Namespaces that the operator encrypts by itself, also those that are created later. It needs `nodeAgent.enabled` and
# `defaultKeying: Pairs`. No change of these values turns encryption off; see docs/guide/protect.md.
protect:
  # Cover all namespaces, except `kube-system`, `kube-public`, `kube-node-lease` and the operator's.
  all: false
  # Cover only these namespaces, instead of `all`. A final `*` matches any rest, as in `team-*`.
  namespaces: []
  # Namespaces that are not covered, in the same form.
  except: []
  # The minimum for every GroupMember of the group `cluster`: `Deny` refuses connections from non-members. `Allow`
  # lifts the minimum. If empty, the group keeps what it has.
  outsiders: ""
  # Likewise: `Deny` drops outgoing plaintext without an exception, and `AllowPublic` excepts public addresses.
  outgoingPlaintext: ""
  # Networks that never count as public, such as `[10.244.0.0/16]`. `AllowPublic` needs the pod networks here if the
  # nodes have no `podCIDR`, or a public one. If empty, the group keeps what it has.
  clusterNetworks: []

# RBAC settings.
rbac:
  # Create roles and bindings for the operator.
  create: true
  # Aggregate access to GetVpnGroups, SecurityAssociations and GroupMembers into the `view`, `edit` and `admin`
  # ClusterRoles.
  aggregate: true
  # Install admission policies that stop the operator's service account from changing objects that do not belong to
  # getvpn, and limit the Events of node agents. RBAC cannot express these restrictions.
  restrictOperator: true

# Service account of the operator.
serviceAccount:
  # Create the service account.
  create: true
  # Service account name. Defaults to `getvpn-operator`, or to `default` if `create` is false.
  name: ""
  # Annotations added to the service account.
  annotations: {}

# The operator, which runs the controllers, the admission webhook and the enrolment endpoint in one process.
operator:
  # Number of pods. The leader reconciles; all pods serve the webhook and enrolments.
  replicas: 2
  # Operator image.
  image:
    # Image repository, without registry or tag.
    repository: getvpn/operator
    # Image tag. Defaults to the chart's `appVersion`.
    tag: ""
    # Image digest, such as `sha256:…`. Overrides the tag.
    digest: ""
    # Image pull policy.
    pullPolicy: IfNotPresent
  # Resource requests and limits.
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
    limits:
      memory: 256Mi
  # Log level: `error`, `warn`, `info`, `debug`, `trace`, or a filter such as `info,operator=debug`.
  logLevel: info
  # Log format: `json` or `text`.
  logFormat: json
  # Maximum number of concurrent reconciles per resource kind, 1 to 64.
  maxConcurrentReconciles: 8
  # Leader election lease duration in seconds, 5 to 300. Another pod takes over this long after the leader fails.
  leaseDurationSeconds: 15
  # Whether to reject groups that use a key server image not allowed by `keyServer.admittedImages`, a Secret whose
  # certificate is not for their key servers, or their own CA without `subjects`. `enabled` rejects such groups.
  # `disabled` serves them and reports the problem in a condition. `auto` rejects them only if getvpn was first
  # installed at a version that has this setting.
  restrictGroups: auto
  # Extra command-line arguments for the operator.
  extraArgs: []
  # Labels added to the operator pods.
  podLabels: {}
  # Annotations added to the operator pods.
  podAnnotations: {}
  # Node selector for the operator pods.
  nodeSelector: {}
  # Tolerations for the operator pods.
  tolerations: []
  # Affinity for the operator pods. If empty, the pods prefer different zones.
  affinity: {}
  # Topology spread constraints for the operator pods. If empty, the pods prefer different nodes.
  topologySpreadConstraints: []
  # Priority class of the operator pods, instead of `system-cluster-critical`. Key servers in the operator's namespace
  # get the same class, unless their group sets one.
  priorityClassName: ""
  # PodDisruptionBudget for the operator.
  podDisruptionBudget:
    # Create a PodDisruptionBudget.
    enabled: true
    # Maximum number of unavailable operator pods.
    maxUnavailable: 1
    # Eviction policy for unhealthy pods. `AlwaysAllow` lets a node drain evict pods that are not ready.
    unhealthyPodEvictionPolicy: AlwaysAllow

# Key server image settings. All other key server settings are in the GetVpnGroup.
keyServer:
  # Default key server image, used unless a group specifies its own.
  image:
    # Image repository, without registry or tag.
    repository: getvpn/keyserver
    # Image tag. Defaults to the chart's `appVersion`.
    tag: ""
    # Image digest, such as `sha256:…`. Overrides the tag.
    digest: ""
  # Other image repositories that groups may use, such as `registry.example/keyserver`. `*` allows any repository.
  admittedImages: []

# Sidecar settings for the whole cluster. All other member settings are in the GroupMember.
groupMember:
  # Image of the sidecar and the node agent.
  image:
    # Image repository, without registry or tag.
    repository: getvpn/gm-sidecar
    # Image tag. Defaults to the chart's `appVersion`.
    tag: ""
    # Image digest, such as `sha256:…`. Overrides the tag.
    digest: ""
  # SELinux type of the sidecar container. Nodes that enforce SELinux need `spc_t` to let it open `/dev/net/tun`.
  seLinuxType: ""

# Sidecar injection.
injection:
  # Injection mode. With `Webhook`, the operator injects the sidecar when a pod is created. With `Manual`, no webhook is
  # registered and you add the sidecar to your manifests; see docs/reference/pods.md.
  mode: Webhook
  # Failure policy for new pods in injection-enabled namespaces while the webhook is unavailable. `Fail` rejects the
  # pod, and its controller retries. `Ignore` creates the pod without a sidecar, unless `injection.policy` rejects it.
  failurePolicy: Fail
  # Source of the sidecar's TUN device. `HostPath` mounts the node's `/dev/net/tun`. `Runtime` relies on the container
  # runtime, for example through CDI. Any other value names a device plugin resource, such as `example.com/tun`. Only
  # `HostPath` needs a hostPath volume.
  tunDevice: HostPath
  # ConfigMap in the operator's namespace whose `ca.crt` key holds the CA bundle for the API server's client
  # certificate. If set, the webhook rejects all other clients, so first configure that certificate in the API server's
  # `AdmissionConfiguration`. If empty, the webhook accepts any client.
  clientAuthorityConfigMap: ""
  # Timeout in seconds for the API server's calls to the webhook.
  timeoutSeconds: 5
  # Extra `matchExpressions` for the namespace selector. The selector always excludes `kube-*`, the operator's namespace
  # and namespaces without the `getvpn.dev/injection` label.
  extraNamespaceExpressions: []
  # ValidatingAdmissionPolicy that rejects pods that are missing a required sidecar.
  policy:
    # Install the admission policy.
    enabled: true

# Node agents, which run the members for pods whose GroupMember has `placement: Node`.
nodeAgent:
  # Install the node agent DaemonSet. `watchNamespaces` must be empty, and the operator's namespace must allow Pod
  # Security `privileged`.
  enabled: false
  # CNI configuration directory on the nodes.
  networkConfigurations: /etc/cni/net.d
  # CNI plugin binary directory on the nodes.
  networkPlugins: /opt/cni/bin
  # Directory in which the container runtime mounts network namespaces, if it is not `/run/netns`.
  networkNamespaces: ""
  # Priority class of the agents, instead of `system-node-critical`.
  priorityClassName: ""
  # SELinux options of the agents. Nodes that enforce SELinux need `{type: spc_t}`, or `{type: super_t}` on Bottlerocket.
  seLinuxOptions: {}
  # Resource requests and limits. All members on a node run in the agent's container. The default is for 90
  # members. During an upgrade, a node needs room for two agents; see docs/guide/requirements.md.
  resources:
    requests:
      cpu: 200m
      memory: 384Mi
  # Let all members of a node share the agent's CPU request, instead of giving each the CPU weight of its pod. The agent
  # then needs neither the node's `/sys/fs/cgroup` nor `SYS_NICE`.
  fixedCpuWeight: false
  # Node selector for the agents. New pods with `placement: Node` inherit it.
  nodeSelector: {}
  # Tolerations for the agents. The default tolerates all taints.
  tolerations:
    - operator: Exists

# Ports the operator listens on.
ports:
  # Admission webhook port. Most clusters already allow the control plane to reach nodes on port 10250.
  webhook: 10250
  # Member enrolment port.
  enrolment: 10251
  # Health probe and metrics port.
  metrics: 8080

# The operator's endpoint for gateways, VMs and linked clusters, on TCP port 10252.
external:
  # The Service `getvpn-external`.
  service:
    # `LoadBalancer`, `NodePort`, or `ClusterIP` if hosts have a route to it. If empty, no host can join, and no cluster can link.
    type: ""
    # Annotations, for example those that make a load balancer internal.
    annotations: {}

# Prometheus and Grafana integration.
metrics:
  # PodMonitors for key servers and members in the watched namespaces.
  podMonitor:
    # Create the PodMonitors.
    enabled: false
    # Labels added to the PodMonitors, for example to match your Prometheus selector.
    labels: {}
    # Scrape interval.
    interval: 30s
  # ServiceMonitor for the operator.
  serviceMonitor:
    # Create the ServiceMonitor.
    enabled: false
    # Labels added to the ServiceMonitor.
    labels: {}
    # Scrape interval.
    interval: 30s
  # Prometheus alerting rules.
  prometheusRule:
    # Create the PrometheusRule.
    enabled: false
    # Labels added to the PrometheusRule.
    labels: {}
    # Base URL at which docs/how-to/runbooks is published. If empty, `runbook_url` is the path in the repository.
    runbookBaseURL: ""
  # Grafana dashboard in a ConfigMap.
  dashboard:
    # Create the ConfigMap.
    enabled: false
    # Labels that Grafana's sidecar uses to discover the ConfigMap.
    labels:
      grafana_dashboard: "1"
    # Namespace of the ConfigMap. Defaults to the release namespace.
    namespace: ""
  # ConfigMap that configures kube-state-metrics to export the conditions and counts of getvpn resources.
  kubeStateMetrics:
    # Create the ConfigMap.
    enabled: false
    # Namespace of the ConfigMap. Defaults to the release namespace.
    namespace: ""

# OpenTelemetry tracing (OTLP over HTTP) for the operator, key servers and sidecars.
traces:
  # Collector URL, such as `http://otel-collector.observability:4318`. If empty, no traces are sent.
  endpoint: ""
  # ConfigMap whose `ca.crt` key holds the CA bundle for the collector's certificate. It must exist in the operator's
  # namespace and in each group's namespace. If empty, the public CAs are trusted.
  authoritiesConfigMap: ""

# NetworkPolicy for the operator. The operator creates the key servers' NetworkPolicies as part of each group.
networkPolicy:
  # Create the NetworkPolicy.
  enabled: false
  # NetworkPolicy peers that may scrape metrics. If empty, all peers may.
  metricsFrom: []

# Settings for `helm test`.
tests:
  # Include the test pod.
  enabled: true

# Labels added to every object.
commonLabels: {}
# Annotations added to every object.
commonAnnotations: {}
# Extra manifests to install. Each item is a map, which is used unchanged, or a string, which is rendered as a template.
extraObjects: []
