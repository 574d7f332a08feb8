//! Argo CD compares an atomic list as a whole, so its items must have the API server's defaults.

use std::path::{Path, PathBuf};

use crds::v1alpha1::SecurityAssociation;
use serde_json::{Value, json};

fn list_yaml_files(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).expect("a directory");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    let expand = |path: PathBuf| {
        if path.is_dir() {
            list_yaml_files(&path)
        } else {
            Vec::from_iter(path.extension().is_some_and(|end| end == "yaml").then_some(path))
        }
    };
    paths.flat_map(expand).collect()
}

#[test]
fn the_rules_of_every_example_have_their_defaults() {
    let mut checked = 0;
    for path in list_yaml_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples")) {
        let text = std::fs::read_to_string(&path).expect("a file");
        let objects: Vec<Value> = serde_saphyr::from_multiple(&text).expect("YAML");
        for object in objects.iter().filter(|object| object["kind"] == "SecurityAssociation") {
            let stored: SecurityAssociation =
                serde_json::from_value(object.clone()).expect("valid");
            assert_eq!(object["spec"]["rules"], json!(stored.spec.rules), "{}", path.display());
            checked += 1;
        }
    }
    assert!(checked > 5, "{checked}");
}
