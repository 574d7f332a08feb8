//! Loads the example manifests and derives variants of them for tests.

use super::example_path;

/// Reads the file `name` from `examples/`.
///
/// # Panics
/// Panics if the example does not exist.
pub fn read_example(name: &str) -> String {
    std::fs::read_to_string(example_path(name))
        .unwrap_or_else(|error| panic!("examples/{name}: {error}"))
}

/// Returns the quickstart manifest with rules that encrypt all traffic, not only traffic between
/// members.
pub fn encrypt_everything() -> String {
    read_example("quickstart.yaml")
        .replace("source: 10.1.0.0/16", "source: 0.0.0.0/0")
        .replace("destination: 10.1.0.0/16", "destination: 0.0.0.0/0")
}

/// Replaces the GroupMember at the end of the quickstart manifest `text` with `members`. Each entry
/// holds a name, the number of lab members and extra `spec` lines.
///
/// # Panics
/// Panics if `text` contains only one object.
pub fn with_members(text: &str, members: &[(&str, u32, &str)]) -> String {
    let (rest, _) = text.rsplit_once("---\n").expect("the GroupMember is the last object");
    let mut text = rest.to_owned();
    for (name, count, extra_spec) in members {
        text.push_str(&format!(
            "---\napiVersion: getvpn.dev/v1alpha1\nkind: GroupMember\nmetadata:\n  name: {name}\n  annotations: {{ lab.getvpn.dev/members: \"{count}\" }}\nspec:\n  groupRef: {{ name: branch }}\n{extra_spec}"
        ));
    }
    text
}
