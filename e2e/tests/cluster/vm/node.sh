#!/bin/sh
# Makes the root directory $ROOT the Kubernetes node $NAME at $ADDRESS, with the pod network $PODS.
# $CLUSTER is the test cluster's state directory, and $PROGRAMS has its kubelet and kube-proxy.
set -eu
config=$ROOT/etc/kubernetes
mkdir -p "$config" "$ROOT/etc/containerd" "$ROOT/var/lib/cni/net.d"

(
    cd "$CLUSTER/pki"
    openssl req -x509 -config openssl.cnf -CA ca.crt -CAkey ca.key -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 \
        -subj "/O=system:nodes/CN=system:node:$NAME" -addext "subjectAltName=IP:$ADDRESS" \
        -keyout "$config/kubelet.key" -out "$config/kubelet.crt"
    cp ca.crt kube-proxy.kubeconfig "$config"
)
cat >"$config/kubelet.kubeconfig" <<END
apiVersion: v1
kind: Config
clusters: [{ name: test, cluster: { server: "https://10.100.0.1:6443", certificate-authority: ca.crt } }]
users: [{ name: test, user: { client-certificate: kubelet.crt, client-key: kubelet.key } }]
contexts: [{ name: test, context: { cluster: test, user: test } }]
current-context: test
END
cat >"$config/kubelet.yaml" <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { x509: { clientCAFile: ca.crt } }
cgroupDriver: systemd
clusterDNS: [$DNS]
clusterDomain: cluster.local
registerWithTaints: [{ key: vm, effect: NoSchedule }]
runtimeRequestTimeout: 10m
tlsCertFile: kubelet.crt
tlsPrivateKeyFile: kubelet.key
END

install_service() {
    program=$1
    shift
    cp "$PROGRAMS/$program" "$ROOT/usr/local/bin"
    cat >"$ROOT/etc/systemd/system/$program.service" <<END
[Unit]
Wants=network-online.target
After=network-online.target containerd.service
[Service]
ExecStart=/usr/local/bin/$program --kubeconfig=/etc/kubernetes/$program.kubeconfig $*
Restart=always
RestartSec=5
[Install]
WantedBy=multi-user.target
END
}
install_service kubelet --config=/etc/kubernetes/kubelet.yaml "--node-ip=$ADDRESS"
install_service kube-proxy --proxy-mode=iptables
echo net.ipv4.ip_forward=1 >"$ROOT/etc/sysctl.d/kubernetes.conf"

# One DaemonSet serves all nodes, so the CNI directories are those of the others.
cat >"$ROOT/etc/containerd/config.toml" <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "$PAUSE_IMAGE"
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "/var/lib/cni/bin"
    conf_dir = "/var/lib/cni/net.d"
  [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
    runtime_type = "io.containerd.runc.v2"
    [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
      SystemdCgroup = true
END
cp -r "$ROOT/usr/lib/cni" "$ROOT/var/lib/cni/bin"
cat >"$config/10-pods.conflist" <<END
{ "cniVersion": "1.0.0", "name": "pods", "plugins": [{ "type": "ptp", "ipam": {
  "type": "host-local", "dataDir": "/run/cni-ipam", "subnet": "$PODS", "routes": [{ "dst": "0.0.0.0/0" }] } }] }
END
# Like the network plugin of a managed node, this writes its file before the kubelet starts.
echo 'C /var/lib/cni/net.d/10-pods.conflist - - - - /etc/kubernetes/10-pods.conflist' >"$ROOT/etc/tmpfiles.d/cni.conf"
systemctl --root="$ROOT" enable containerd
