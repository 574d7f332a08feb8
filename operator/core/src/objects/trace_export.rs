//! Configures the processes in a pod to export OpenTelemetry traces.

use k8s_openapi::api::core::v1::{ConfigMapVolumeSource, Volume};

/// Mount path of the trace collector's CA bundle.
const CA_DIRECTORY: &str = "/run/getvpn/collector";
/// ConfigMap key and file name of the trace collector's CA bundle.
const CA_FILE: &str = "ca.crt";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceCollector {
    pub endpoint: String,
    /// Name of the ConfigMap with the trace collector's CA bundle (`ca.crt`). The ConfigMap must be
    /// in the pod's namespace. If unset, pods trust the public root CAs.
    pub ca_config_map: Option<String>,
}

impl TraceCollector {
    /// Builds the OpenTelemetry environment variables for a pod. They set the collector endpoint
    /// and identify the pod. Both arguments may use Kubernetes `$(NAME)` variable references.
    pub(crate) fn build_otel_env_vars(
        &self,
        namespace: &str,
        pod: &str,
    ) -> Vec<(&'static str, String)> {
        let mut variables = vec![
            ("OTEL_EXPORTER_OTLP_ENDPOINT", self.endpoint.clone()),
            (
                "OTEL_RESOURCE_ATTRIBUTES",
                format!("k8s.namespace.name={namespace},k8s.pod.name={pod}"),
            ),
        ];
        if self.ca_config_map.is_some() {
            variables.push(("SSL_CERT_FILE", format!("{CA_DIRECTORY}/{CA_FILE}")));
        }
        variables
    }

    /// Builds the volume for the trace collector's CA bundle, if a bundle is configured. Returns
    /// the volume and its mount path. The volume is optional, so a missing ConfigMap does not block
    /// pod startup.
    pub(crate) fn build_ca_bundle_volume(&self, name: &str) -> Option<(Volume, &'static str)> {
        let ca_config_map = self.ca_config_map.as_ref()?;
        let volume = Volume {
            name: name.to_owned(),
            config_map: Some(ConfigMapVolumeSource {
                name: ca_config_map.clone(),
                optional: Some(true),
                ..ConfigMapVolumeSource::default()
            }),
            ..Volume::default()
        };
        Some((volume, CA_DIRECTORY))
    }
}
