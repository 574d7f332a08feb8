//! Performs events, and records the faults for which the manual allows failures.

mod nodes;
pub(crate) mod protection;
mod signals;

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use crds::pod::METRICS_PORT;
use e2e::cluster::{CLUSTER_CONFIG, OPERATOR_NAMESPACE};
use e2e_cluster::kubectl::helm_path;
use serde_json::json;

use crate::application::{Tier, Twin, Workload};
use crate::health;
use crate::history::{Dependency, Fault, State};
use crate::manifests;
use crate::plan::{Action, Keys};
use crate::windows::Window;
use crate::world::{GROUP, World, addresses, in_network_of, processes_of, wait_for};

const OPERATOR: &str = "deployment/getvpn-operator";

pub(crate) fn perform(world: &World, action: &Action) -> Result<()> {
    match *action {
        Action::Unprotect { .. }
        | Action::UnlabelNamespace { .. }
        | Action::ChangeCipher { .. }
            if world.options.protect_all =>
        {
            world.note("skipped, because the chart protects all namespaces".to_owned());
            Ok(())
        }
        Action::Rollout { workload } => roll_out(world, workload),
        Action::Scale { workload, replicas, seconds } => {
            let scale = |replicas| {
                for_both(
                    world,
                    workload,
                    &format!("scale {} --replicas={replicas}", workload.object()),
                )
            };
            scale(replicas)?;
            sleep(seconds);
            scale(1)
        }
        Action::ForceDelete { workload } => {
            let _fault = world.begin(Fault::Interruption(vec![workload], Window::PodReplaced));
            let delete = format!(
                "delete pods -l app={} --force --grace-period=0 --wait=false",
                workload.name()
            );
            for_both(world, workload, &delete)
        }
        Action::Drain { node, seconds } => nodes::drain(world, node, seconds),
        Action::PowerOff { node, seconds } => nodes::power_off(world, node, seconds),
        Action::Partition { node, seconds } => nodes::partition(world, node, seconds),
        Action::Kill { process, seconds } => signals::kill(world, process, seconds),
        Action::Suspend { process, seconds } => signals::suspend(world, process, seconds),
        Action::StopOperator { seconds } => stop_operator(world, seconds),
        Action::RolloutGetvpn {} => {
            let _fault = world.begin(Fault::Outage(Dependency::Operator));
            restart(world, OPERATOR)?;
            if !world.has_sidecars() {
                restart(world, "daemonset/getvpn-node-agent")?;
            }
            Ok(())
        }
        Action::BlockEncryption { workload, seconds } => block_encryption(world, workload, seconds),
        Action::Rekey { keys } => {
            let mut rekey = world.getvpn(&["-n", OPERATOR_NAMESPACE, "rekey", GROUP]);
            rekey.args(match keys {
                Keys::Next => None,
                Keys::All => Some("--replace"),
                Keys::KeyEncryptionKey => Some("--key-encryption-key"),
            });
            // Another event may have stopped the key servers.
            if let Err(error) = processes::run(&mut rekey) {
                world.note(format!("the rekey failed: {error}"));
            }
            Ok(())
        }
        Action::ChangeCipher { ref cipher, lifetime } => {
            let mut patch = json!({ "spec": { "lifetimeSeconds": lifetime, "transform": { "encryption": cipher } } });
            if world.options.pair_keys {
                // Pair keys have only one cipher, so this switches them on and off.
                patch["spec"]["transform"]["keying"] =
                    json!((cipher == "AES256GCM").then_some("Pairs"));
            }
            let object = format!("-n {OPERATOR_NAMESPACE} securityassociation {GROUP}");
            world.kubectl(&format!("patch {object} --type=merge -p {patch}")).map(drop)
        }
        Action::ChangeNetworkPolicy { port } => {
            let policies = Twin::BOTH.map(|twin| manifests::network_policy(twin, port));
            wait_for("the policy to change", || manifests::apply(world, &policies).map(Some))
        }
        Action::DenyOutsiders { seconds } => deny_outsiders(world, seconds),
        Action::RelabelPods { workload } => {
            let labels = format!("revision={:.0} getvpn.dev/role-", world.now());
            for_both(
                world,
                workload,
                &format!("label pods -l app={} --overwrite {labels}", workload.name()),
            )
        }
        Action::UnlabelNamespace { tier, seconds } => unlabel_namespace(world, tier, seconds),
        Action::Protect { interrupt } => protection::protect(world, interrupt),
        Action::Unprotect { ref tiers, interrupt } => {
            protection::unprotect(world, tiers, interrupt)
        }
        Action::Upgrade {} => upgrade(world),
    }
}

fn sleep(seconds: u32) {
    std::thread::sleep(Duration::from_secs(seconds.into()));
}

/// Runs kubectl for both copies at once, because it can take seconds on a busy machine.
fn for_both(world: &World, workload: Workload, arguments: &str) -> Result<()> {
    let run = |twin: Twin| {
        let namespace = twin.namespace(workload.tier());
        world.kubectl(&format!("-n {namespace} {arguments}")).map(drop)
    };
    std::thread::scope(|scope| {
        let plain = scope.spawn(|| run(Twin::Plain));
        run(Twin::Protected).and(plain.join().expect("kubectl does not panic"))
    })
}

fn restart(world: &World, object: &str) -> Result<()> {
    world.kubectl(&format!("-n {OPERATOR_NAMESPACE} rollout restart {object}")).map(drop)
}

fn roll_out(world: &World, workload: Workload) -> Result<()> {
    // A Deployment starts the new pod first, so it must lose nothing.
    let fault = Fault::Interruption(vec![workload], Window::PodReplaced);
    let _fault = workload.is_stateful().then(|| world.begin(fault));
    for_both(world, workload, &format!("rollout restart {}", workload.object()))
}

fn stop_operator(world: &World, seconds: u32) -> Result<()> {
    let _fault = world.begin(Fault::Outage(Dependency::Operator));
    let scale = |replicas| {
        world.kubectl(&format!("-n {OPERATOR_NAMESPACE} scale {OPERATOR} --replicas={replicas}"))
    };
    scale(0)?;
    sleep(seconds);
    scale(2).map(drop)
}

fn block_encryption(world: &World, workload: Workload, seconds: u32) -> Result<()> {
    let pods = world.pods_of(Twin::Protected, workload);
    let Some(pod) = pods.iter().find_map(|pod| processes_of(pod, "pause").pop()) else {
        return Ok(());
    };
    let _fault = world.begin(Fault::Interruption(vec![workload], Window::FirewallOpened));
    let nft = |script: &str| match processes::run(in_network_of(pod, "nft").arg(script)) {
        Err(error) if pod.is_alive() => Err(error),
        _ => Ok(()),
    };
    nft(
        "table inet own { chain input { type filter hook input priority 0; udp dport 4500 drop; }; }",
    )?;
    sleep(seconds);
    Ok(nft("delete table inet own")?)
}

fn deny_outsiders(world: &World, seconds: u32) -> Result<()> {
    let prometheus = CLUSTER_CONFIG.families.control_plane_ips()[0];
    let bypass = json!({
        "name": "prometheus",
        "protocol": "TCP",
        "destination": format!("{prometheus}/{}", if prometheus.is_ipv4() { 32 } else { 128 }),
        "sourcePorts": [METRICS_PORT.to_string()],
    });
    let set = |outsiders: &str| {
        let patch = json!({ "spec": { "outsiders": outsiders, "bypass": [bypass] } });
        let namespace = Twin::Protected.namespace(Tier::Data);
        let command = format!("-n {namespace} patch groupmember protected --type=merge -p {patch}");
        wait_for("the GroupMember to change", || {
            match world.try_kubectl(&command) {
                // Another event may have unprotected the namespace.
                Err(error) if !error.to_string().contains("NotFound") => Err(error),
                _ => Ok(Some(())),
            }
        })
    };
    set("Deny")?;
    sleep(seconds);
    set("Allow")
}

fn unlabel_namespace(world: &World, tier: Tier, seconds: u32) -> Result<()> {
    if !world.history().holds(&State::Protected(tier)) {
        return Ok(());
    }
    let _fault = world.begin(Fault::Outage(Dependency::Label(tier)));
    let label = format!("label namespace {} getvpn.dev/injection", Twin::Protected.namespace(tier));
    world.kubectl(&format!("{label}-"))?;
    sleep(seconds);
    world.kubectl(&format!("{label}=enabled")).map(drop)
}

/// Follows the upgrade guide, and rekeys while the versions are mixed.
fn upgrade(world: &World) -> Result<()> {
    let options = &world.options;
    let (Some(chart), Some(values), Some(plugin)) =
        (&options.new_chart, &options.new_values, &options.new_plugin)
    else {
        return Ok(());
    };
    let _faults =
        [Dependency::Operator, Dependency::KeyServers].map(|it| world.begin(Fault::Outage(it)));
    let mut helm = Command::new(helm_path(&world.cluster.paths)?);
    helm.env("KUBECONFIG", world.cluster.paths.kubeconfig());
    helm.args(["upgrade", "getvpn"]).arg(chart);
    helm.args(["-n", OPERATOR_NAMESPACE, "--set", values, "--wait", "--timeout=10m"]);
    processes::run(&mut helm).context("the upgrade failed")?;
    runtime::lock(&world.plugin).clone_from(plugin);
    perform(world, &Action::Rekey { keys: Keys::Next })?;
    if world.has_sidecars() {
        health::wait_for_rollouts(world)?;
        let pods = Workload::ALL.into_iter().flat_map(|it| world.pods_of(Twin::Protected, it));
        let old: Vec<_> = pods.flat_map(|pod| addresses(&pod)).map(State::OldSidecar).collect();
        world.history().replace(|_| false, &old, world.now());
        Workload::lasting().try_for_each(|workload| roll_out(world, workload))?;
    }
    health::wait_for_rollouts(world)?;
    let is_old_sidecar = |state: &State| matches!(state, State::OldSidecar(_));
    world.history().replace(is_old_sidecar, &[], world.now());
    enable_pair_keys(world)
}

pub(crate) fn enable_pair_keys(world: &World) -> Result<()> {
    if world.options.pair_keys {
        let patch =
            json!({ "spec": { "transform": { "keying": "Pairs", "encryption": "AES256GCM" } } });
        let object = format!("-n {OPERATOR_NAMESPACE} securityassociation {GROUP}");
        world.kubectl(&format!("patch {object} --type=merge -p {patch}"))?;
    }
    Ok(())
}
