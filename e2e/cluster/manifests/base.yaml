# Add-ons for the bare control plane: cluster DNS and dynamic volume provisioning.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: getvpn-local
  annotations:
    storageclass.kubernetes.io/is-default-class: "true"
# `cargo xtask cluster` creates and removes a directory per claim. See volumes.rs.
provisioner: cluster.getvpn.dev/local
reclaimPolicy: Delete
volumeBindingMode: WaitForFirstConsumer
---
# Like `getvpn-local`, but allows volume expansion.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: getvpn-local-expandable
provisioner: cluster.getvpn.dev/local
reclaimPolicy: Delete
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: coredns
  namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: getvpn-cluster:coredns
rules:
- apiGroups: [""]
  resources: [services, pods, namespaces]
  verbs: [list, watch]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: getvpn-cluster:coredns
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: getvpn-cluster:coredns
subjects:
- kind: ServiceAccount
  name: coredns
  namespace: kube-system
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: coredns
  namespace: kube-system
data:
  Corefile: |
    cluster.local:53 in-addr.arpa:53 ip6.arpa:53 {
        errors
        health
        ready
        kubernetes cluster.local in-addr.arpa ip6.arpa {
            pods insecure
            ttl 5
        }
        prometheus :9153
        # Limit negative caching, so that a name queried just before it exists resolves soon after.
        cache 30 {
            denial 9984 2
        }
        loadbalance
        reload 5s
    }
    # External names are not forwarded and do not resolve. This needs a separate server block, because the plugin always
    # runs before the kubernetes plugin, regardless of the order in this file.
    .:53 {
        errors
        template ANY ANY . {
            rcode NXDOMAIN
        }
    }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: coredns
  namespace: kube-system
  labels:
    k8s-app: kube-dns
spec:
  replicas: 1
  selector:
    matchLabels:
      k8s-app: kube-dns
  template:
    metadata:
      labels:
        k8s-app: kube-dns
    spec:
      serviceAccountName: coredns
      priorityClassName: system-cluster-critical
      dnsPolicy: Default
      terminationGracePeriodSeconds: 5
      containers:
      - name: coredns
        image: getvpn/coredns:1
        imagePullPolicy: Never
        args: [-conf, /etc/coredns/Corefile]
        ports:
        - {name: dns, containerPort: 53, protocol: UDP}
        - {name: dns-tcp, containerPort: 53, protocol: TCP}
        - {name: metrics, containerPort: 9153, protocol: TCP}
        # Without a CPU request, CoreDNS is starved on a busy node and lookups fail.
        resources:
          requests: {cpu: 100m, memory: 70Mi}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          runAsNonRoot: true
          capabilities: {drop: [ALL]}
          seccompProfile: {type: RuntimeDefault}
        readinessProbe:
          httpGet: {path: /ready, port: 8181}
          periodSeconds: 1
          # Use a long timeout so that a slow CoreDNS pod stays in the Service. There is no other DNS server.
          timeoutSeconds: 10
        livenessProbe:
          httpGet: {path: /health, port: 8080}
          timeoutSeconds: 10
        volumeMounts:
        - name: configuration
          mountPath: /etc/coredns
          readOnly: true
      volumes:
      - name: configuration
        configMap:
          name: coredns
---
apiVersion: v1
kind: Service
metadata:
  name: kube-dns
  namespace: kube-system
  labels:
    k8s-app: kube-dns
    kubernetes.io/name: CoreDNS
spec:
  clusterIP: DNS_SERVICE_IP
  selector:
    k8s-app: kube-dns
  ports:
  - {name: dns, port: 53, protocol: UDP}
  - {name: dns-tcp, port: 53, protocol: TCP}
  - {name: metrics, port: 9153, protocol: TCP}
