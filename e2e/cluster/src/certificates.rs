//! Generates the cluster's CAs, certificates and kubeconfigs with OpenSSL.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};

use crate::files;
use crate::paths::ClusterPaths;
use crate::topology::ClusterTopology;
use processes::run;

/// Certificate validity in days, longer than the lifetime of any test cluster.
const VALIDITY_DAYS: &str = "365";

/// Generates all keys, certificates and kubeconfigs for a cluster.
pub(crate) fn generate(paths: &ClusterPaths, topology: ClusterTopology) -> Result<()> {
    let nodes = topology.nodes();
    let service_ip = topology.families.api_service_ip();
    let control_ip = topology.families.control_plane_ips()[0];
    let keys = paths.pki_dir();
    files::create_dir_all(&keys)?;
    // Use a minimal configuration, because OpenSSL's default adds CA extensions to every
    // certificate.
    let configuration = "[req]\ndistinguished_name=dn\n[dn]\n";
    fs::write(keys.join("openssl.cnf"), configuration)?;
    let ca = Ca::new(&keys, "ca", "kubernetes")?;
    let front_proxy = Ca::new(&keys, "front-proxy-ca", "front-proxy")?;
    run(Command::new("openssl")
        .current_dir(&keys)
        .args(["ecparam", "-name", "prime256v1", "-genkey", "-noout"])
        .args(["-out", "service-account.key"]))?;

    let names = format!(
        "DNS:kubernetes,DNS:kubernetes.default,DNS:kubernetes.default.svc,DNS:kubernetes.default.svc.cluster.local,DNS:localhost,IP:{service_ip},IP:{control_ip},IP:127.0.0.1"
    );
    ca.issue("apiserver", "/CN=kube-apiserver", Some(&names))?;
    for (file, name) in [
        ("apiserver-kubelet-client", "kube-apiserver-kubelet-client"),
        ("admin", "kubernetes-admin"),
    ] {
        ca.issue(file, &format!("/O=system:masters/CN={name}"), None)?;
    }
    let components = ["kube-controller-manager", "kube-scheduler", "kube-proxy"];
    for component in components {
        ca.issue(component, &format!("/CN=system:{component}"), None)?;
    }
    front_proxy.issue("front-proxy-client", "/CN=front-proxy-client", None)?;
    for node in &nodes {
        let name = &node.name;
        let address = node.primary().address;
        let subject = format!("/O=system:nodes/CN=system:node:{name}");
        ca.issue(name, &subject, None)?;
        let names = format!("DNS:{name},IP:{address}");
        ca.issue(&format!("{name}-server"), &subject, Some(&names))?;
    }

    let internal_url = format!("https://{}", SocketAddr::new(control_ip, 6443));
    let kubelets = nodes.iter().map(|node| node.name.as_str());
    for user in components.into_iter().chain(kubelets).chain(["admin"]) {
        let file = keys.join(format!("{user}.kubeconfig"));
        write_kubeconfig(paths, user, &internal_url, &file)?;
    }
    let external_url = format!("https://127.0.0.1:{}", paths.port);
    write_kubeconfig(paths, "admin", &external_url, &paths.kubeconfig())
}

struct Ca<'a> {
    keys_dir: &'a Path,
    file_stem: &'a str,
}

impl<'a> Ca<'a> {
    fn new(keys: &'a Path, file: &'a str, name: &str) -> Result<Self> {
        run(openssl_req(keys, file, &format!("/CN={name}"))
            .args(["-addext", "basicConstraints=critical,CA:TRUE"])
            .args(["-addext", "keyUsage=critical,keyCertSign,cRLSign"]))?;
        Ok(Self { keys_dir: keys, file_stem: file })
    }

    /// Issues a server certificate with the given subject alternative names, or a client
    /// certificate if `alt_names` is `None`.
    fn issue(&self, file: &str, subject: &str, alt_names: Option<&str>) -> Result<()> {
        let mut command = openssl_req(self.keys_dir, file, subject);
        command
            .args(["-CA", &format!("{}.crt", self.file_stem)])
            .args(["-CAkey", &format!("{}.key", self.file_stem)])
            .args(["-addext", "basicConstraints=critical,CA:FALSE"])
            .args(["-addext", "keyUsage=critical,digitalSignature"]);
        match alt_names {
            None => command.args(["-addext", "extendedKeyUsage=clientAuth"]),
            Some(names) => command
                .args(["-addext", "extendedKeyUsage=serverAuth"])
                .args(["-addext", &format!("subjectAltName={names}")]),
        };
        run(&mut command)?;
        Ok(())
    }
}

/// Builds an `openssl req` command that writes a new key and certificate. The caller adds the
/// extensions.
fn openssl_req(keys: &Path, file: &str, subject: &str) -> Command {
    let mut command = Command::new("openssl");
    command
        .current_dir(keys)
        .args(["req", "-x509", "-config", "openssl.cnf", "-nodes"])
        .args(["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"])
        .args(["-days", VALIDITY_DAYS, "-subj", subject])
        .args(["-keyout", &format!("{file}.key")])
        .args(["-out", &format!("{file}.crt")]);
    command
}

/// Writes a self-contained kubeconfig as JSON, which is also valid YAML.
fn write_kubeconfig(paths: &ClusterPaths, user: &str, server: &str, file: &Path) -> Result<()> {
    let name = paths.name();
    let data = |file: &str| {
        files::read(&paths.pki_dir().join(file)).map(|text| BASE64_STANDARD.encode(text))
    };
    let config = serde_json::json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": name, "cluster": {
            "server": server,
            "certificate-authority-data": data("ca.crt")?,
        }}],
        "users": [{"name": user, "user": {
            "client-certificate-data": data(&format!("{user}.crt"))?,
            "client-key-data": data(&format!("{user}.key"))?,
        }}],
        "contexts": [{"name": name, "context": {"cluster": name, "user": user}}],
        "current-context": name,
    });
    write_secret(file, &serde_json::to_vec_pretty(&config)?)
}

fn write_secret(file: &Path, text: &[u8]) -> Result<()> {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    fs::OpenOptions::new()
        .create(true)
        .truncate(true)
        .write(true)
        .mode(0o600)
        .open(file)
        .and_then(|mut open| open.write_all(text))
        .with_context(|| format!("cannot write {}", file.display()))
}
