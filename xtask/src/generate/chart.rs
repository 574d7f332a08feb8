//! Generates the charts' CRD templates, admission policy template and values tables.

use std::fs;
use std::path::Path;

use anyhow::{Result, bail};
use e2e_cluster::files::read_text;

use super::template::{TemplateOptions, manifest_to_template};
use super::values;

pub(super) const ADMISSION_POLICIES: &str =
    "operator/core/src/pods/injection/admission_policies.yaml";
const VALUES_BEGIN_MARKER: &str =
    "<!-- values: begin, from the comments in values.yaml by `cargo xtask generate` -->\n";
const VALUES_END_MARKER: &str = "<!-- values: end -->\n";
/// Namespace selector in the standalone admission policies, which the chart replaces with its own.
const NAMESPACE_SELECTOR: &str = "\n      matchExpressions: [{ key: getvpn.dev/injection, operator: In, values: [enabled, protect] }]\n";

pub(crate) fn write(root: &Path) -> Result<()> {
    write_crds(root)?;
    write_admission_policies(root)?;
    write_values_docs(root)
}

/// Writes the CRDs as templates into both charts.
fn write_crds(root: &Path) -> Result<()> {
    for (chart, condition) in [("getvpn", Some(".Values.crds.enabled")), ("getvpn-crds", None)] {
        let directory = root.join("charts").join(chart).join("templates/crds");
        fs::create_dir_all(&directory)?;
        for entry in fs::read_dir(root.join("crds/generated"))? {
            let name = entry?.file_name();
            let origin = format!("crds/generated/{}", name.display());
            let manifest = read_text(&root.join(&origin))?;
            let options =
                TemplateOptions { origin: &origin, condition, metadata: "getvpn.crdMetadata" };
            fs::write(directory.join(&name), manifest_to_template(&manifest, &options)?)?;
        }
    }
    Ok(())
}

/// Writes the template for the admission policies that back up the injection webhook.
fn write_admission_policies(root: &Path) -> Result<()> {
    let origin = ADMISSION_POLICIES;
    let options = TemplateOptions {
        origin,
        condition: Some(".Values.injection.policy.enabled"),
        metadata: "getvpn.metadata",
    };
    let text = manifest_to_template(&read_text(&root.join(origin))?, &options)?;
    if !text.contains(NAMESPACE_SELECTOR) {
        bail!("{origin}: no policy has the namespace selector `{}`", NAMESPACE_SELECTOR.trim());
    }
    // Use the webhook's namespace selector. Otherwise the policies would reject pods in namespaces
    // where no sidecar can be injected.
    let text = text.replace(
        NAMESPACE_SELECTOR,
        "\n      {{- include \"getvpn.namespaceSelector\" . | nindent 6 }}\n",
    );
    let text = text.replace(
        "OPERATOR_ACCOUNT",
        "system:serviceaccount:{{ .Release.Namespace }}:{{ include \"getvpn.serviceAccountName\" . }}",
    );
    fs::write(root.join("charts/getvpn/templates/injection/policies.yaml"), text)?;
    Ok(())
}

/// Writes the values table to the chart's README and to the reference docs.
fn write_values_docs(root: &Path) -> Result<()> {
    let values = read_text(&root.join("charts/getvpn/values.yaml"))?;
    let table = values::render_table(&values::parse(&values)?);
    let path = root.join("charts/getvpn/README.md");
    let text = read_text(&path)?;
    let (Some(begin), Some(end)) = (text.find(VALUES_BEGIN_MARKER), text.find(VALUES_END_MARKER))
    else {
        bail!("{}: the begin or end marker of the values table is missing", path.display());
    };
    let head = &text[..begin + VALUES_BEGIN_MARKER.len()];
    let tail = &text[end..];
    fs::write(&path, format!("{head}\n{table}\n{tail}"))?;
    let page = format!(
        "<!-- Generated from charts/getvpn/values.yaml by `cargo xtask generate`. Do not edit. \
         -->\n\n\
         # Values of the Helm chart\n\n\
         `charts/getvpn`. Unknown names and values of the wrong type are rejected. How to install: \
         [Install](../guide/install.md).\n\n\
         {table}"
    );
    fs::write(root.join("docs/reference/helm-values.md"), page)?;
    Ok(())
}
