//! `helm upgrade --reuse-values` renders the new templates with the `values.yaml` of the installed
//! chart.

use std::fs;
use std::process::Command;

use e2e::compatibility::releases;

use crate::render::{Helm, OPTIONAL_FEATURES, find_object, parse_documents, repo_root};

#[test]
#[ignore = "needs helm"]
fn reused_values_of_every_release_render_like_current_defaults() {
    let helm = Helm::find();
    let directory = tempfile::tempdir().expect("a directory");
    let mut copy = Command::new("cp");
    processes::run(copy.arg("-r").arg(repo_root().join("charts/getvpn")).arg(directory.path()))
        .expect("copied");
    let chart = directory.path().join("getvpn");
    let with_agents = [OPTIONAL_FEATURES, &["nodeAgent.enabled=true"]].concat();
    for release in releases().expect("releases") {
        fs::copy(release.join("values.yaml"), chart.join("values.yaml")).expect("copied");
        // Helm keeps the agents' earlier requests, which cannot be told from a user's own.
        let text = fs::read_to_string(release.join("values.yaml")).expect("values");
        let requests = &parse_documents(&text)[0]["nodeAgent"]["resources"]["requests"];
        let kept: Vec<String> = requests
            .as_object()
            .into_iter()
            .flatten()
            .filter_map(|(name, value)| Some((name, value.as_str()?)))
            .map(|(name, value)| format!("nodeAgent.resources.requests.{name}={value}"))
            .collect();
        let kept: Vec<&str> = kept.iter().map(String::as_str).collect();
        for values in [&[], with_agents.as_slice()] {
            let reused = helm.objects(&chart.display().to_string(), values);
            let current = helm.objects("getvpn", &[values, &kept].concat());
            assert_eq!(reused.len(), current.len(), "{}", release.display());
            for (reused, current) in reused.iter().zip(&current) {
                assert_eq!(reused, current, "{}", release.display());
            }
        }
    }
}

#[test]
#[ignore = "needs helm"]
fn null_removes_a_default_that_earlier_charts_lack() {
    let values = ["nodeAgent.enabled=true", "nodeAgent.tolerations=null"];
    let objects = Helm::find().objects("getvpn", &values);
    let agents = find_object(&objects, "DaemonSet", "getvpn-node-agent");
    assert!(agents["spec"]["template"]["spec"]["tolerations"].is_null());
}
