//! The pods and Services of the benchmark.

use std::path::Path;

use anyhow::Result;
use e2e::cluster::NODES;
use e2e_cluster::APPLICATION_IMAGE;
use serde_json::{Value, json};

use crate::bench::proxies::{self, CERTIFICATE_FILE, KEY_FILE, OPENSSL_CONFIG};
use crate::bench::tunnel::PodPath;

const SCRIPT: &str = include_str!("../pods.sh");
/// The ports of nginx, iperf3 and PostgreSQL. The server's proxy listens on the next higher ones.
const PORTS: [u16; 3] = [8080, 5201, 5432];
const PROXY_FILES: &str = "proxy";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Measured,
    /// Neighbours that send as fast as they can, on the same path.
    Flooding,
    /// A client that has never talked to the server.
    New,
}

impl Role {
    pub(super) fn client(self) -> String {
        format!("{}-client", self.name())
    }

    pub(super) fn server(self) -> String {
        format!("{}-server", self.name())
    }

    fn name(self) -> &'static str {
        match self {
            Self::Measured => "measured",
            Self::Flooding => "flooding",
            Self::New => "new",
        }
    }
}

pub(super) fn service(role: Role) -> String {
    let ports = PORTS.iter().flat_map(|port| [*port, port + 1]);
    let ports = ports.map(|port| json!({ "name": format!("port-{port}"), "port": port }));
    let spec = json!({ "selector": { "app": role.server() }, "ports": ports.collect::<Vec<_>>() });
    let metadata = json!({ "name": role.server() });
    json!({ "apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec }).to_string()
}

/// Returns the server and the client.
pub(super) fn pair(path: PodPath, role: Role, service: &str) -> [String; 2] {
    let (cpu, database) = match role {
        Role::Measured => ("250m", "with-database"),
        Role::Flooding | Role::New => ("50m", "without-database"),
    };
    let mut server = vec![script_container(cpu, &["server", database])];
    server[0]["readinessProbe"] = json!({ "tcpSocket": { "port": PORTS[0] }, "periodSeconds": 1 });
    let mut client = vec![script_container(cpu, &["client"])];
    if let Some(cpu) = path.proxy_cpu() {
        server.push(proxy_container(cpu, "0.0.0.0", false));
        client.push(proxy_container(cpu, service, true));
    }
    [pod(&role.server(), NODES[1], &server), pod(&role.client(), NODES[0], &client)]
}

pub(super) fn busy_pod(name: &str, node: &str) -> String {
    pod(name, node, &[script_container("10m", &["busy"])])
}

pub(super) fn proxy_files() -> Result<String> {
    let directory = tempfile::tempdir()?;
    proxies::create_certificate(directory.path())?;
    let read = |file| std::fs::read_to_string(directory.path().join(file));
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": { "name": PROXY_FILES },
        "stringData": {
            CERTIFICATE_FILE: read(CERTIFICATE_FILE)?,
            KEY_FILE: read(KEY_FILE)?,
            "openssl.cnf": OPENSSL_CONFIG,
        },
    });
    Ok(secret.to_string())
}

fn pod(name: &str, node: &str, containers: &[Value]) -> String {
    let files = json!({ "secretName": PROXY_FILES, "optional": true });
    let spec = json!({
        "nodeName": node,
        "terminationGracePeriodSeconds": 1,
        "automountServiceAccountToken": false,
        "containers": containers,
        "volumes": [{ "name": PROXY_FILES, "secret": files }],
    });
    let metadata = json!({ "name": name, "labels": { "app": name } });
    json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec }).to_string()
}

fn container(name: &str, cpu: &str, command: &[&str]) -> Value {
    let resources = json!({ "requests": { "cpu": cpu } });
    json!({ "name": name, "image": APPLICATION_IMAGE, "command": command, "resources": resources })
}

fn script_container(cpu: &str, arguments: &[&str]) -> Value {
    container("main", cpu, &[&["sh", "-c", SCRIPT, "sh"], arguments].concat())
}

fn proxy_container(cpu: &str, server: &str, is_client: bool) -> Value {
    let config = proxies::Config {
        directory: Path::new("/files"),
        server,
        ports: &PORTS,
        pooled_port: None,
    };
    let script = r#"echo "$0" >/tmp/proxy.cfg; exec haproxy -db -f /tmp/proxy.cfg"#;
    let mut container = container("proxy", cpu, &["sh", "-c", script, &config.render(is_client)]);
    container["env"] = json!([{ "name": "OPENSSL_CONF", "value": "/files/openssl.cnf" }]);
    container["volumeMounts"] = json!([{ "name": PROXY_FILES, "mountPath": "/files" }]);
    container
}
