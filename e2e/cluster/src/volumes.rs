//! Dynamic volume provisioner that creates one directory per claim, on the node chosen by the
//! scheduler.
//!
//! Kubernetes has no built-in equivalent that honours `fsGroup`. This provisioner watches claims
//! and volumes through kubectl, creates `local` volumes and deletes them once they are released.

use std::fs;
use std::io::{self, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::kubectl::kubectl;
use crate::paths::ClusterPaths;
use processes::{run, run_with_input};

/// Name of the provisioner's process record and log file.
pub(crate) const PROCESS_NAME: &str = "volumes";

/// StorageClasses served by this provisioner. Must match `manifests/base.yaml`, as must
/// `PROVISIONER`.
const STORAGE_CLASSES: [&str; 2] = ["getvpn-local", "getvpn-local-expandable"];
const PROVISIONER: &str = "cluster.getvpn.dev/local";

/// Delay before restarting a watch or retrying a failed operation.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum attempts per watch event. Retries are needed because a claim that failed to get a volume
/// produces no further event.
const MAX_ATTEMPTS: u32 = 20;

/// Runs the provisioner until the process is killed. Errors are logged and retried on the next
/// event or watch, never returned.
pub fn serve(paths: &ClusterPaths) -> Result<()> {
    std::thread::scope(|scope| {
        scope.spawn(|| watch_forever(paths, "persistentvolumeclaims", reconcile_claim));
        watch_forever(paths, "persistentvolumes", reclaim);
    });
    Ok(())
}

/// Calls `handler` for each existing object of `kind` and on every change, restarting the watch
/// whenever it stops.
fn watch_forever(
    paths: &ClusterPaths,
    kind: &str,
    handler: fn(&ClusterPaths, &Value) -> Result<()>,
) {
    loop {
        if let Err(error) = watch(paths, kind, handler) {
            eprintln!("{kind}: {error:#}");
        }
        std::thread::sleep(RETRY_DELAY);
    }
}

fn watch(
    paths: &ClusterPaths,
    kind: &str,
    handler: fn(&ClusterPaths, &Value) -> Result<()>,
) -> Result<()> {
    let mut child = kubectl(paths)?
        .args(["get", kind, "--all-namespaces", "--watch", "--output=json"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start kubectl")?;
    let output = child.stdout.take().context("cannot open kubectl's stdout")?;
    for object in serde_json::Deserializer::from_reader(BufReader::new(output)).into_iter() {
        let object: Value = object.context("cannot parse kubectl's output as JSON")?;
        for _ in 0..MAX_ATTEMPTS {
            let Err(error) = handler(paths, &object) else {
                break;
            };
            eprintln!("{} {}: {error:#}", kind, object["metadata"]["name"]);
            std::thread::sleep(RETRY_DELAY);
        }
    }
    child.wait()?;
    Ok(())
}

/// Provisions or expands the volume for `claim`.
fn reconcile_claim(paths: &ClusterPaths, claim: &Value) -> Result<()> {
    match requested_resize(claim) {
        Some(size) => expand_volume(paths, claim, size),
        None => provision(paths, claim),
    }
}

/// Returns the requested size of a bound claim if it differs from the current capacity. The API
/// server has already checked that the StorageClass allows expansion.
fn requested_resize(claim: &Value) -> Option<&str> {
    let size = claim["spec"]["resources"]["requests"]["storage"].as_str()?;
    let capacity = claim["status"]["capacity"]["storage"].as_str()?;
    (uses_local_storage_class(claim) && claim["status"]["phase"] == "Bound" && size != capacity)
        .then_some(size)
}

/// Expands a volume. A directory has no size limit, so only the recorded capacity needs updating.
fn expand_volume(paths: &ClusterPaths, claim: &Value, size: &str) -> Result<()> {
    let volume = str_or_empty(&claim["spec"]["volumeName"]);
    let meta = &claim["metadata"];
    let capacity = json!({ "capacity": { "storage": size } });
    let spec = json!({ "spec": capacity }).to_string();
    run(kubectl(paths)?.args(["patch", "persistentvolume", volume, "--patch", &spec]))?;
    let status = json!({ "status": capacity }).to_string();
    run(kubectl(paths)?
        .args(["patch", "persistentvolumeclaim", str_or_empty(&meta["name"])])
        .args(["--namespace", str_or_empty(&meta["namespace"])])
        .args(["--subresource=status", "--patch", &status]))?;
    Ok(())
}

fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn uses_local_storage_class(claim: &Value) -> bool {
    let class = claim["spec"]["storageClassName"].as_str();
    class.is_some_and(|class| STORAGE_CLASSES.contains(&class))
}

/// Creates the PersistentVolume for a pending claim.
fn provision(paths: &ClusterPaths, claim: &Value) -> Result<()> {
    let Some(volume) = volume_for(paths, claim) else {
        return Ok(());
    };
    let directory = volume_dir(paths, str_or_empty(&volume["metadata"]["name"]));
    create_volume_dir(&directory)
        .with_context(|| format!("cannot create {}", directory.display()))?;
    match run_with_input(
        kubectl(paths)?.args(["create", "--validate=false", "-f", "-"]),
        &volume.to_string(),
    ) {
        // An earlier event for this unbound claim already created the volume.
        Err(error) if format!("{error:#}").contains("AlreadyExists") => Ok(()),
        other => Ok(other.map(drop)?),
    }
}

/// Creates a volume's directory. An existing directory keeps its mode, which may have been set for
/// a pod's `fsGroup`.
fn create_volume_dir(directory: &Path) -> io::Result<()> {
    if let Some(parent) = directory.parent() {
        fs::create_dir_all(parent)?;
    }
    match fs::create_dir(directory) {
        Ok(()) => fs::set_permissions(directory, fs::Permissions::from_mode(0o755)),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
}

/// Builds the PersistentVolume for a pending claim. Returns `None` if the claim uses another
/// StorageClass, is bound, is being deleted or has no node yet.
fn volume_for(paths: &ClusterPaths, claim: &Value) -> Option<Value> {
    let meta = &claim["metadata"];
    let spec = &claim["spec"];
    let node = meta["annotations"]["volume.kubernetes.io/selected-node"].as_str()?;
    let is_pending = uses_local_storage_class(claim)
        && claim["status"]["phase"] == "Pending"
        && meta["deletionTimestamp"].is_null();
    if !is_pending {
        return None;
    }
    let name = format!("pvc-{}", meta["uid"].as_str()?);
    Some(json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {
            "name": name,
            "annotations": {"pv.kubernetes.io/provisioned-by": PROVISIONER},
        },
        "spec": {
            "accessModes": spec["accessModes"],
            "capacity": {"storage": spec["resources"]["requests"]["storage"]},
            "claimRef": {
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "namespace": meta["namespace"],
                "name": meta["name"],
                "uid": meta["uid"],
            },
            "local": {"path": volume_dir(paths, &name)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
                {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]},
            ]}]}},
            "persistentVolumeReclaimPolicy": "Delete",
            "storageClassName": spec["storageClassName"],
            "volumeMode": "Filesystem",
        },
    }))
}

/// Deletes a released volume and its directory.
fn reclaim(paths: &ClusterPaths, volume: &Value) -> Result<()> {
    if !is_reclaimable(volume) {
        return Ok(());
    }
    let name = str_or_empty(&volume["metadata"]["name"]);
    let directory = volume_dir(paths, name);
    if let Err(error) = fs::remove_dir_all(&directory)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        return Err(error).with_context(|| format!("cannot remove {}", directory.display()));
    }
    run(kubectl(paths)?
        .args(["delete", "--wait=false", "--ignore-not-found"])
        .args(["persistentvolume", name]))?;
    Ok(())
}

fn is_reclaimable(volume: &Value) -> bool {
    let meta = &volume["metadata"];
    meta["annotations"]["pv.kubernetes.io/provisioned-by"] == PROVISIONER
        && volume["status"]["phase"] == "Released"
        && volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
        && meta["deletionTimestamp"].is_null()
        // Validate the name, because it is used as a path component.
        && meta["name"]
            .as_str()
            .is_some_and(|name| name.starts_with("pvc-") && !name.contains('/'))
}

fn volume_dir(paths: &ClusterPaths, volume: &str) -> PathBuf {
    paths.state.join("volumes").join(volume)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim() -> Value {
        json!({
            "metadata": {
                "name": "data-ks-0", "namespace": "vpn", "uid": "u-1",
                "annotations": {"volume.kubernetes.io/selected-node": "node-2"},
            },
            "spec": {
                "storageClassName": STORAGE_CLASSES[0],
                "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "1Gi"}},
            },
            "status": {"phase": "Pending"},
        })
    }

    #[test]
    fn provisions_requested_size_on_selected_node() {
        let paths = ClusterPaths { state: "/s".into(), cache: "/c".into(), port: 1 };
        let volume = volume_for(&paths, &claim()).expect("volume");
        let spec = &volume["spec"];
        assert_eq!(spec["local"]["path"], "/s/volumes/pvc-u-1");
        assert_eq!(spec["capacity"]["storage"], "1Gi");
        assert_eq!(spec["claimRef"]["uid"], "u-1");
        let term = &spec["nodeAffinity"]["required"]["nodeSelectorTerms"][0];
        assert_eq!(term["matchExpressions"][0]["values"], json!(["node-2"]));
    }

    #[test]
    fn skips_bound_deleted_unscheduled_and_other_class_claims() {
        let paths = ClusterPaths { state: "/s".into(), cache: "/c".into(), port: 1 };
        for (pointer, value) in [
            ("/status/phase", json!("Bound")),
            ("/metadata/deletionTimestamp", json!("2026-01-01T00:00:00Z")),
            ("/spec/storageClassName", json!("other")),
            ("/metadata/annotations", json!({})),
        ] {
            let mut claim = claim();
            match claim.pointer_mut(pointer) {
                Some(slot) => *slot = value,
                None => claim["metadata"]["deletionTimestamp"] = value,
            }
            assert_eq!(volume_for(&paths, &claim), None, "{pointer}");
        }
    }

    #[test]
    fn resizes_only_bound_claims_with_changed_size() {
        let mut claim = claim();
        assert_eq!(requested_resize(&claim), None);
        claim["status"] = json!({ "phase": "Bound", "capacity": { "storage": "1Gi" } });
        assert_eq!(requested_resize(&claim), None);
        claim["spec"]["resources"]["requests"]["storage"] = json!("2Gi");
        assert_eq!(requested_resize(&claim), Some("2Gi"));
        claim["spec"]["storageClassName"] = json!("other");
        assert_eq!(requested_resize(&claim), None);
    }

    #[test]
    fn reclaims_only_released_volumes_of_this_provisioner() {
        let released = json!({
            "metadata": {"name": "pvc-u-1", "annotations": {"pv.kubernetes.io/provisioned-by": PROVISIONER}},
            "spec": {"persistentVolumeReclaimPolicy": "Delete"},
            "status": {"phase": "Released"},
        });
        assert!(is_reclaimable(&released));
        for (pointer, value) in [
            ("/status/phase", "Bound"),
            ("/metadata/annotations/pv.kubernetes.io~1provisioned-by", "other"),
            ("/spec/persistentVolumeReclaimPolicy", "Retain"),
            ("/metadata/name", "pvc-/../.."),
        ] {
            let mut volume = released.clone();
            *volume.pointer_mut(pointer).expect("field") = json!(value);
            assert!(!is_reclaimable(&volume), "{pointer}");
        }
    }
}
