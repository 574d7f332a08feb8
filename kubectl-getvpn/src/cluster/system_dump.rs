//! Writes a support bundle: a single archive of diagnostic data without secrets.
//!
//! No Secret is included. Managed fields and the last-applied annotation are removed from objects.
//! Environment values, the commands of third-party containers and PEM private keys in logs are
//! redacted.

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;
use operator_core::key_server::build as key_server;
use operator_core::labels;
use serde_json::Value;

use super::error::ClusterError;
use super::resources::{LAST_APPLIED, remove};

/// Label selector for the operator's pods, matching the Helm chart.
pub const OPERATOR: &str = "app.kubernetes.io/name=getvpn,app.kubernetes.io/component=operator";
/// Placeholder for redacted values.
const LEFT_OUT: &str = "(left out)";
/// Names of getvpn's containers, whose command lines contain no secrets.
const OURS: [&str; 2] = [crds::pod::CONTAINER, key_server::CONTAINER];
/// Container fields that may contain commands, passwords or HTTP headers.
const COMMANDS: [&str; 6] = [
    "command",
    "args",
    "lifecycle",
    "startupProbe",
    "readinessProbe",
    "livenessProbe",
];

/// Writer for the support bundle's `.tar.gz` archive.
pub struct SystemDump<W: Write> {
    archive: tar::Builder<GzEncoder<W>>,
    directory: String,
    now: u64,
    files: usize,
}

impl<W: Write> SystemDump<W> {
    /// Starts an archive whose entries are placed under `directory`, with modification time `now`
    /// in Unix seconds.
    pub fn new(out: W, directory: &str, now: u64) -> Self {
        Self {
            archive: tar::Builder::new(GzEncoder::new(out, Compression::default())),
            directory: directory.to_owned(),
            now,
            files: 0,
        }
    }

    pub fn text(&mut self, name: &str, text: &str) -> std::io::Result<()> {
        let text = without_keys(text);
        let mut header = tar::Header::new_gnu();
        header.set_size(u64::try_from(text.len()).unwrap_or(u64::MAX));
        header.set_mode(0o600);
        header.set_mtime(self.now);
        let path = format!("{}/{name}", self.directory);
        self.files = self.files.saturating_add(1);
        self.archive.append_data(&mut header, path, text.as_bytes())
    }

    /// Redacts `objects` and adds them to the archive as a YAML file.
    pub fn objects(&mut self, name: &str, objects: &[Value]) -> std::io::Result<()> {
        let shown: Vec<Value> = objects.iter().map(redacted).collect();
        let text = serde_saphyr::to_string(&shown).unwrap_or_default();
        self.text(&format!("{name}.yaml"), &text)
    }

    /// Adds `objects` as YAML, or else the read error as text, so that unreadable objects are not
    /// mistaken for missing objects.
    pub fn objects_or_reason(
        &mut self,
        name: &str,
        objects: &Result<Vec<Value>, ClusterError>,
    ) -> std::io::Result<()> {
        match objects {
            Ok(objects) => self.objects(name, objects),
            Err(error) => self.text(&format!("{name}.txt"), &format!("{error}\n")),
        }
    }

    /// Finishes the archive and returns the number of files in it.
    pub fn finish(self) -> std::io::Result<usize> {
        self.archive.into_inner()?.finish()?.flush()?;
        Ok(self.files)
    }
}

/// Returns the name of the pod's getvpn container, whose log is collected.
pub fn container(pod: &Value) -> &'static str {
    match pod["metadata"]["labels"][labels::ROLE].as_str() {
        Some(labels::MEMBER) => crds::pod::CONTAINER,
        Some(labels::KEY_SERVER) => key_server::CONTAINER,
        _ => "operator",
    }
}

/// Returns a copy of `object` without bulky or potentially secret fields.
pub fn redacted(object: &Value) -> Value {
    let mut object = object.clone();
    remove(&mut object["metadata"], "", &["managedFields"]);
    remove(&mut object, "/metadata/annotations", &[LAST_APPLIED]);
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        let containers = object["spec"][list].as_array_mut();
        for container in containers.into_iter().flatten() {
            let variables = container["env"].as_array_mut();
            for variable in variables.into_iter().flatten() {
                // Redact only literal values; `valueFrom` references are not secret.
                if variable.get("value").is_some() {
                    variable["value"] = LEFT_OUT.into();
                }
            }
            if !OURS.iter().any(|ours| container["name"] == *ours) {
                for field in COMMANDS {
                    if let Some(said) = container.get_mut(field) {
                        *said = LEFT_OUT.into();
                    }
                }
            }
        }
    }
    object
}

/// Replaces each PEM private key block in `text` with a placeholder.
pub fn without_keys(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("-----BEGIN ") {
        shown.push_str(before);
        let (label, body) = after.split_once("-----").unwrap_or((after, ""));
        if !label.contains("PRIVATE KEY") {
            shown.push_str("-----BEGIN ");
            rest = after;
            continue;
        }
        shown.push_str(LEFT_OUT);
        // If the END line is missing, redact the rest of the text.
        rest = body
            .split_once("-----END ")
            .and_then(|(_, end)| end.split_once("-----"))
            .map_or("", |(_, rest)| rest);
    }
    shown.push_str(rest);
    shown
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn private_keys_are_struck_out_and_certificates_stay() {
        let text = "a -----BEGIN CERTIFICATE-----\nAA\n-----END CERTIFICATE-----\nb -----BEGIN EC PRIVATE KEY-----\nSECRET\n-----END EC PRIVATE KEY----- c";
        let shown = without_keys(text);
        assert!(!shown.contains("SECRET"), "{shown}");
        assert!(shown.contains("-----BEGIN CERTIFICATE-----\nAA"), "{shown}");
        assert!(shown.ends_with(" c"), "{shown}");
    }

    #[test]
    fn a_key_without_an_end_hides_what_follows() {
        let shown = without_keys("x -----BEGIN PRIVATE KEY-----\nSECRET");
        assert_eq!(shown, format!("x {LEFT_OUT}"));
    }

    #[test]
    fn values_of_the_environment_are_left_out_and_their_sources_stay() {
        let pod = json!({
            "metadata": {"name": "a", "managedFields": [1], "annotations": {"kubectl.kubernetes.io/last-applied-configuration": "x", "b": "c"}},
            "spec": {"containers": [{"env": [{"name": "P", "value": "hunter2"}, {"name": "Q", "valueFrom": {"secretKeyRef": {"name": "s"}}}]}]},
        });
        let shown = redacted(&pod);
        assert!(!shown.to_string().contains("hunter2"), "{shown}");
        assert_eq!(shown["metadata"]["annotations"], json!({"b": "c"}));
        assert!(shown["metadata"]["managedFields"].is_null());
        assert_eq!(
            shown["spec"]["containers"][0]["env"][1]["valueFrom"]["secretKeyRef"]["name"],
            "s"
        );
    }

    #[test]
    fn what_other_containers_run_is_left_out_and_ours_stays() {
        let pod = json!({"spec": {
            "initContainers": [{"name": "getvpn", "args": ["pod"]}],
            "containers": [{
                "name": "store",
                "image": "redis",
                "args": ["--requirepass", "hunter2"],
                "readinessProbe": {"exec": {"command": ["redis-cli", "-a", "hunter2", "ping"]}},
            }],
        }});
        let shown = redacted(&pod);
        assert!(!shown.to_string().contains("hunter2"), "{shown}");
        assert_eq!(shown["spec"]["containers"][0]["image"], "redis");
        assert_eq!(shown["spec"]["initContainers"][0]["args"], json!(["pod"]));
    }

    #[test]
    fn the_operator_is_found_by_what_the_chart_calls_it() {
        let labels = include_str!("../../../charts/getvpn/templates/_helpers.tpl");
        for label in OPERATOR.split(',') {
            let label = label.replace('=', ": ");
            assert!(labels.contains(&label), "{label}");
        }
        let deployment = include_str!("../../../charts/getvpn/templates/operator/deployment.yaml");
        let pod = json!({"metadata": {"labels": {"app.kubernetes.io/component": "operator"}}});
        let container = format!("- name: {}\n", container(&pod));
        assert!(deployment.contains(&container), "{container}");
    }

    #[test]
    fn an_archive_holds_its_files_in_one_directory_and_says_what_could_not_be_read() {
        let mut out = Vec::new();
        let mut dump = SystemDump::new(&mut out, "dump", 1_700_000_000);
        dump.text("a.log", "line\n").expect("written");
        dump.objects("groups", &[json!({"kind": "GetVpnGroup"})])
            .expect("written");
        let forbidden = Err(ClusterError::Usage("forbidden".to_owned()));
        dump.objects_or_reason("operator", &forbidden)
            .expect("written");
        assert_eq!(dump.finish().expect("ended"), 3);
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(out.as_slice()));
        let names: Vec<String> = archive
            .entries()
            .expect("entries")
            .map(|entry| {
                entry
                    .expect("entry")
                    .path()
                    .expect("path")
                    .display()
                    .to_string()
            })
            .collect();
        assert_eq!(
            names,
            ["dump/a.log", "dump/groups.yaml", "dump/operator.txt"]
        );
    }
}
