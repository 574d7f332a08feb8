//! Writes the configuration and credential files for key server processes.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use rustls_pki_types::pem::PemObject;

use super::Processes;
use crate::RELAXED_TIMING;
use crate::ca::TestCa;
use crate::ports::Ports;

impl Processes {
    /// Writes the files for `count` key servers without starting them.
    pub fn prepare(count: usize) -> Self {
        Self::prepare_files(count, false)
    }

    /// Writes StatefulSet-style files for `count` key servers. Per-replica settings come from the
    /// environment, and peers are addressed by host name.
    pub fn prepare_shared(count: usize) -> Self {
        Self::prepare_files(count, true)
    }

    /// Writes the files for one key server that listens on the standard ports 848 and 4500 of
    /// `address`.
    pub fn prepare_on_standard_ports(address: Ipv4Addr) -> Self {
        let mut processes = Self::prepare(1);
        processes.ike = vec![SocketAddr::from((address, 848))];
        processes.nat_port = 4500;
        processes.write_configuration(0);
        processes
    }

    /// Writes the files for `count` key servers that run `program` with the default timing.
    pub fn prepare_for_load(count: usize, program: PathBuf, authentication: &str) -> Self {
        let mut processes = Self::prepare(count);
        processes.program = program;
        processes.authentication = authentication.to_owned();
        processes.has_relaxed_timing = false;
        (0..count).for_each(|index| processes.write_configuration(index));
        processes
    }

    fn prepare_files(count: usize, shared: bool) -> Self {
        let directory = tempfile::tempdir().expect("temporary directory");
        let home = directory.path().to_owned();
        let mut ports = Ports::new();
        let port = ports.reserve();
        let nat_port = ports.reserve();
        let mut addresses = ports.reserve_addresses(count * 3);
        let processes = Self {
            program: find_program(),
            authentication: "{ preSharedKeysFile: psk.yaml }".to_owned(),
            has_relaxed_timing: true,
            ca: TestCa::new(&home.join("tls")),
            metrics: addresses.split_off(count * 2),
            admins: addresses.split_off(count),
            peers: addresses,
            // Members expect all key servers to use the same port, so give each key server its own
            // address.
            ike: (1..=count)
                .map(|last| SocketAddr::from(([127, 0, 1, u8::try_from(last).expect("few")], port)))
                .collect(),
            nat_port,
            children: (0..count).map(|_| None).collect(),
            environment: Vec::new(),
            shared_config: shared,
            configured: count,
            _ports: ports,
            _directory: directory,
            home,
        };
        let text: String = (1..=9)
            .map(|member| {
                let key = "0c".repeat(32);
                format!("- {{ identity: {{ type: FQDN, value: m-{member}.member.getvpn }}, key: {key} }}\n")
            })
            .collect();
        std::fs::write(processes.home.join("psk.yaml"), text).expect("written");
        std::fs::write(processes.home.join("sealing.key"), "0d".repeat(32)).expect("written");
        for index in 0..count {
            processes.write_configuration(index);
        }
        processes
    }

    /// Rewrites the configuration of key server `index`, which may be running, to list `count` key
    /// servers.
    pub fn set_configured_count(&mut self, index: usize, count: usize) {
        self.configured = count;
        let text = self.render_config(index);
        std::fs::write(self.config_path(index), text).expect("written");
    }

    fn write_configuration(&self, index: usize) {
        self.ca.issue(&format!("ks-{index}"));
        std::fs::write(self.config_path(index), self.render_config(index)).expect("written");
    }

    /// Reissues the certificate of key server `index` and returns it in DER form.
    pub fn reissue_certificate(&self, index: usize) -> Vec<u8> {
        let files = self.ca.issue(&format!("ks-{index}"));
        let certificate = rustls_pki_types::CertificateDer::from_pem_file(files.certificate);
        certificate.expect("a certificate").to_vec()
    }

    fn render_config(&self, index: usize) -> String {
        let name = format!("ks-{index}");
        let host = |address: SocketAddr| {
            if self.shared_config {
                format!("localhost:{}", address.port())
            } else {
                address.to_string()
            }
        };
        let members: String = self
            .peers
            .iter()
            .take(self.configured)
            .enumerate()
            .map(|(other, address)| {
                let address = host(*address);
                let priority = 100 - other * 5;
                format!(
                    "  - {{ name: ks-{other}, address: \"{address}\", priority: {priority} }}\n"
                )
            })
            .collect();
        let ike = self.ike[index];
        let nat = self.nat_port;
        let (head, priority, addresses) = if self.shared_config {
            (String::new(), String::new(), String::new())
        } else {
            (
                format!("name: {name}\n"),
                format!("priority: {}\n", 100 - index * 5),
                format!("addresses: [\"{}\"], ", ike.ip()),
            )
        };
        let advertised = host(self.admins[index]);
        let authentication = self.authentication.replace("{name}", &name);
        let mut text = format!(
            "{head}dataDirectory: data-{index}
sealingKeyFile: sealing.key
{priority}ike: {{ {addresses}port: {port}, natTraversalPort: {nat} }}
identity: {{ type: FQDN, value: {name}.keyserver.getvpn }}
authentication: {authentication}
cooperative:
  listen: \"{peer}\"
  tls: {{ certificateFile: tls/{name}.pem, keyFile: tls/{name}.key, trustFile: tls/ca.pem }}
  initialMembers:
{members}admin:
  listen: \"{admin}\"
  address: \"{advertised}\"
  tls: {{ certificateFile: tls/{name}.pem, keyFile: tls/{name}.key, clientTrustFile: tls/ca.pem }}
metrics: {{ listen: \"{metrics}\" }}
",
            port = ike.port(),
            peer = self.peers[index],
            admin = self.admins[index],
            metrics = self.metrics[index],
        );
        if self.has_relaxed_timing {
            text += &format!(
                "timing:
  heartbeatMilliseconds: {}
  electionMinimumMilliseconds: {}
  electionMaximumMilliseconds: {}
",
                RELAXED_TIMING.heartbeat.as_millis(),
                RELAXED_TIMING.election_minimum.as_millis(),
                RELAXED_TIMING.election_maximum.as_millis(),
            );
        }
        text
    }
}

/// Cargo puts a test into `deps`, beside the programs of its package.
fn find_program() -> PathBuf {
    let test = std::env::current_exe().expect("the path of the test");
    test.ancestors().nth(2).expect("a directory").join("keyserver")
}
