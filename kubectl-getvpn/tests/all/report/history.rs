//! `report --since`, on a real Prometheus with imported samples.

use std::fmt::Write as _;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use super::*;

const HOUR: i64 = 3600;

struct Prometheus {
    process: Child,
    url: String,
    _directory: tempfile::TempDir,
}

impl Prometheus {
    fn start(samples: &str) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        std::fs::write(directory.path().join("samples"), samples).expect("written");
        std::fs::write(directory.path().join("prometheus.yml"), "").expect("written");
        let import = "tsdb create-blocks-from --max-block-duration=200h openmetrics samples data";
        let imported =
            Command::new("promtool").args(import.split(' ')).current_dir(&directory).output();
        assert!(imported.expect("promtool").status.success());
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        drop(listener);
        let mut process = Command::new("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
            .arg(format!("--web.listen-address={address}"))
            .current_dir(&directory)
            .stderr(Stdio::piped())
            .spawn()
            .expect("prometheus");
        let mut log = BufReader::new(process.stderr.take().expect("a pipe")).lines();
        assert!(log.any(|line| line.expect("a line").contains("ready to receive")));
        std::thread::spawn(|| log.count());
        Self { process, url: format!("http://{address}/"), _directory: directory }
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The last 50 hours of `shop`. Another replica leads after a gap.
fn build_samples() -> String {
    let now = runtime::clock::since_epoch().as_secs().cast_signed();
    let mut text = String::new();
    for (pod, verdict, from, to) in
        [("a", "yes", 50, 30), ("b", "yes", 26, 10), ("b", "no", 10, 9), ("b", "yes", 9, 0)]
    {
        let labels = format!(r#"pod="{pod}",verdict="{verdict}",workload_namespace="shop""#);
        for time in (now - from * HOUR..=now - to * HOUR).step_by(60) {
            let _ = writeln!(text, "getvpn_operator_encryption_verdict{{{labels}}} 1 {time}");
        }
    }
    text + "# EOF\n"
}

#[test]
#[ignore = "needs Prometheus"]
fn history_has_each_verdict_and_shows_gaps() {
    let prometheus = Prometheus::start(&build_samples());
    let server = serve(shop());
    let only_shop = serve(shop().split_off(1));
    let report = |server: &ApiServer, more: &[&str]| {
        run(server, &[&["report", "--prometheus", &prometheus.url], more].concat())
    };
    let (_, output, errors) = report(&server, &["--since=90d", "-ojson"]);
    let history = serde_json::from_str::<Value>(&output).expect(&errors)["history"].take();
    let periods = |index: usize| {
        let periods = history["namespaces"][index]["periods"].as_array();
        periods.expect("a list").iter().map(|period| period["state"].clone()).collect::<Value>()
    };
    assert_eq!(periods(0), json!(["gap"]));
    assert_eq!(periods(1), json!(["gap", "yes", "gap", "yes", "no", "yes"]));
    for (state, hours) in [("yes", 45), ("no", 1), ("gap", 90 * 24 - 46)] {
        let seconds = history["namespaces"][1]["seconds"][state].as_i64();
        assert!((seconds.expect("a number") - hours * HOUR).abs() <= 300, "{history}");
    }

    for (arguments, code, expected) in [
        ("-nshop --since=8h", 0, "was always yes"),
        ("-nshop --since=12h", 3, "was no at times"),
        ("-A --since=8h", 3, "the record is incomplete"),
        ("-nshop --since=8h --prometheus-label=pod=a", 3, "has no verdict"),
    ] {
        let arguments: Vec<_> = arguments.split(' ').chain(["--check=members"]).collect();
        let server = if arguments[0] == "-A" { &server } else { &only_shop };
        let (actual, output, errors) = report(server, &arguments);
        assert!(actual == code && output.contains(expected), "{output}{errors}");
    }
    let page = concat!(env!("CARGO_TARGET_TMPDIR"), "/history.html");
    assert_eq!(report(&server, &["--since=3d", "-o", page]).0, 0);
    let page = std::fs::read_to_string(page).expect("written");
    assert!(page.contains(r#"<i class="gap""#));
}

#[test]
fn bad_arguments_and_other_servers_are_refused() {
    let server = serve(shop());
    let other = format!("--prometheus=http://{}", server.address);
    for (arguments, code, expected) in [
        (["--since=90", &other], 2, "such as 30m"),
        (["--since=3M", &other], 2, "such as 30m"),
        (["--since=2y", &other], 2, "at most 400d"),
        (["--since=1h", "--check"], 2, "--prometheus"),
        (["--since=1h", "--prometheus=prometheus:9090"], 2, "must be a URL"),
        (["--since=1h", &other], 1, "not that of its API"),
    ] {
        let (actual, _, errors) = run(&server, &[&["report"], &arguments[..]].concat());
        assert!(actual == code && errors.contains(expected), "{errors}");
    }
}
