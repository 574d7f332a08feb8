//! Converts standalone manifests into Helm templates.

use anyhow::{Result, bail};

/// Options for converting a manifest into a Helm template.
pub(crate) struct TemplateOptions<'a> {
    /// Source path of the manifest, shown in the header comment.
    pub(crate) origin: &'a str,
    /// Helm condition that enables the objects. If `None`, they are always rendered.
    pub(crate) condition: Option<&'a str>,
    /// Name of the Helm helper template that adds labels and annotations.
    pub(crate) metadata: &'a str,
}

/// Converts `manifest` into a Helm template. The `metadata` of each YAML document must contain only
/// a name.
pub(crate) fn manifest_to_template(
    manifest: &str,
    options: &TemplateOptions<'_>,
) -> Result<String> {
    let origin = options.origin;
    let metadata = options.metadata;
    if manifest.contains("{{") {
        bail!("{origin}: `{{{{` is not allowed because Helm would parse it as a template action");
    }
    let mut text = format!(
        "{{{{- /* Generated from {origin} by `cargo xtask generate`. Do not edit. */}}}}\n"
    );
    if let Some(condition) = options.condition {
        text.push_str(&format!("{{{{- if {condition} }}}}\n"));
    }
    let mut documents = 0;
    let mut in_metadata = false;
    for line in manifest.lines() {
        if line.starts_with("# Generated") {
            continue;
        }
        text.push_str(line);
        text.push('\n');
        if line == "metadata:" {
            in_metadata = true;
        } else if in_metadata && line.starts_with("  name: ") {
            text.push_str(&format!("  {{{{- include \"{metadata}\" . | nindent 2 }}}}\n"));
            in_metadata = false;
            documents += 1;
        } else if in_metadata {
            bail!("{origin}: `metadata` must contain only a name, found `{line}`");
        }
    }
    if documents != manifest.lines().filter(|line| *line == "metadata:").count() || documents == 0 {
        bail!("{origin}: an object has no name");
    }
    if options.condition.is_some() {
        text.push_str("{{- end }}\n");
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPTIONS: TemplateOptions<'_> =
        TemplateOptions { origin: "somewhere", condition: Some(".Values.on"), metadata: "labels" };

    #[test]
    fn adds_metadata_and_condition() {
        let manifest =
            "kind: A\nmetadata:\n  name: a\nspec: 1\n---\nkind: B\nmetadata:\n  name: b\n";
        let text = manifest_to_template(manifest, &OPTIONS).expect("a template");
        assert_eq!(text.matches("include \"labels\"").count(), 2);
        assert!(text.contains("{{- if .Values.on }}\nkind: A\n"), "{text}");
        assert!(text.ends_with("{{- end }}\n"), "{text}");
    }

    #[test]
    fn rejects_template_syntax_and_unexpected_metadata() {
        assert!(manifest_to_template("metadata:\n  name: a\nx: '{{'\n", &OPTIONS).is_err());
        assert!(manifest_to_template("metadata:\n  labels: {}\n  name: a\n", &OPTIONS).is_err());
        assert!(manifest_to_template("kind: A\n", &OPTIONS).is_err());
    }
}
