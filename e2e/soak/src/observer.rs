//! Watches the pods, their Services and the status of getvpn's resources.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::fs;
use std::time::Duration;

use e2e::cluster::CLUSTER_CONFIG;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::runtime::watcher::{self, Event};
use kube::{Api, Resource, ResourceExt as _};
use operator_core::pods::services::find_stale_endpoints;
use runtime::lock;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::application::{Tier, Twin, Workload};
use crate::flow::Flow;
use crate::history::{Request, Span, State, Subject};
use crate::world::{World, addresses, is_endpoint, label, phase};

/// Watches until the run is over.
pub(crate) fn watch(world: &World) {
    world.cluster.with_client(async |client| {
        let custom = |kind| {
            let kind = GroupVersionKind::gvk("getvpn.dev", "v1alpha1", kind);
            Api::<DynamicObject>::all_with(client.clone(), &ApiResource::from_gvk(&kind))
        };
        let is_over = async {
            while world.tick(Duration::ZERO) {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };
        tokio::select! {
            () = follow(Api::all(client.clone()), |old, new| on_pod(world, old, new)) => {}
            () = follow(Api::all(client.clone()), |old, new| on_slice(world, old, new)) => {}
            () = follow(custom("GroupMember"), |old, new| on_status(world, old, new)) => {}
            () = follow(custom("GetVpnGroup"), |old, new| on_status(world, old, new)) => {}
            () = is_over => {}
        }
    });
}

/// Calls `on_change` with the old and the new version of each object that changes.
async fn follow<K>(api: Api<K>, on_change: impl Fn(Option<&K>, Option<&K>))
where
    K: Resource + Clone + Debug + DeserializeOwned + Send + 'static,
{
    let mut known = std::collections::BTreeMap::new();
    let mut listed = BTreeSet::new();
    let mut events = std::pin::pin!(watcher::watcher(api, watcher::Config::default()));
    while let Some(event) = events.next().await {
        match event {
            Ok(Event::Init) => listed.clear(),
            Ok(Event::Apply(object) | Event::InitApply(object)) => {
                listed.insert(object.uid());
                on_change(known.get(&object.uid()), Some(&object));
                known.insert(object.uid(), object);
            }
            Ok(Event::Delete(object)) => on_change(known.remove(&object.uid()).as_ref(), None),
            Ok(Event::InitDone) => {
                let gone = known.extract_if(.., |uid, _| !listed.contains(uid));
                gone.for_each(|(_, object)| on_change(Some(&object), None));
            }
            Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
        }
    }
}

fn on_pod(world: &World, old: Option<&Pod>, new: Option<&Pod>) {
    let Some(pod) = new.or(old) else { return };
    let mut pods = lock(&world.pods);
    pods.retain(|known| known.metadata.uid != pod.metadata.uid);
    pods.extend(new.cloned());
    drop(pods);

    let namespace = pod.namespace().unwrap_or_default();
    let now = world.now();
    let seen = old.into_iter().chain(new).flat_map(addresses);
    world.history().addresses.extend(seen.map(|it| (it, now)));
    let is_ready = new.is_some_and(is_endpoint);
    let has_changed = old.is_some_and(is_endpoint) != is_ready;
    if has_changed || old.is_none() || new.is_none() {
        let state = match (old, new) {
            (_, None) => "is deleted",
            _ if is_ready => "is ready",
            (None, _) => "is created",
            _ => "is not ready",
        };
        let address = pod.status.as_ref().and_then(|it| it.pod_ip.as_deref());
        let text = format!("pod {namespace}/{} {} {state}", pod.name_any(), address.unwrap_or("-"));
        world.history().notes.push((now, text));
    }
    let twin = Twin::BOTH.into_iter().find(|it| namespace.starts_with(it.name()));
    let workload = Workload::ALL.into_iter().find(|it| it.name() == label(pod, "app"));
    match twin.zip(workload) {
        Some((twin, Workload::Job)) if old.map(phase) != new.map(phase) => {
            record_job(world, twin, new);
        }
        Some((Twin::Protected, workload)) if has_changed && workload.port().is_some() => {
            world.history().endpoint_changes.push((workload, is_ready, now));
        }
        _ => {}
    }
    if let (Some(Twin::Protected), Some(workload)) = (twin, workload) {
        world.history().creations.extend(old.is_none().then_some((workload, now)));
        record_marked_pods(world, workload);
        record_stale_services(world);
    }
}

fn on_slice(world: &World, old: Option<&EndpointSlice>, new: Option<&EndpointSlice>) {
    let mut slices = lock(&world.slices);
    slices.retain(|known| old.is_none_or(|old| old.metadata.uid != known.metadata.uid));
    slices.extend(new.cloned());
    drop(slices);
    record_stale_services(world);
}

fn record_stale_services(world: &World) {
    let in_use = lock(&world.pods).iter().flat_map(addresses).collect();
    let slices = lock(&world.slices);
    for workload in Workload::lasting() {
        let namespace = Some(Twin::Protected.namespace(workload.tier()));
        let own = slices.iter().filter(|slice| {
            slice.metadata.namespace == namespace
                && slice.labels().get("kubernetes.io/service-name") == Some(&workload.role())
        });
        let holds = !find_stale_endpoints(own, &in_use).is_empty();
        world.history().set(State::StaleService(workload), holds, world.now());
    }
}

fn record_marked_pods(world: &World, changed: Workload) {
    let servers =
        || Workload::lasting().filter(|it| it.port().is_some() && it.role() == changed.role());
    let pods: Vec<_> = servers().flat_map(|it| world.pods_of(Twin::Protected, it)).collect();
    let holds = pods.iter().any(is_marked_unready) && !pods.iter().any(is_endpoint);
    for workload in servers() {
        world.history().set(State::MarkedUnready(workload), holds, world.now());
    }
}

/// Returns whether the node controller has made a pod unready. The kubelet gives a reason, and a
/// failed member also shows in another condition.
fn is_marked_unready(pod: &Pod) -> bool {
    let conditions = pod.status.iter().flat_map(|it| &it.conditions).flatten();
    let failed: Vec<_> = conditions.filter(|it| it.status != "True").collect();
    matches!(failed[..], [it] if it.type_ == "Ready" && it.reason.is_none())
}

fn record_job(world: &World, twin: Twin, pod: Option<&Pod>) -> Option<()> {
    let container = pod?.status.as_ref()?.container_statuses.as_ref()?.first()?;
    let exit = container.state.as_ref()?.terminated.as_ref()?;
    // A deleted pod is killed in both copies.
    if pod?.metadata.deletion_timestamp.is_some() {
        return None;
    }
    let [start, end] =
        [exit.started_at.as_ref()?, exit.finished_at.as_ref()?].map(|it| world.time_of(it.0));
    world.history().requests.push(Request {
        twin,
        flow: Flow::JOB,
        span: Span::new(start, end + 1.0),
        error: (exit.exit_code != 0).then(|| format!("exit code {}", exit.exit_code)),
    });
    Some(())
}

fn on_status(world: &World, old: Option<&DynamicObject>, new: Option<&DynamicObject>) {
    let Some(object) = new.or(old) else { return };
    let namespace = object.namespace().unwrap_or_default();
    let now = world.now();
    let status = new.map_or(&Value::Null, |it| &it.data["status"]);
    let conditions = status["conditions"].as_array().map_or(&[][..], Vec::as_slice);
    let problems = conditions.iter().filter(|it| it["type"] == "Ready" && it["status"] != "True");
    let tier = Tier::from_protected_namespace(&namespace);
    let subject = tier.map_or(Subject::KeyServers, Subject::Namespace);
    let problems = problems.map(|condition| {
        State::Condition(condition["reason"].as_str().unwrap_or_default().to_owned(), subject)
    });
    let is_own = |state: &State| matches!(state, State::Condition(_, other) if *other == subject);
    let mut history = world.history();
    history.replace(is_own, &problems.collect::<Vec<_>>(), now);
    let mut listed = status["health"]["problems"].as_array().into_iter().flatten();
    history.set(State::Problem(subject), listed.any(|problem| problem["severity"] != "Note"), now);
    let Some(tier) = tier else {
        *lock(&world.primary_key_server) =
            status["keyServers"]["primary"].as_str().map(str::to_owned);
        return;
    };
    let is_migrated =
        conditions.iter().any(|it| it["type"] == "Migrated" && it["status"] == "True");
    let is_current = status["observedGeneration"].as_i64() == object.metadata.generation;
    let step = status["migration"]["step"].as_str().filter(|_| is_migrated && is_current);
    history.set(State::Encrypted(tier), matches!(step, Some("Bidirectional" | "Strict")), now);
    history.set(State::Strict(tier), step == Some("Strict"), now);
}

/// Links the logs of all containers into the results, because the kubelet deletes them with their pods.
pub(crate) fn keep_logs(world: &World) {
    let list =
        |directory| fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path());
    let output = world.output.join("pods");
    let _ = fs::create_dir_all(&output);
    while world.tick(Duration::from_secs(2)) {
        for node in CLUSTER_CONFIG.nodes() {
            let pods = world.cluster.paths.machine_dir(&node.name).join("log/pods");
            for file in list(pods.clone()).flat_map(list).flat_map(list) {
                let name = file.strip_prefix(&pods).unwrap_or(&file).to_string_lossy();
                // The link exists from the second time on.
                let _ = fs::hard_link(&file, output.join(name.replace('/', "_")));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_pod_that_getvpn_makes_unready_does_not_count_as_marked() {
        let failed = |kind, reason: Option<&str>| json!({ "type": kind, "status": "False", "reason": reason });
        for (conditions, expected) in [
            (vec![failed("Ready", None)], true),
            (vec![failed("Ready", Some("ReadinessGatesNotReady"))], false),
            (vec![failed("Ready", None), failed("ContainersReady", None)], false),
        ] {
            let pod = from_value(json!({ "status": { "conditions": conditions } }));
            assert_eq!(is_marked_unready(&pod.expect("a pod")), expected);
        }
    }
}
