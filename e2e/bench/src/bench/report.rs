//! Builds the machine-readable JSON report, which contains all data behind the results tables.

use serde_json::{Map, Value, json};

use super::install::InstalledVpn;
use super::machine::Machine;
use super::measure::{BenchMetric, Sample};
use super::rounds::{Round, Rounds};
use super::table::SkippedPath;
use super::tunnel::DataPath;

pub fn report(
    machine: &Machine,
    paths: &[(DataPath, Option<InstalledVpn>)],
    rounds: &Rounds,
    missing: &[SkippedPath],
) -> Value {
    json!({
        "date": machine.date,
        "commit": machine.commit,
        "machine": {
            "processor": machine.cpu_model,
            "processors": machine.cpu_count,
            "kernel": machine.kernel,
        },
        "versions": versions(machine, paths),
        "medians": medians(rounds),
        "rounds": rounds.all.iter().map(round_to_json).collect::<Vec<_>>(),
        "missing": missing
            .iter()
            .map(|it| json!({ "path": it.path.name(), "why": it.reason }))
            .collect::<Vec<_>>(),
    })
}

fn versions(machine: &Machine, paths: &[(DataPath, Option<InstalledVpn>)]) -> Value {
    let getvpn_version = format!("{} ({})", machine.commit, machine.rustc);
    let mut versions = json!({ "getvpn": getvpn_version, "iperf3": machine.iperf3 });
    for (path, installed) in paths {
        if let Some(installed) = installed {
            versions[path.name()] = json!(installed.version);
        }
    }
    versions
}

fn medians(rounds: &Rounds) -> Value {
    let mut all = json!({});
    for path in rounds.paths() {
        let mut metrics = json!({});
        for metric in BenchMetric::all() {
            if let Some(spread) = rounds.summary(path, metric) {
                metrics[&*metric.name()] = json!({
                    "unit": metric.unit(),
                    "median": spread.median,
                    "least": spread.min,
                    "most": spread.max,
                    "rounds": spread.rounds,
                });
            }
        }
        all[path.name()] = metrics;
    }
    all
}

fn round_to_json(round: &Round) -> Value {
    json!({
        "path": round.path.name(),
        "round": round.number,
        "failure": round.failure,
        "samples": round.samples.iter().map(sample_to_json).collect::<Vec<_>>(),
    })
}

fn sample_to_json(sample: &Sample) -> Value {
    let values: Map<String, Value> = sample
        .values
        .iter()
        .map(|(metric, value)| (metric.name().into_owned(), json!(value)))
        .collect();
    json!({
        "load": sample.title,
        "values": values,
        "shareOfOthers": sample.background_cpu,
        "repeated": sample.retried,
    })
}

#[cfg(test)]
mod tests {
    use super::super::statistics::tests::rounds;
    use super::*;

    #[test]
    fn the_report_names_machine_versions_and_every_sample() {
        let machine = Machine {
            date: "2026-01-02T03:04:05Z".to_owned(),
            commit: "0123456789ab".to_owned(),
            cpu_model: "A Processor".to_owned(),
            cpu_count: 2,
            kernel: "Linux 6.1".to_owned(),
            iperf3: "iperf 3.12".to_owned(),
            rustc: "rustc 1.95.0".to_owned(),
        };
        let rounds = rounds(&[(8.0, 100.0), (6.0, 90.0)], &[(4.0, 200.0)]);
        let report = report(&machine, &[(DataPath::Getvpn, None)], &rounds, &[]);
        assert_eq!(report["machine"]["processors"], 2);
        assert_eq!(report["versions"]["getvpn"], "0123456789ab (rustc 1.95.0)");
        assert_eq!(report["medians"]["getvpn"]["tcpOneStream"]["median"], 7.0);
        assert_eq!(report["rounds"].as_array().map(Vec::len), Some(3));
        assert_eq!(report["rounds"][2]["samples"][0]["values"]["roundTripMedian"], 200.0);
    }
}
