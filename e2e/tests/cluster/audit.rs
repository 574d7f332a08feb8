//! The report's verdict on a real application, compared with captures, and `protect --all`.

use std::io::{BufRead, BufReader};
use std::net::IpAddr;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::quickstart::{Quickstart, SHOP};
use e2e::cluster::{
    Cluster, ClusterCapture, Namespace, OPERATOR_NAMESPACE, PodNetns, delete_default_group,
    delete_test_namespaces, find_pod_pid, member_pod, parse_pod_ip,
};
use serde_json::{Value, json};
use testbed::progress::Progress;

use crate::command_line::Plugin;
use crate::{NODES, send_signal};

const TIMEOUT: Duration = Duration::from_secs(400);
const NAMESPACES: [&str; 3] = ["front", "shop", "data"];
const NGINX: &str = "daemon off; pid /tmp/pid; events {} http { access_log off; \
    client_body_temp_path /tmp; proxy_temp_path /tmp; fastcgi_temp_path /tmp; uwsgi_temp_path /tmp; scgi_temp_path /tmp; \
    server { listen 8080; location / { proxy_pass http://web.front; } } }";

/// Kills the process on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the exit code and both outputs.
fn run(cluster: &Cluster, arguments: &str) -> Result<(i32, String)> {
    let output = Command::new(Plugin::binary_path())
        .env("KUBECONFIG", cluster.paths.kubeconfig())
        .args(arguments.split(' '))
        .output()?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    Ok((output.status.code().context("it was killed")?, text))
}

fn wait_for_output(cluster: &Cluster, arguments: &str, code: i32, expected: &str) -> Result<()> {
    Cluster::wait_for(arguments, TIMEOUT, || {
        let (actual, output) = run(cluster, arguments)?;
        ensure!(actual == code && output.contains(expected), "{output}");
        println!("$ kubectl getvpn {arguments}\n{output}");
        Ok(Some(()))
    })
}

fn list_addresses(cluster: &Cluster, namespace: &str) -> Result<Vec<IpAddr>> {
    let pods = cluster.items(&["-n", namespace, "pods"])?;
    Ok(pods.iter().filter_map(|pod| parse_pod_ip(pod).ok()).collect())
}

fn start_nginx(outside: &Namespace<'_>) -> Result<IpAddr> {
    let script = r#"echo "$0" > /tmp/nginx.conf; exec nginx -e stderr -c /tmp/nginx.conf"#;
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "nginx" },
        "spec": {
            "volumes": [{ "name": "tmp", "emptyDir": {} }],
            "containers": [{
                "name": "main", "image": e2e_cluster::APPLICATION_IMAGE, "command": ["sh", "-c", script, NGINX],
                "volumeMounts": [{ "name": "tmp", "mountPath": "/tmp" }],
            }],
        },
    });
    Cluster::wait_for("nginx", TIMEOUT, || outside.apply(&pod.to_string()).map(Some))?;
    outside.wait_for_pod_ready("nginx", TIMEOUT)
}

/// Starts Prometheus in the network of a pod, and returns its URL on loopback.
fn start_prometheus(
    cluster: &Cluster,
    network: &PodNetns,
    directory: &std::path::Path,
) -> Result<(String, [Running; 2])> {
    let mut targets = Vec::new();
    for pod in cluster.operator_pods()? {
        targets.push(format!("{}:8080", parse_pod_ip(&pod)?));
    }
    for namespace in NAMESPACES {
        let addresses = list_addresses(cluster, namespace)?.into_iter();
        targets.extend(addresses.map(|address| format!("{address}:9446")));
    }
    let job = json!({ "job_name": "getvpn", "scrape_interval": "5s", "static_configs": [{ "targets": targets }] });
    let config = json!({ "scrape_configs": [job] });
    std::fs::write(directory.join("prometheus.yml"), config.to_string())?;
    let prometheus = processes::build_netns_command(&network.name, "prometheus")
        .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
        .args(["--web.listen-address=127.0.0.1:9090", "--log.level=warn"])
        .current_dir(directory)
        .spawn()
        .map(Running)?;
    Cluster::wait_for("Prometheus", TIMEOUT, || {
        let ready = ["wget", "-qO-", "http://127.0.0.1:9090/-/ready"];
        cluster.exec("e2e-outside", "prometheus", "main", &ready).map(Some)
    })?;
    let mut forward = e2e_cluster::kubectl::kubectl(&cluster.paths)?
        .args(["-n", "e2e-outside", "port-forward", "pod/prometheus", ":9090"])
        .stdout(Stdio::piped())
        .spawn()
        .map(Running)?;
    let mut lines = BufReader::new(forward.0.stdout.take().context("no pipe")?).lines();
    let first = lines.next().context("no port was forwarded")??;
    std::thread::spawn(|| lines.count());
    let address = first.split(' ').nth(2).context("no address")?;
    Ok((format!("http://{address}"), [prometheus, forward]))
}

fn replace_leader(cluster: &Cluster) -> Result<()> {
    let since = || -> Result<Value> {
        let member = cluster.json(&["-n", "shop", "groupmember", "protected"])?;
        Ok(member["status"]["traffic"]["sinceTime"].clone())
    };
    let before = since()?;
    let leases = cluster.kubectl(&["-n", OPERATOR_NAMESPACE, "get", "leases"])?;
    let mut pods = cluster.operator_pods()?.into_iter();
    let leader = pods.find(|pod| leases.contains(pod["metadata"]["name"].as_str().unwrap_or("-")));
    send_signal(find_pod_pid(&leader.context("no leader")?, Some("operator"))?, "-9");
    Cluster::wait_for("a new period", TIMEOUT, || Ok((since()? != before).then_some(())))
}

fn check_healthy_application(cluster: &Cluster, quickstart: &Quickstart<'_>) -> Result<()> {
    let outside = Namespace::new(cluster, "e2e-outside")?;
    cluster.kubectl(&["label", "namespace", &outside.name, "getvpn.dev/injection-"])?;
    quickstart.apply()?;
    let nginx = start_nginx(&outside)?;
    let visit = format!("while sleep 1; do wget -qO- http://{nginx}:8080/hostname; done");
    outside.apply(&member_pod("prometheus", "none", NODES[0], &["sh", "-c", &visit], ""))?;
    outside.wait_for_pod_ready("prometheus", TIMEOUT)?;
    quickstart.protect(&Plugin::binary_path(), &mut Progress::silent())?;
    let directory = tempfile::tempdir()?;
    let network = PodNetns::attach(cluster, &outside.name, "prometheus")?;
    let (url, _running) = start_prometheus(cluster, &network, directory.path())?;

    let watch = ClusterCapture::start(cluster, &*NODES)?;
    for namespace in NAMESPACES {
        watch.add_members(list_addresses(cluster, namespace)?);
    }
    for outsider in ["e2e-outside/nginx", "e2e-outside/prometheus"] {
        wait_for_output(cluster, "report --check=members", 0, outsider)?;
    }
    ensure!(run(cluster, "report --check")?.0 == 3);

    let history = format!("report --prometheus {url} --since");
    wait_for_output(cluster, &format!("{history} 2m --check=members"), 0, "always yes")?;
    replace_leader(cluster)?;
    wait_for_output(cluster, &format!("{history} 1m --check=members"), 0, "always yes")?;
    let page = concat!(env!("CARGO_TARGET_TMPDIR"), "/audit.html");
    wait_for_output(cluster, &format!("{history} 15m -o {page}"), 0, "incomplete")?;
    let report: Value = serde_json::from_str(&run(cluster, &format!("{history} 90d -ojson"))?.1)?;
    let front = &report["history"]["namespaces"][1];
    let periods = front["periods"].as_array().context("no periods")?;
    ensure!(periods[0]["state"] == "gap" && front["seconds"]["yes"].as_i64() >= Some(120));
    ensure!(front["seconds"]["no"] == 0 && front["borderBytes"] != 0, "{front}");
    let enforced = report["enforcement"]["items"].as_array().map(Vec::len);
    ensure!(enforced == Some(3), "{}", report["enforcement"]);
    let captured = watch.finish()?;
    ensure!(captured.esp > 100 && captured.plaintext == 0, "{captured:?}");
    Ok(())
}

/// A short Job keeps the verdict yes. An exception between members makes it no.
fn check_jobs(cluster: &Cluster) -> Result<()> {
    let [db] = list_addresses(cluster, "data")?[..] else {
        anyhow::bail!("expected one database");
    };
    let run_job = |name: &str| {
        let request = format!("http://{db}:8080/hostname");
        let pod = member_pod(name, "none", NODES[1], &["wget", "-qO-", &request], "");
        cluster.apply("shop", &pod.replace("spec:\n", "spec:\n  restartPolicy: Never\n"))?;
        let done = "--for=jsonpath={.status.phase}=Succeeded";
        cluster.kubectl(&["-n", "shop", "wait", done, "--timeout=200s", "pod", name])
    };
    run_job("export")?;
    wait_for_output(cluster, "edges -n shop", 0, "shop/export")?;
    let ended = cluster.json(&["-n", "shop", "pod", "export"])?;
    let ended = &ended["status"]["containerStatuses"][0]["state"]["terminated"]["finishedAt"];
    Cluster::wait_for("a yes that covers the Job", TIMEOUT, || {
        let edges: Value = serde_json::from_str(&run(cluster, "edges -n shop -ojson")?.1)?;
        let verdict = &edges["membersEncrypted"];
        let is_covered = verdict["untilTime"].as_str() > ended.as_str();
        ensure!(verdict["answer"] == "yes" && is_covered, "{verdict}");
        Ok(Some(()))
    })?;

    let watch = ClusterCapture::start(cluster, &*NODES)?;
    watch.add_members(list_addresses(cluster, "shop")?.into_iter().chain([db]));
    for (namespace, ports) in [("shop", "destinationPorts"), ("data", "sourcePorts")] {
        let bypass = json!({ "name": "legacy", "protocol": "TCP", ports: ["8080"] });
        let patch = json!({ "spec": { "bypass": [bypass] } }).to_string();
        let member = ["-n", namespace, "patch", "groupmember", "protected"];
        cluster.kubectl(&[&member[..], &["--type=merge", "-p", &patch]].concat())?;
    }
    wait_for_output(cluster, "report --check=members -n data", 3, "(bypass legacy)")?;
    let captured = watch.finish()?;
    ensure!(captured.plaintext > 0, "{captured:?}");
    replace_leader(cluster)?;
    ensure!(run(cluster, "report --check=members -n data")?.1.contains("No: "));
    Ok(())
}

/// Restarts both nodes and the control plane, so that all are down at the same time.
pub(crate) fn cut_power(cluster: &Cluster) -> Result<()> {
    let paths = &cluster.paths;
    e2e_cluster::up::reboot(paths, NODES[0], || {
        let restart_control_plane = || {
            for name in ["etcd", "kube-apiserver"] {
                e2e_cluster::up::restart_component(paths, "control", name).expect("restarted");
            }
        };
        e2e_cluster::up::reboot(paths, NODES[1], restart_control_plane).expect("started");
    })
}

fn protect_all_and_start_cold(cluster: &Cluster, quickstart: &Quickstart<'_>) -> Result<()> {
    quickstart.apply()?;
    let (code, output) = run(cluster, "protect --all --except default")?;
    ensure!(code == 2 && output.contains("confirm with --yes"), "{output}");
    ensure!(cluster.items(&["groupmembers"])?.is_empty());
    let (code, output) = run(cluster, "protect --all --except default --yes --hold-seconds=5")?;
    println!("{output}");
    ensure!(code == 0 && output.contains("To be protected: data, front, shop."));
    ensure!(output.contains(&format!("Skipping {OPERATOR_NAMESPACE}")));

    cut_power(cluster)?;
    Cluster::wait_for("the application", 2 * TIMEOUT, || {
        let request = ["timeout", "5", "wget", "-qO-", "http://web.front/hostname"];
        cluster.exec("data", "db-0", "db", &request).map(Some)
    })?;
    for workload in ["deployment/getvpn-operator", "daemonset/getvpn-node-agent"] {
        cluster.wait_for_rollout(OPERATOR_NAMESPACE, workload, TIMEOUT)?;
    }
    wait_for_output(cluster, "report --check=members", 0, "Yes: ")?;
    let captured = quickstart.capture()?;
    ensure!(captured.esp > 20 && captured.plaintext == 0, "{captured:?}");
    Ok(())
}

fn with_quickstart(test: impl FnOnce(&Cluster, &Quickstart<'_>) -> Result<()>) {
    let cluster = Cluster::connect().expect("a cluster");
    delete_test_namespaces(&cluster).expect("deleted");
    let quickstart = Quickstart::prepare(&cluster, SHOP).expect("prepared");
    let outcome = test(&cluster, &quickstart);
    quickstart.delete().expect("deleted");
    delete_default_group(&cluster).expect("deleted");
    outcome.expect("the scenario passes");
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn the_verdict_is_yes_behind_an_ingress_and_no_for_an_exception() {
        with_quickstart(|cluster, quickstart| {
            check_healthy_application(cluster, quickstart)?;
            check_jobs(cluster)
        });
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn a_cluster_starts_cold_after_protect_all() {
        with_quickstart(protect_all_and_start_cold);
    }
}
