//! Builds the StatefulSet of the key servers.

use crds::v1alpha1::{LogLevel, TopologySpread, WhenUnsatisfiable};
use k8s_openapi::api::apps::v1::{
    StatefulSet, StatefulSetPersistentVolumeClaimRetentionPolicy, StatefulSetSpec,
    StatefulSetUpdateStrategy,
};
use k8s_openapi::api::core::v1::{
    Affinity, LocalObjectReference, PersistentVolumeClaim, PersistentVolumeClaimSpec,
    PodAffinityTerm, PodAntiAffinity, PodSecurityContext, PodSpec, PodTemplateSpec, SeccompProfile,
    Sysctl, Toleration, TopologySpreadConstraint, VolumeResourceRequirements,
    WeightedPodAffinityTerm,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use super::resources::to_quantity_map;
use super::{container, meta, variant_name, volumes};
use crate::key_server::inputs::{IkeCertificateSource, KeyServerInputs};
use crate::objects::fingerprint;
use crate::objects::labels::from_pairs;
use crate::objects::{labels, names};

/// The arbitrary non-root UID and GID that key servers run as.
const NONROOT_UID: i64 = 65_532;
/// Time in seconds for a key server to transfer leadership and exit.
const TERMINATION_GRACE_SECONDS: i64 = 30;
/// Version of the pod template. Increment it when a template change requires replacing running key
/// servers.
const POD_TEMPLATE_VERSION: u32 = 1;

/// Builds the key server StatefulSet with the desired replica count. During a scale-down,
/// [`with_replicas`] overrides the count.
pub(super) fn build(inputs: &KeyServerInputs) -> StatefulSet {
    StatefulSet {
        metadata: meta::build_object_meta(inputs, names::key_server_set_name(&inputs.group)),
        spec: Some(StatefulSetSpec {
            service_name: Some(names::key_server_set_name(&inputs.group)),
            replicas: Some(replicas_to_i32(inputs.replicas)),
            // Start all pods at once: they bootstrap the Raft cluster together, so no pod becomes
            // ready alone.
            pod_management_policy: Some("Parallel".to_owned()),
            update_strategy: Some(StatefulSetUpdateStrategy {
                type_: Some("OnDelete".to_owned()),
                rolling_update: None,
            }),
            selector: meta::key_server_pod_selector(inputs),
            template: build_pod_template(inputs),
            volume_claim_templates: (!inputs.key_servers.storage.is_empty_dir())
                .then(|| vec![build_volume_claim_template(inputs)]),
            persistent_volume_claim_retention_policy: Some(
                StatefulSetPersistentVolumeClaimRetentionPolicy {
                    when_deleted: Some(variant_name(inputs.key_servers.storage.retention)),
                    // Delete the volume on scale-down, so that a removed key server cannot rejoin
                    // with stale state.
                    when_scaled: Some("Delete".to_owned()),
                },
            ),
            revision_history_limit: Some(2),
            ..StatefulSetSpec::default()
        }),
        status: None,
    }
}

/// Overrides the replica count of `stateful_set`. Used to remove key servers one at a time.
pub fn with_replicas(mut stateful_set: StatefulSet, replicas: usize) -> StatefulSet {
    if let Some(spec) = &mut stateful_set.spec {
        spec.replicas = Some(replicas_to_i32(replicas));
    }
    stateful_set
}

/// Copies `volumeClaimTemplates` from the live StatefulSet. The field is immutable, so it can
/// change only when the StatefulSet is recreated.
pub fn with_existing_volume_claim_templates(
    mut stateful_set: StatefulSet,
    existing: &StatefulSet,
) -> StatefulSet {
    let claims = existing.spec.as_ref().and_then(|spec| spec.volume_claim_templates.clone());
    if let (Some(spec), Some(claims)) = (&mut stateful_set.spec, claims) {
        spec.volume_claim_templates = Some(claims);
    }
    stateful_set
}

/// Hashes the group settings that affect key server pods. The operator replaces pods whose hash is
/// outdated.
///
/// The hash covers the settings rather than the rendered pod template. An operator upgrade alone
/// therefore replaces no pods.
pub fn template_hash(inputs: &KeyServerInputs) -> String {
    let key_servers = &inputs.key_servers;
    let mut hashed = vec![
        json!(POD_TEMPLATE_VERSION),
        json!(inputs.image),
        json!(inputs.port),
        json!(inputs.nat_traversal_port),
        match &inputs.certificate {
            None => json!(null),
            Some(IkeCertificateSource::Internal) => json!(""),
            // Key server pods from older operator versions trust the user's CAs but not the
            // operator's CAs. The sole purpose of the string "trust" is to change the hash, so that
            // those pods are replaced.
            Some(IkeCertificateSource::Secret(name)) => json!([name, "trust"]),
        },
        json!(inputs.pre_shared_keys.is_some()),
        json!(key_servers.priority_class_name),
        json!(key_servers.resources),
        json!(key_servers.pod_metadata),
        json!(key_servers.placement),
    ];
    // Hash the trace collector only if one is set. This keeps the hash compatible with operator
    // versions that predate tracing.
    if let Some(collector) = &inputs.traces {
        hashed.push(json!(collector.endpoint));
        let ca_bundle = collector.ca_config_map.iter();
        hashed.extend(ca_bundle.map(|name| json!({ "collectorAuthorities": name })));
    }
    // Include the image pull Secrets in the hash. Adding a Secret then recreates the pods, which
    // fixes failed image pulls.
    if !inputs.image_pull_secrets.is_empty() {
        hashed.push(json!(inputs.image_pull_secrets));
    }
    // Hash the log level only if it is not the default. This keeps the hash compatible with
    // operator versions that predate the setting.
    if key_servers.log_level != LogLevel::default() {
        hashed.push(json!({ "log": key_servers.log_level }));
    }
    fingerprint::hash_hex(&hashed)
}

fn replicas_to_i32(replicas: usize) -> i32 {
    i32::try_from(replicas).unwrap_or(i32::MAX)
}

fn build_pod_template(inputs: &KeyServerInputs) -> PodTemplateSpec {
    let key_servers = &inputs.key_servers;
    let mut pod_labels = key_servers.pod_metadata.labels.clone();
    pod_labels.extend(labels::for_group(&inputs.group));
    pod_labels.extend(labels::for_key_server_pods(&inputs.group));
    let mut annotations = key_servers.pod_metadata.annotations.clone();
    annotations.insert(labels::TEMPLATE_HASH_ANNOTATION.to_owned(), template_hash(inputs));
    if key_servers.storage.is_empty_dir() {
        // Cluster Autoscaler would otherwise never remove a key server's node.
        annotations.insert(
            "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes".to_owned(),
            names::STATE_VOLUME.to_owned(),
        );
    }
    let mut node_selector = from_pairs(&[("kubernetes.io/os", "linux")]);
    node_selector.extend(key_servers.placement.node_selector.clone());
    let id = (!inputs.platform_assigns_ids).then_some(NONROOT_UID);
    PodTemplateSpec {
        metadata: Some(ObjectMeta {
            labels: Some(pod_labels),
            annotations: Some(annotations),
            ..ObjectMeta::default()
        }),
        spec: Some(PodSpec {
            service_account_name: Some(names::key_server_set_name(&inputs.group)),
            automount_service_account_token: Some(false),
            enable_service_links: Some(false),
            image_pull_secrets: image_pull_secrets(inputs),
            termination_grace_period_seconds: Some(TERMINATION_GRACE_SECONDS),
            priority_class_name: inputs.priority_class.clone(),
            node_selector: Some(node_selector),
            affinity: key_servers
                .placement
                .topology_spread
                .is_empty()
                .then(|| build_zone_anti_affinity(inputs)),
            tolerations: build_tolerations(inputs),
            topology_spread_constraints: Some(build_topology_spread_constraints(inputs)),
            security_context: Some(PodSecurityContext {
                run_as_non_root: Some(true),
                run_as_user: id,
                run_as_group: id,
                fs_group: id,
                fs_group_change_policy: Some("OnRootMismatch".to_owned()),
                seccomp_profile: Some(SeccompProfile {
                    type_: "RuntimeDefault".to_owned(),
                    localhost_profile: None,
                }),
                // Allow binding port 848 without a capability.
                sysctls: Some(vec![Sysctl {
                    name: "net.ipv4.ip_unprivileged_port_start".to_owned(),
                    value: "0".to_owned(),
                }]),
                ..PodSecurityContext::default()
            }),
            containers: vec![container::build(inputs)],
            volumes: Some(volumes::build(inputs)),
            ..PodSpec::default()
        }),
    }
}

fn image_pull_secrets(inputs: &KeyServerInputs) -> Option<Vec<LocalObjectReference>> {
    let names = inputs.image_pull_secrets.iter().cloned();
    let references: Vec<_> = names.map(|name| LocalObjectReference { name }).collect();
    (!references.is_empty()).then_some(references)
}

fn build_tolerations(inputs: &KeyServerInputs) -> Option<Vec<Toleration>> {
    let tolerations = &inputs.key_servers.placement.tolerations;
    let convert = |toleration: &crds::v1alpha1::Toleration| Toleration {
        key: toleration.key.clone(),
        operator: Some(variant_name(toleration.operator)),
        value: toleration.value.clone(),
        effect: toleration.effect.map(variant_name),
        toleration_seconds: None,
    };
    (!tolerations.is_empty()).then(|| tolerations.iter().map(convert).collect())
}

/// Builds a soft pod anti-affinity that spreads key servers across zones.
///
/// A topology spread constraint is unsuitable for zones. If a node had no zone label, the scheduler
/// would ignore all spread constraints for that node.
fn build_zone_anti_affinity(inputs: &KeyServerInputs) -> Affinity {
    let term = WeightedPodAffinityTerm {
        weight: 100,
        pod_affinity_term: PodAffinityTerm {
            topology_key: "topology.kubernetes.io/zone".to_owned(),
            label_selector: Some(meta::key_server_pod_selector(inputs)),
            ..PodAffinityTerm::default()
        },
    };
    Affinity {
        pod_anti_affinity: Some(PodAntiAffinity {
            preferred_during_scheduling_ignored_during_execution: Some(vec![term]),
            ..PodAntiAffinity::default()
        }),
        ..Affinity::default()
    }
}

/// Returns the group's topology spread constraints. The default is a best-effort spread across
/// nodes.
fn build_topology_spread_constraints(inputs: &KeyServerInputs) -> Vec<TopologySpreadConstraint> {
    let convert = |spread: &TopologySpread| TopologySpreadConstraint {
        topology_key: spread.topology_key.clone(),
        max_skew: spread.max_skew,
        when_unsatisfiable: variant_name(spread.when_unsatisfiable),
        label_selector: Some(meta::key_server_pod_selector(inputs)),
        ..TopologySpreadConstraint::default()
    };
    let configured = &inputs.key_servers.placement.topology_spread;
    if !configured.is_empty() {
        return configured.iter().map(convert).collect();
    }
    vec![convert(&TopologySpread {
        topology_key: "kubernetes.io/hostname".to_owned(),
        max_skew: 1,
        when_unsatisfiable: WhenUnsatisfiable::ScheduleAnyway,
    })]
}

fn build_volume_claim_template(inputs: &KeyServerInputs) -> PersistentVolumeClaim {
    let storage = &inputs.key_servers.storage;
    PersistentVolumeClaim {
        metadata: ObjectMeta {
            name: Some(names::STATE_VOLUME.to_owned()),
            labels: Some(labels::for_group(&inputs.group)),
            ..ObjectMeta::default()
        },
        spec: Some(PersistentVolumeClaimSpec {
            access_modes: Some(vec!["ReadWriteOnce".to_owned()]),
            storage_class_name: storage.class_name.clone(),
            resources: Some(VolumeResourceRequirements {
                requests: to_quantity_map(&from_pairs(&[("storage", &storage.size)])),
                limits: None,
            }),
            ..PersistentVolumeClaimSpec::default()
        }),
        status: None,
    }
}
