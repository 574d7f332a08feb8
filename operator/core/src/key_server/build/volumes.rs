//! Builds the volumes and mounts of a key server pod.

use k8s_openapi::api::core::v1::{
    ConfigMapVolumeSource, EmptyDirVolumeSource, KeyToPath, ProjectedVolumeSource,
    SecretProjection, SecretVolumeSource, Volume, VolumeMount, VolumeProjection,
};

use super::config::{
    CONFIG_DIRECTORY, IKE_DIRECTORY, SEALING_KEY_DIRECTORY, STATE_DIRECTORY, TLS_DIRECTORY,
};
use super::secrets::{
    IKE_CA_BUNDLE_FILE, IKE_CERT_CHAIN_FILE, IKE_KEY_FILE, PRE_SHARED_KEYS_FILE,
    TLS_CERTIFICATE_FILE, TLS_KEY_FILE,
};
use crate::key_server::inputs::{IkeCertificateSource, KeyServerInputs};
use crate::objects::names;

/// File mode of mounted Secrets: readable by the pod's `fsGroup`, but not world-readable.
const SECRET_FILE_MODE: i32 = 0o440;

pub(super) fn build(inputs: &KeyServerInputs) -> Vec<Volume> {
    let group = &inputs.group;
    let mut volumes = vec![
        Volume {
            name: "config".to_owned(),
            config_map: Some(ConfigMapVolumeSource {
                name: names::key_server_set_name(group),
                ..ConfigMapVolumeSource::default()
            }),
            ..Volume::default()
        },
        build_secret_volume("tls", names::tls_secret_name(group)),
        Volume {
            name: "ike".to_owned(),
            projected: Some(ProjectedVolumeSource {
                default_mode: Some(SECRET_FILE_MODE),
                sources: Some(build_ike_volume_sources(inputs)),
            }),
            ..Volume::default()
        },
        build_secret_volume("sealing", names::sealing_key_secret_name(group)),
    ];
    if inputs.key_servers.storage.is_empty_dir() {
        volumes.push(Volume {
            name: names::STATE_VOLUME.to_owned(),
            empty_dir: Some(EmptyDirVolumeSource::default()),
            ..Volume::default()
        });
    }
    volumes.extend(build_trace_collector_ca_volume(inputs).map(|(volume, _)| volume));
    volumes
}

/// Returns the volume with the trace collector's CA bundle and its mount path, if configured.
fn build_trace_collector_ca_volume(inputs: &KeyServerInputs) -> Option<(Volume, &'static str)> {
    inputs.traces.as_ref()?.build_ca_bundle_volume("collector")
}

/// Builds the key server container's volume mounts. A persistent volume comes from the
/// StatefulSet's `volumeClaimTemplates`.
pub(super) fn build_mounts(inputs: &KeyServerInputs) -> Vec<VolumeMount> {
    let mount = |name: &str, path: &str, read_only: bool| VolumeMount {
        name: name.to_owned(),
        mount_path: path.to_owned(),
        read_only: read_only.then_some(true),
        ..VolumeMount::default()
    };
    let mut mounts = vec![
        mount(names::STATE_VOLUME, STATE_DIRECTORY, false),
        mount("config", CONFIG_DIRECTORY, true),
        mount("tls", TLS_DIRECTORY, true),
        mount("ike", IKE_DIRECTORY, true),
        mount("sealing", SEALING_KEY_DIRECTORY, true),
    ];
    let collector_ca = build_trace_collector_ca_volume(inputs);
    mounts.extend(collector_ca.map(|(volume, path)| mount(&volume.name, path, true)));
    mounts
}

fn build_secret_volume(name: &str, secret: String) -> Volume {
    Volume {
        name: name.to_owned(),
        secret: Some(SecretVolumeSource {
            secret_name: Some(secret),
            default_mode: Some(SECRET_FILE_MODE),
            ..SecretVolumeSource::default()
        }),
        ..Volume::default()
    }
}

/// Builds the projected volume sources for the IKE credentials.
///
/// By default, all files come from the operator-managed Secret. A user's Secret can supply the
/// certificate and private key instead. Both are mounted under the file names that the key server
/// expects.
///
/// The CA bundle always comes from the operator-managed Secret. The bundle contains the operator's
/// CAs and the user's CAs.
fn build_ike_volume_sources(inputs: &KeyServerInputs) -> Vec<VolumeProjection> {
    let projection = |name: String, items: Option<Vec<KeyToPath>>| VolumeProjection {
        secret: Some(SecretProjection { name, items, optional: None }),
        ..VolumeProjection::default()
    };
    let item = |key: &str, path: &str| KeyToPath {
        key: key.to_owned(),
        path: path.to_owned(),
        mode: None,
    };
    let operator_secret = names::ike_secret_name(&inputs.group);
    match &inputs.certificate {
        Some(IkeCertificateSource::Secret(user_secret)) => {
            let mut files = vec![item(IKE_CA_BUNDLE_FILE, IKE_CA_BUNDLE_FILE)];
            if inputs.pre_shared_keys.is_some() {
                files.push(item(PRE_SHARED_KEYS_FILE, PRE_SHARED_KEYS_FILE));
            }
            let certificate = vec![
                item(TLS_CERTIFICATE_FILE, IKE_CERT_CHAIN_FILE),
                item(TLS_KEY_FILE, IKE_KEY_FILE),
            ];
            vec![
                projection(operator_secret, Some(files)),
                projection(user_secret.clone(), Some(certificate)),
            ]
        }
        Some(IkeCertificateSource::Internal) => vec![projection(operator_secret, None)],
        None if inputs.pre_shared_keys.is_some() => vec![projection(operator_secret, None)],
        None => Vec::new(),
    }
}
