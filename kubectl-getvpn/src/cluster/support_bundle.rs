//! Writes a support bundle: a single archive of diagnostic data without secrets.
//!
//! No Secret is included. Managed fields and the last-applied annotation are removed from objects.
//! Environment values, the commands of third-party containers and PEM private keys in logs are
//! redacted.

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;
use operator_core::key_server::build as key_server;
use operator_core::objects::labels;
use serde_json::Value;

use super::error::ClusterError;
use super::resources::{LAST_APPLIED_ANNOTATION, remove_fields};

/// Label selector for the operator's pods, matching the Helm chart.
pub const OPERATOR_SELECTOR: &str =
    "app.kubernetes.io/name=getvpn,app.kubernetes.io/component=operator";
/// Placeholder for redacted values.
const REDACTED_PLACEHOLDER: &str = "(left out)";
/// Names of getvpn's containers, whose command lines contain no secrets.
const GETVPN_CONTAINERS: [&str; 2] = [crds::pod::CONTAINER, key_server::CONTAINER];
/// Container fields that may contain commands, passwords or HTTP headers.
const SENSITIVE_CONTAINER_FIELDS: [&str; 6] =
    ["command", "args", "lifecycle", "startupProbe", "readinessProbe", "livenessProbe"];

/// Writer for the support bundle's `.tar.gz` archive.
pub struct SupportBundleWriter<W: Write> {
    archive: tar::Builder<GzEncoder<W>>,
    directory: String,
    now: u64,
    files: usize,
}

impl<W: Write> SupportBundleWriter<W> {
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

    pub fn add_text(&mut self, name: &str, text: &str) -> std::io::Result<()> {
        let text = redact_private_keys(text);
        let mut header = tar::Header::new_gnu();
        header.set_size(u64::try_from(text.len()).unwrap_or(u64::MAX));
        header.set_mode(0o600);
        header.set_mtime(self.now);
        let path = format!("{}/{name}", self.directory);
        self.files = self.files.saturating_add(1);
        self.archive.append_data(&mut header, path, text.as_bytes())
    }

    /// Redacts `objects` and adds them to the archive as a YAML file.
    pub fn add_objects(&mut self, name: &str, objects: &[Value]) -> std::io::Result<()> {
        let sanitized: Vec<Value> = objects.iter().map(redact_object).collect();
        let text = serde_saphyr::to_string(&sanitized).unwrap_or_default();
        self.add_text(&format!("{name}.yaml"), &text)
    }

    /// Adds `objects` to the support bundle as YAML. If `objects` is an error, adds a text file
    /// with the error to explain the missing data.
    pub fn add_objects_or_error(
        &mut self,
        name: &str,
        objects: &Result<Vec<Value>, ClusterError>,
    ) -> std::io::Result<()> {
        match objects {
            Ok(objects) => self.add_objects(name, objects),
            Err(error) => self.add_text(&format!("{name}.txt"), &format!("{error}\n")),
        }
    }

    /// Finishes the archive and returns the number of files in it.
    pub fn finish(self) -> std::io::Result<usize> {
        self.archive.into_inner()?.finish()?.flush()?;
        Ok(self.files)
    }
}

/// Returns the name of the pod's getvpn container. The support bundle includes this container's
/// log.
pub fn getvpn_container_name(pod: &Value) -> &'static str {
    match pod["metadata"]["labels"][labels::ROLE_LABEL].as_str() {
        Some(labels::ROLE_MEMBER) => crds::pod::CONTAINER,
        Some(labels::ROLE_KEY_SERVER) => key_server::CONTAINER,
        _ => "operator",
    }
}

/// Returns a copy of `object` without bulky or potentially secret fields.
pub fn redact_object(object: &Value) -> Value {
    let mut object = object.clone();
    remove_fields(&mut object["metadata"], "", &["managedFields"]);
    remove_fields(&mut object, "/metadata/annotations", &[LAST_APPLIED_ANNOTATION]);
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        let containers = object["spec"][list].as_array_mut();
        for container in containers.into_iter().flatten() {
            let variables = container["env"].as_array_mut();
            for variable in variables.into_iter().flatten() {
                // Redact only literal values; `valueFrom` references are not secret.
                if variable.get("value").is_some() {
                    variable["value"] = REDACTED_PLACEHOLDER.into();
                }
            }
            if !GETVPN_CONTAINERS.iter().any(|name| container["name"] == *name) {
                for field in SENSITIVE_CONTAINER_FIELDS {
                    if let Some(value) = container.get_mut(field) {
                        *value = REDACTED_PLACEHOLDER.into();
                    }
                }
            }
        }
    }
    object
}

/// Replaces each PEM private key block in `text` with a placeholder.
pub fn redact_private_keys(text: &str) -> String {
    let mut redacted = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("-----BEGIN ") {
        redacted.push_str(before);
        let (label, body) = after.split_once("-----").unwrap_or((after, ""));
        if !label.contains("PRIVATE KEY") {
            redacted.push_str("-----BEGIN ");
            rest = after;
            continue;
        }
        redacted.push_str(REDACTED_PLACEHOLDER);
        // Skip past the PEM `-----END` line. If that line is missing, redact the rest of the text.
        rest = body
            .split_once("-----END ")
            .and_then(|(_, end)| end.split_once("-----"))
            .map_or("", |(_, rest)| rest);
    }
    redacted.push_str(rest);
    redacted
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn redacts_private_keys_but_not_certificates() {
        let text = "a -----BEGIN CERTIFICATE-----\nAA\n-----END CERTIFICATE-----\nb -----BEGIN EC PRIVATE KEY-----\nSECRET\n-----END EC PRIVATE KEY----- c";
        let redacted = redact_private_keys(text);
        assert!(!redacted.contains("SECRET"), "{redacted}");
        assert!(redacted.contains("-----BEGIN CERTIFICATE-----\nAA"), "{redacted}");
        assert!(redacted.ends_with(" c"), "{redacted}");
    }

    #[test]
    fn unterminated_key_redacts_rest_of_text() {
        let redacted = redact_private_keys("x -----BEGIN PRIVATE KEY-----\nSECRET");
        assert_eq!(redacted, format!("x {REDACTED_PLACEHOLDER}"));
    }

    #[test]
    fn redacts_env_values_but_not_value_sources() {
        let pod = json!({
            "metadata": {"name": "a", "managedFields": [1], "annotations": {"kubectl.kubernetes.io/last-applied-configuration": "x", "b": "c"}},
            "spec": {"containers": [{"env": [{"name": "P", "value": "hunter2"}, {"name": "Q", "valueFrom": {"secretKeyRef": {"name": "s"}}}]}]},
        });
        let sanitized = redact_object(&pod);
        assert!(!sanitized.to_string().contains("hunter2"), "{sanitized}");
        assert_eq!(sanitized["metadata"]["annotations"], json!({"b": "c"}));
        assert!(sanitized["metadata"]["managedFields"].is_null());
        assert_eq!(
            sanitized["spec"]["containers"][0]["env"][1]["valueFrom"]["secretKeyRef"]["name"],
            "s"
        );
    }

    #[test]
    fn redacts_commands_of_third_party_containers_only() {
        let pod = json!({"spec": {
            "initContainers": [{"name": "getvpn", "args": ["pod"]}],
            "containers": [{
                "name": "store",
                "image": "redis",
                "args": ["--requirepass", "hunter2"],
                "readinessProbe": {"exec": {"command": ["redis-cli", "-a", "hunter2", "ping"]}},
            }],
        }});
        let sanitized = redact_object(&pod);
        assert!(!sanitized.to_string().contains("hunter2"), "{sanitized}");
        assert_eq!(sanitized["spec"]["containers"][0]["image"], "redis");
        assert_eq!(sanitized["spec"]["initContainers"][0]["args"], json!(["pod"]));
    }

    #[test]
    fn operator_labels_and_container_name_match_chart() {
        let labels = include_str!("../../../charts/getvpn/templates/_helpers.tpl");
        for label in OPERATOR_SELECTOR.split(',') {
            let label = label.replace('=', ": ");
            assert!(labels.contains(&label), "{label}");
        }
        let deployment = include_str!("../../../charts/getvpn/templates/operator/deployment.yaml");
        let pod = json!({"metadata": {"labels": {"app.kubernetes.io/component": "operator"}}});
        let container = format!("- name: {}\n", getvpn_container_name(&pod));
        assert!(deployment.contains(&container), "{container}");
    }

    #[test]
    fn archive_uses_one_directory_and_records_read_errors() {
        let mut out = Vec::new();
        let mut dump = SupportBundleWriter::new(&mut out, "dump", 1_700_000_000);
        dump.add_text("a.log", "line\n").expect("written");
        dump.add_objects("groups", &[json!({"kind": "GetVpnGroup"})]).expect("written");
        let forbidden = Err(ClusterError::Usage("forbidden".to_owned()));
        dump.add_objects_or_error("operator", &forbidden).expect("written");
        assert_eq!(dump.finish().expect("ended"), 3);
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(out.as_slice()));
        let names: Vec<String> = archive
            .entries()
            .expect("entries")
            .map(|entry| entry.expect("entry").path().expect("path").display().to_string())
            .collect();
        assert_eq!(names, ["dump/a.log", "dump/groups.yaml", "dump/operator.txt"]);
    }
}
