//! Loads getvpn manifests from files and applies the same validation as a Kubernetes cluster.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crds::policy::GroupPolicy;
use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use operator_core::resources::group::RejectionReason;
use operator_core::resources::{namespace, policy};
use serde_json::{Value, json};

use super::error::LabError;
use super::manifests;

/// The validated resources from a set of manifest files.
#[derive(Debug, Clone)]
pub struct ValidatedManifests {
    pub groups: Vec<GetVpnGroup>,
    pub security_associations: Vec<SecurityAssociation>,
    pub members: Vec<GroupMember>,
    /// Validation warnings, such as rules that never match; one sentence each.
    pub warnings: Vec<String>,
    /// Kinds and names of the non-getvpn objects that were skipped, such as Secrets.
    pub skipped: Vec<String>,
    /// The file of each SecurityAssociation that did not come from a pipe.
    pub sources: BTreeMap<String, PathBuf>,
}

/// Stands in for `authentication.preSharedKeySecretRef`, which only a cluster needs.
pub const UNUSED_SECRET_NAME: &str = "unused";

fn add_secret_ref(document: &mut Value) {
    if let Some(Value::Object(authentication)) = document.pointer_mut("/spec/authentication")
        && authentication.get("mode").is_some_and(|it| it == "PreSharedKey")
    {
        authentication
            .entry("preSharedKeySecretRef")
            .or_insert(json!({ "name": UNUSED_SECRET_NAME }));
    }
}

/// Returns whether `file` has this SecurityAssociation, names it and is invalid, or cannot be read.
pub fn has_association(file: &Path, name: &str) -> bool {
    match manifests::read_files(&[file.to_owned()])
        .and_then(|it| manifests::parse(it, add_secret_ref))
    {
        Ok(loaded) => loaded.sources.contains_key(name),
        Err(_) => runtime::text::read(file).map_or(true, |it| it.contains(name)),
    }
}

impl ValidatedManifests {
    /// Loads manifests and validates them, individually and together, as the API server and the
    /// operator would. `-` means stdin, and a directory is expanded to its files.
    ///
    /// Fails if a file cannot be read, there is no group, or any object is invalid. All validation
    /// errors are reported, with line, document and field.
    pub fn load(files: &[PathBuf]) -> Result<Self, LabError> {
        Self::load_with(files, |_| {})
    }

    /// Works like [`Self::load`], but requires no reference to a Secret.
    pub fn load_for_site(files: &[PathBuf]) -> Result<Self, LabError> {
        Self::load_with(files, add_secret_ref)
    }

    fn load_with(files: &[PathBuf], complete: fn(&mut Value)) -> Result<Self, LabError> {
        let names = files.iter().map(|file| file.display().to_string());
        let names = names.collect::<Vec<_>>().join(", ");
        Self::validate(&names, manifests::parse(manifests::read_files(files)?, complete)?)
    }

    /// Returns the resources of a lab that is started without a file.
    pub fn example() -> Result<Self, LabError> {
        let name = "the built-in example";
        let text = include_str!("../../examples/quickstart.yaml");
        Self::validate(
            name,
            manifests::parse(vec![(name.to_owned(), text.to_owned().into())], |_| {})?,
        )
    }

    fn validate(names: &str, loaded: manifests::LoadedManifests) -> Result<Self, LabError> {
        let mut resources = Self {
            groups: loaded.manifests.groups,
            security_associations: loaded.manifests.security_associations,
            members: loaded.manifests.members,
            warnings: Vec::new(),
            skipped: loaded.skipped,
            sources: loaded.sources,
        };
        if resources.groups.is_empty() {
            return Err(LabError::Usage(format!(
                "{names}: there is no GetVpnGroup in the manifests"
            )));
        }
        let validation = resources.validate_resources();
        let mut errors: Vec<_> = validation.rejections().collect();
        // List `NoSecurityAssociations` errors last, because they can result from the other errors.
        errors.sort_by_key(|rejection| rejection.reason == RejectionReason::NoSecurityAssociations);
        let errors: Vec<String> =
            errors.into_iter().map(|rejection| format!("{names}: {rejection}")).collect();
        if !errors.is_empty() {
            return Err(LabError::Usage(crds::text::join_errors(&errors, "\n")));
        }
        let accepted = validation.groups.iter().filter_map(|group| group.outcome.as_ref().ok());
        let warnings: Vec<String> = accepted
            .flat_map(|validated| &validated.warnings)
            .map(|(association, warning)| format!("SecurityAssociation `{association}`: {warning}"))
            .collect();
        resources.warnings = warnings;
        Ok(resources)
    }

    /// Returns the validation warnings. Appends a note if any non-getvpn objects were skipped.
    pub fn warning_messages(&self) -> Vec<String> {
        let mut notes = self.warnings.clone();
        if !self.skipped.is_empty() {
            let skipped = self.skipped.join(", ");
            notes.push(format!("skipped objects that only a cluster needs: {skipped}"));
        }
        notes
    }

    fn validate_resources(&self) -> namespace::ValidationReport<'_> {
        namespace::validate_resources(&self.groups, &self.security_associations, &self.members)
    }

    /// Builds a group's policy from its GetVpnGroup and SecurityAssociations. Fails if the group
    /// does not exist or a key server would reject the policy.
    pub fn build_policy(&self, name: &str) -> Result<GroupPolicy, LabError> {
        let mut groups = self.groups.iter().filter(|it| it.metadata.name.as_deref() == Some(name));
        if groups.any(|group| group.spec.external_key_servers.is_some()) {
            return Err(LabError::Usage(format!(
                "GetVpnGroup `{name}` has `externalKeyServers`, so its policy cannot be built locally; remove this group from the input"
            )));
        }
        let validation = self.validate_resources();
        let validated = validation.group(name).ok_or_else(|| {
            LabError::Usage(format!("there is no GetVpnGroup `{name}` in the manifests"))
        })?;
        policy::build(validated).map_err(|error| {
            LabError::Usage(format!("invalid policy in GetVpnGroup `{name}`: {error}"))
        })
    }
}
