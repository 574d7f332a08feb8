//! Checks that the output for every sample configuration is valid, matches its golden file and
//! contains no keys.

use super::support::{CASES, assert_valid, fixtures_directory, import, load};

#[test]
fn every_sample_yields_valid_resources() {
    for names in CASES {
        // Skip operator validation: this device serves one group and is a member of another group
        // that is not in the input.
        if names == ["09-migration.cfg"] {
            load(&import(names));
            continue;
        }
        assert!(!assert_valid(&import(names)).is_empty(), "{names:?}");
    }
}

/// Set `UPDATE_EXPECTED` to regenerate the golden files, then review the diff.
#[test]
fn every_sample_matches_its_golden_file() {
    for names in CASES {
        let yaml = import(names).to_yaml();
        assert_eq!(yaml, import(names).to_yaml(), "the same input gives the same output");
        let stem = names.last().expect("a name").trim_end_matches(".cfg");
        let path = fixtures_directory().join("expected").join(format!("{stem}.yaml"));
        if std::env::var_os("UPDATE_EXPECTED").is_some() {
            std::fs::write(&path, &yaml).expect("the file can be written");
        }
        let expected = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(yaml == expected, "{}: is now\n{yaml}", path.display());
    }
}

#[test]
fn output_contains_no_secrets() {
    for names in CASES {
        let text = import(names).to_yaml();
        for secret in ["n0tInTheResult", "s3cr3t", "30820242"] {
            assert!(!text.contains(secret), "{names:?}: {text}");
        }
    }
}
