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
use crate::paths::Place;
use processes::{run, run_with_input};

/// Name of the provisioner's process record and log file.
pub(crate) const NAME: &str = "volumes";

/// StorageClasses served by this provisioner. Must match `manifests/base.yaml`, as must
/// `PROVISIONER`.
const CLASSES: [&str; 2] = ["getvpn-local", "getvpn-local-expandable"];
const PROVISIONER: &str = "cluster.getvpn.dev/local";

/// Delay before restarting a watch or retrying a failed operation.
const PAUSE: Duration = Duration::from_millis(500);
/// Maximum attempts per watch event. Retries are needed because a claim that failed to get a volume
/// produces no further event.
const TRIES: u32 = 20;

/// Runs the provisioner until the process is killed. Errors are logged and retried on the next
/// event or watch, never returned.
pub fn serve(place: &Place) -> Result<()> {
    std::thread::scope(|scope| {
        scope.spawn(|| follow(place, "persistentvolumeclaims", look_after));
        follow(place, "persistentvolumes", reclaim);
    });
    Ok(())
}

/// Calls `handler` for each existing object of `kind` and on every change, restarting the watch
/// whenever it stops.
fn follow(place: &Place, kind: &str, act: fn(&Place, &Value) -> Result<()>) {
    loop {
        if let Err(error) = watch(place, kind, act) {
            eprintln!("{kind}: {error:#}");
        }
        std::thread::sleep(PAUSE);
    }
}

fn watch(place: &Place, kind: &str, act: fn(&Place, &Value) -> Result<()>) -> Result<()> {
    let mut child = kubectl(place)?
        .args(["get", kind, "--all-namespaces", "--watch", "--output=json"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start kubectl")?;
    let output = child
        .stdout
        .take()
        .context("cannot open kubectl's stdout")?;
    for object in serde_json::Deserializer::from_reader(BufReader::new(output)).into_iter() {
        let object: Value = object.context("cannot parse kubectl's output as JSON")?;
        for _ in 0..TRIES {
            let Err(error) = act(place, &object) else {
                break;
            };
            eprintln!("{} {}: {error:#}", kind, object["metadata"]["name"]);
            std::thread::sleep(PAUSE);
        }
    }
    child.wait()?;
    Ok(())
}

/// Provisions or expands the volume for `claim`.
fn look_after(place: &Place, claim: &Value) -> Result<()> {
    match larger(claim) {
        Some(size) => grow(place, claim, size),
        None => provide(place, claim),
    }
}

/// Returns the requested size of a bound claim if it differs from the current capacity. The API
/// server has already checked that the StorageClass allows expansion.
fn larger(claim: &Value) -> Option<&str> {
    let size = claim["spec"]["resources"]["requests"]["storage"].as_str()?;
    let has = claim["status"]["capacity"]["storage"].as_str()?;
    (is_of_ours(claim) && claim["status"]["phase"] == "Bound" && size != has).then_some(size)
}

/// Expands a volume. A directory has no size limit, so only the recorded capacity needs updating.
fn grow(place: &Place, claim: &Value, size: &str) -> Result<()> {
    let (volume, meta) = (text(&claim["spec"]["volumeName"]), &claim["metadata"]);
    let capacity = json!({ "capacity": { "storage": size } });
    let spec = json!({ "spec": capacity }).to_string();
    run(kubectl(place)?.args(["patch", "persistentvolume", volume, "--patch", &spec]))?;
    let status = json!({ "status": capacity }).to_string();
    run(kubectl(place)?
        .args(["patch", "persistentvolumeclaim", text(&meta["name"])])
        .args(["--namespace", text(&meta["namespace"])])
        .args(["--subresource=status", "--patch", &status]))?;
    Ok(())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn is_of_ours(claim: &Value) -> bool {
    let class = claim["spec"]["storageClassName"].as_str();
    class.is_some_and(|class| CLASSES.contains(&class))
}

/// Creates the PersistentVolume for a pending claim.
fn provide(place: &Place, claim: &Value) -> Result<()> {
    let Some(volume) = volume_for(place, claim) else {
        return Ok(());
    };
    let directory = directory(place, text(&volume["metadata"]["name"]));
    make(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    match run_with_input(
        kubectl(place)?.args(["create", "--validate=false", "-f", "-"]),
        &volume.to_string(),
    ) {
        // An earlier event for this unbound claim already created the volume.
        Err(error) if format!("{error:#}").contains("AlreadyExists") => Ok(()),
        other => Ok(other.map(drop)?),
    }
}

/// Creates a volume's directory. An existing directory keeps its mode, which may have been set for
/// a pod's `fsGroup`.
fn make(directory: &Path) -> io::Result<()> {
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
fn volume_for(place: &Place, claim: &Value) -> Option<Value> {
    let (meta, spec) = (&claim["metadata"], &claim["spec"]);
    let node = meta["annotations"]["volume.kubernetes.io/selected-node"].as_str()?;
    let waits = is_of_ours(claim)
        && claim["status"]["phase"] == "Pending"
        && meta["deletionTimestamp"].is_null();
    if !waits {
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
            "local": {"path": directory(place, &name)},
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
fn reclaim(place: &Place, volume: &Value) -> Result<()> {
    if !is_free(volume) {
        return Ok(());
    }
    let name = text(&volume["metadata"]["name"]);
    let directory = directory(place, name);
    if let Err(error) = fs::remove_dir_all(&directory)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        return Err(error).with_context(|| format!("cannot remove {}", directory.display()));
    }
    run(kubectl(place)?
        .args(["delete", "--wait=false", "--ignore-not-found"])
        .args(["persistentvolume", name]))?;
    Ok(())
}

fn is_free(volume: &Value) -> bool {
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

fn directory(place: &Place, volume: &str) -> PathBuf {
    place.state.join("volumes").join(volume)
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
                "storageClassName": CLASSES[0],
                "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "1Gi"}},
            },
            "status": {"phase": "Pending"},
        })
    }

    #[test]
    fn a_claim_with_a_node_gets_a_volume_of_its_size_on_that_node() {
        let place = Place {
            state: "/s".into(),
            cache: "/c".into(),
            port: 1,
        };
        let volume = volume_for(&place, &claim()).expect("volume");
        let spec = &volume["spec"];
        assert_eq!(spec["local"]["path"], "/s/volumes/pvc-u-1");
        assert_eq!(spec["capacity"]["storage"], "1Gi");
        assert_eq!(spec["claimRef"]["uid"], "u-1");
        let term = &spec["nodeAffinity"]["required"]["nodeSelectorTerms"][0];
        assert_eq!(term["matchExpressions"][0]["values"], json!(["node-2"]));
    }

    #[test]
    fn a_claim_that_is_bound_or_going_or_foreign_or_without_a_node_gets_none() {
        let place = Place {
            state: "/s".into(),
            cache: "/c".into(),
            port: 1,
        };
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
            assert_eq!(volume_for(&place, &claim), None, "{pointer}");
        }
    }

    #[test]
    fn a_claim_grows_when_it_has_a_volume_and_asks_for_another_size() {
        let mut claim = claim();
        assert_eq!(larger(&claim), None);
        claim["status"] = json!({ "phase": "Bound", "capacity": { "storage": "1Gi" } });
        assert_eq!(larger(&claim), None);
        claim["spec"]["resources"]["requests"]["storage"] = json!("2Gi");
        assert_eq!(larger(&claim), Some("2Gi"));
        claim["spec"]["storageClassName"] = json!("other");
        assert_eq!(larger(&claim), None);
    }

    #[test]
    fn only_a_released_volume_of_ours_is_removed() {
        let ours = json!({
            "metadata": {"name": "pvc-u-1", "annotations": {"pv.kubernetes.io/provisioned-by": PROVISIONER}},
            "spec": {"persistentVolumeReclaimPolicy": "Delete"},
            "status": {"phase": "Released"},
        });
        assert!(is_free(&ours));
        for (pointer, value) in [
            ("/status/phase", "Bound"),
            (
                "/metadata/annotations/pv.kubernetes.io~1provisioned-by",
                "other",
            ),
            ("/spec/persistentVolumeReclaimPolicy", "Retain"),
            ("/metadata/name", "pvc-/../.."),
        ] {
            let mut volume = ours.clone();
            *volume.pointer_mut(pointer).expect("field") = json!(value);
            assert!(!is_free(&volume), "{pointer}");
        }
    }
}
