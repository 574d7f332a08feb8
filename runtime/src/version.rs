//! The version and commit of the running binary.

use std::sync::OnceLock;

/// Fallback version for development builds made without `cargo xtask`. Releases never use it.
const DEV_VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), "-dev");

static VERSION: OnceLock<&'static str> = OnceLock::new();
static COMMIT: OnceLock<&'static str> = OnceLock::new();

/// Records the version and commit that `cargo xtask` provides at compile time. Call this at the
/// start of `main`.
///
/// The macro expands in the binary crate, so a new commit does not recompile the libraries.
#[macro_export]
macro_rules! set_version {
    () => {
        $crate::version::set(option_env!("GETVPN_VERSION"), option_env!("GETVPN_COMMIT"))
    };
}

/// Sets the version and the commit. Empty values are ignored.
pub fn set(version: Option<&'static str>, commit: Option<&'static str>) {
    for (cell, value) in [(&VERSION, version), (&COMMIT, commit)] {
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            cell.get_or_init(|| value);
        }
    }
}

/// Returns the version number, such as `0.2.0`. Non-release builds have a suffix, such as `-dev`.
pub fn number() -> &'static str {
    VERSION.get().copied().unwrap_or(DEV_VERSION)
}

/// Returns the commit, or an empty string if it is unknown.
pub fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or_default()
}

/// Returns the text of `--version`, such as `0.2.0 (abcdef1)`.
pub fn version_with_commit() -> &'static str {
    static VERSION_WITH_COMMIT: OnceLock<String> = OnceLock::new();
    VERSION_WITH_COMMIT.get_or_init(|| format_version(number(), commit()))
}

/// Returns the labels of the `build_info` metrics.
pub fn build_info_labels() -> Vec<(&'static str, &'static str)> {
    vec![("version", number()), ("commit", commit())]
}

fn format_version(version: &str, commit: &str) -> String {
    match commit {
        "" => version.to_owned(),
        commit => format!("{version} ({commit})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_text_includes_commit_only_if_known() {
        assert_eq!(format_version("1.2.3", "abcdef1"), "1.2.3 (abcdef1)");
        assert_eq!(format_version("1.2.3", ""), "1.2.3");
    }

    #[test]
    fn plain_cargo_build_has_dev_version() {
        assert_eq!(number().strip_suffix("-dev"), Some(env!("CARGO_PKG_VERSION")));
    }
}
