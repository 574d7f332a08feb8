//! Golden tests that compare injection patches byte for byte.
//!
//! After an intended change, run `GETVPN_BLESS=1 cargo test --workspace --test all golden` and
//! review the diff. It shows how pods will change when they restart.

use serde_json::{Value, json};

use super::{decide_pod, expect_patch, phone, template};

fn assert_matches_golden(name: &str, pod: &Value) {
    let operations = expect_patch(decide_pod(pod, &template()));
    let mut actual = serde_json::to_string_pretty(&operations).expect("plain data");
    actual.push('\n');
    let file = format!("{}/tests/all/injection/golden/{name}.json", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("GETVPN_BLESS").is_some() {
        std::fs::write(&file, &actual).expect("writable");
    }
    let golden = std::fs::read_to_string(&file).unwrap_or_default();
    assert_eq!(actual, golden, "{file}");
}

#[test]
fn creates_missing_lists_and_maps() {
    let mut pod = phone();
    pod["metadata"]["labels"] = json!({ "app": "phone" });
    assert_matches_golden("plain", &pod);
}

#[test]
fn preserves_existing_lists_and_maps() {
    let mut pod = phone();
    let evictable = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";
    pod["metadata"]["annotations"] = json!({ "example.com/a": "b", evictable: "data" });
    pod["spec"]["initContainers"] = json!([{ "name": "migrate", "image": "migrate:1" }]);
    pod["spec"]["volumes"] = json!([{ "name": "data", "emptyDir": {} }]);
    pod["spec"]["automountServiceAccountToken"] = json!(false);
    assert_matches_golden("full", &pod);
}

#[test]
fn pod_in_two_groups_gets_psk_volume_and_merged_settings() {
    let mut pod = phone();
    pod["metadata"]["annotations"] = json!({ "getvpn.dev/group-members": "files" });
    assert_matches_golden("two-groups", &pod);
}
