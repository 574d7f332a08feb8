//! Compares `edges` with a capture on the interfaces of the application's pods.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::quickstart::Quickstart;
use e2e::cluster::{Cluster, NODES, Namespace, PodNetns, member_pod, parse_pod_ip};
use runtime::lock;
use serde_json::{Value, json};
use testbed::capture::{LiveCapture, Packet, protocol};

use crate::command_line::Plugin;

const TIMEOUT: Duration = Duration::from_secs(240);
/// The headers and trailers of UDP and ESP, without the padding. The outer IP header is not counted.
const ESP_OVERHEAD: usize = 8 + 8 + 8 + 2 + 16;

/// Bytes by the names of two workloads in alphabetical order, and by verdict.
type Volumes = BTreeMap<([String; 2], String), u64>;

fn add(volumes: &mut Volumes, mut names: [&str; 2], verdict: &str, bytes: u64) {
    names.sort_unstable();
    *volumes.entry((names.map(str::to_owned), verdict.to_owned())).or_default() += bytes;
}

fn run(cluster: &Cluster, arguments: &str) -> Result<String> {
    Ok(processes::run(
        Command::new(Plugin::binary_path())
            .env("KUBECONFIG", cluster.paths.kubeconfig())
            .args(arguments.split(' ')),
    )?)
}

fn read_volumes(cluster: &Cluster, names: &BTreeMap<IpAddr, String>) -> Result<Volumes> {
    let edges = serde_json::from_str::<Value>(&run(cluster, "edges -A -o json")?)?;
    let mut volumes = Volumes::new();
    for edge in edges["items"].as_array().context("no edges")? {
        let [client, server] = ["client", "server"]
            .map(|it| format!("{}/{}", edge[it]["namespace"], edge[it]["name"]).replace('"', ""));
        if [&client, &server].iter().all(|name| names.values().any(|it| it == *name)) {
            add(
                &mut volumes,
                [&client, &server],
                edge["verdict"].as_str().unwrap_or_default(),
                edge["bytes"].as_u64().unwrap_or(0),
            );
        }
    }
    Ok(volumes)
}

/// Counts the packets that the pod with `address` receives from other pods.
fn capture(
    network: &PodNetns,
    address: IpAddr,
    names: BTreeMap<IpAddr, String>,
    volumes: Arc<Mutex<Volumes>>,
) -> Result<LiveCapture<()>> {
    let link =
        processes::run(Command::new("ip").args(["-n", &network.name, "link", "show", "eth0"]))?;
    let index: usize = link.split(':').next().context("no eth0")?.parse()?;
    Ok(LiveCapture::start(&network.name, (), move |(), frame| {
        let packet = Packet::parse(frame.bytes)
            .filter(|it| frame.interface == index && it.destination == address);
        if let Some((peer, packet)) = packet.and_then(|it| Some((names.get(&it.source)?, it))) {
            let (verdict, bytes) = match (packet.protocol, packet.ports()) {
                (protocol::UDP, Some((_, 4500))) => {
                    ("encrypted", packet.payload.len().saturating_sub(ESP_OVERHEAD))
                }
                _ => ("plaintext", packet.payload.len() + 20),
            };
            add(&mut lock(&volumes), [&names[&address], peer], verdict, bytes as u64);
        }
        Ok(())
    })?)
}

pub(super) fn compare_with_capture(cluster: &Cluster, quickstart: &Quickstart<'_>) -> Result<()> {
    let file = concat!(env!("CARGO_TARGET_TMPDIR"), "/quickstart.html");
    quickstart.write_report(&Plugin::binary_path(), file.as_ref())?;
    let report = std::fs::read_to_string(file)?;
    for expected in
        ["AES256GCM", "preset ClusterDNS", "CA certificate", "traffic key", "not covered"]
    {
        ensure!(report.contains(expected), "the report lacks {expected}");
    }
    run(cluster, "report --check -n shop")?;

    let outside = Namespace::new(cluster, "monitoring")?;
    cluster.kubectl(&["label", "namespace", &outside.name, "getvpn.dev/injection-"])?;
    let pod = member_pod("scraper", "none", NODES[0], &["sleep", "3600"], "");
    Cluster::wait_for("the outsider", TIMEOUT, || outside.apply(&pod).map(Some))?;
    outside.kubectl(&["wait", "--for=condition=Ready", "pod/scraper", "--timeout=240s"])?;
    let mut names = BTreeMap::new();
    let mut pods = Vec::new();
    for (namespace, workload) in
        [("front", "web"), ("shop", "api"), ("data", "db"), ("monitoring", "scraper")]
    {
        for pod in cluster
            .items(&["-n", namespace, "pods"])?
            .iter()
            .filter(|it| it["metadata"]["deletionTimestamp"].is_null())
        {
            names.insert(parse_pod_ip(pod)?, format!("{namespace}/{workload}"));
            pods.push((
                parse_pod_ip(pod)?,
                PodNetns::attach(
                    cluster,
                    namespace,
                    pod["metadata"]["name"].as_str().context("no name")?,
                )?,
            ));
        }
    }
    let [web, api, other_api, db, scraper] = &pods[..] else {
        anyhow::bail!("unexpected pods: {names:?}")
    };
    let bypass = json!({ "spec": { "bypass": [{ "name": "backup", "protocol": "TCP", "sourcePorts": ["9000"], "destination": format!("{}/32", scraper.0) }] } });
    cluster.kubectl(&[
        "-n",
        "data",
        "patch",
        "groupmember",
        "protected",
        "--type=merge",
        "-p",
        &bypass.to_string(),
    ])?;
    Cluster::wait_for("the bypass", TIMEOUT, || {
        Ok(run(cluster, "encrypt-status db-0 -n data")?.contains("port 9000").then_some(()))
    })?;

    let captured = Arc::<Mutex<Volumes>>::default();
    let captures = pods
        .iter()
        .map(|(address, it)| capture(it, *address, names.clone(), captured.clone()))
        .collect::<Result<Vec<_>>>()?;
    // The application's own requests began before the capture, and are small beside these.
    for (client, server, megabytes) in
        [(web, api, 12), (web, other_api, 8), (api, db, 30), (scraper, web, 1), (scraper, db, 3)]
    {
        exchange(&client.1, server, megabytes)?;
    }
    for capture in captures {
        ensure!(capture.finish()?.1 == 0, "the capture dropped packets");
    }
    let captured = lock(&captured).clone();
    ensure!(captured.len() == 4, "{captured:?}");
    Cluster::wait_for("`edges` to agree with the capture", TIMEOUT, || {
        let counted = read_volumes(cluster, &names)?;
        // The kernel counts one header for each batch of segments, which is up to 5 % less.
        let agrees = counted.keys().eq(captured.keys())
            && counted.iter().all(|(key, it)| it.abs_diff(captured[key]) * 16 < captured[key]);
        ensure!(agrees, "counted {counted:?}, captured {captured:?}");
        println!("counted {counted:?}\ncaptured {captured:?}");
        Ok(Some(()))
    })?;
    println!("{}{}", run(cluster, "edges -A")?, run(cluster, &format!("report -o {file}"))?);
    ensure!(
        run(cluster, "edges -n data")?.contains("bypass backup")
            && run(cluster, "exposure -n data")?.contains("bypass backup")
    );
    ensure!(
        run(cluster, "report --check -n data").is_ok()
            && run(cluster, "report --check -n front").is_err()
            && run(cluster, "report --check=members -n front").is_ok()
    );

    cluster.kubectl(&[
        "-n",
        "data",
        "create",
        "role",
        "tenant",
        "--verb=list",
        "--resource=groupmembers",
    ])?;
    cluster.kubectl(&[
        "-n",
        "data",
        "create",
        "rolebinding",
        "tenant",
        "--role=tenant",
        "--user=tenant",
    ])?;
    let seen = Cluster::wait_for("the role", TIMEOUT, || {
        run(cluster, "edges -A -n data --as tenant").map(Some)
    })?;
    ensure!(seen.contains("data/db") && !seen.contains("front/web"), "{seen}");
    ensure!(run(cluster, "report -n data --as tenant -o json")?.contains("forbidden"));
    Ok(())
}

/// Sends requests and responses of 10 kB each on one connection.
fn exchange(
    client: &PodNetns,
    (address, server): &(IpAddr, PodNetns),
    megabytes: usize,
) -> Result<()> {
    use std::io::{Read, Write};

    let listener = testbed::namespace::run_in(&server.name, || {
        Ok(std::net::TcpListener::bind((*address, 9000)))
    })??;
    let client = crate::load::connect(&client.name, listener.local_addr()?)?;
    let server = listener.accept()?.0;
    for (mut from, mut to) in [(&client, &server), (&server, &client)].repeat(megabytes * 50) {
        from.set_nodelay(true)?;
        from.write_all(&[0; 10_000])?;
        to.read_exact(&mut [0; 10_000])?;
    }
    Ok(())
}
