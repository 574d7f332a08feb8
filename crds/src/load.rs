//! Loading of multi-document YAML manifests. Each document is a getvpn resource or a `List` of such
//! resources.
//!
//! All errors are reported, each with its file, line, document, kind and field. Objects are
//! validated by [`crate::check`], so a manifest that loads here is also valid in a cluster.

mod document;
mod error;

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use kube::ResourceExt;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::check;
use crate::kind::Kind;
use crate::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use crate::{GROUP, VERSION};

use document::Document;
pub use document::begins_document;
pub use error::{LoadError, LoadErrors, Problem};

/// The objects of one manifest file, in file order and with defaults applied.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Manifests {
    /// The GetVpnGroup objects.
    pub groups: Vec<GetVpnGroup>,
    /// The SecurityAssociation objects.
    pub security_associations: Vec<SecurityAssociation>,
    /// The GroupMember objects.
    pub members: Vec<GroupMember>,
}

impl Manifests {
    /// Returns the total number of objects.
    #[must_use]
    pub fn len(&self) -> usize {
        self.groups.len() + self.security_associations.len() + self.members.len()
    }

    /// Returns whether there are no objects.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Parses and validates all YAML documents in `text`. `file` is used only in error messages.
///
/// # Errors
/// All validation errors in the file, or only the syntax error if the YAML is malformed.
pub fn load(file: &str, text: &str) -> Result<Manifests, LoadErrors> {
    load_with(file, text, |_| {})
}

/// Works like [`load`], but lets `complete` change each document before it is validated.
///
/// # Errors
/// See [`load`].
pub fn load_with(
    file: &str,
    text: &str,
    complete: fn(&mut Value),
) -> Result<Manifests, LoadErrors> {
    let mut documents = document::parse_documents(file, text)?;
    documents.iter_mut().for_each(|it| complete(&mut it.value));
    let mut manifests = Manifests::default();
    let mut errors = Vec::new();
    let mut seen: HashMap<(Kind, String), usize> = HashMap::new();
    for document in &documents {
        match load_document(document, &mut manifests) {
            Ok(object) => match seen.entry(object) {
                Entry::Vacant(entry) => _ = entry.insert(document.number),
                Entry::Occupied(first) => {
                    let first = *first.get();
                    let problem = Problem::Duplicate { first };
                    errors.push(document.error_at_field(file, "metadata.name", problem));
                }
            },
            Err(problems) => {
                for (field, problem) in problems {
                    errors.push(document.error_at_field(file, &field, problem));
                }
            }
        }
    }
    if documents.is_empty() {
        errors.push(LoadError::for_file(file, None, Problem::Empty));
    }
    if errors.is_empty() { Ok(manifests) } else { Err(LoadErrors(errors)) }
}

/// Validates a document and adds it to `manifests`. Returns its kind and `namespace/name`.
fn load_document(
    document: &Document,
    manifests: &mut Manifests,
) -> Result<(Kind, String), Vec<(String, Problem)>> {
    let single_error = |field: &str, problem| vec![(field.to_owned(), problem)];
    let value = &document.value;
    if !value.is_object() {
        return Err(single_error("", Problem::NotAnObject));
    }
    let version = get_required_string(value, "apiVersion")
        .map_err(|problem| single_error("apiVersion", problem))?;
    let kind =
        get_required_string(value, "kind").map_err(|problem| single_error("kind", problem))?;
    if version != format!("{GROUP}/{VERSION}") {
        let found = version.to_owned();
        return Err(single_error("apiVersion", Problem::UnknownVersion { found }));
    }
    let Some(kind) = Kind::from_name(kind) else {
        let found = kind.to_owned();
        return Err(single_error("kind", Problem::UnknownKind { found }));
    };
    check::create(kind, value).map_err(|violations| {
        violations
            .into_iter()
            .map(|violation| (violation.field, Problem::Invalid(violation.message)))
            .collect::<Vec<_>>()
    })?;
    let object = check::with_defaults(kind, value);
    let deserialize_error =
        |error: serde_json::Error| single_error("", Problem::Invalid(error.to_string()));
    let name = match kind {
        Kind::GetVpnGroup => deserialize_and_push(&mut manifests.groups, object),
        Kind::SecurityAssociation => {
            deserialize_and_push(&mut manifests.security_associations, object)
        }
        Kind::GroupMember => deserialize_and_push(&mut manifests.members, object),
    };
    Ok((kind, name.map_err(deserialize_error)?))
}

/// Deserializes `object`, appends it to `list` and returns its `namespace/name`.
fn deserialize_and_push<T: DeserializeOwned + ResourceExt>(
    list: &mut Vec<T>,
    object: Value,
) -> serde_json::Result<String> {
    let object: T = serde_json::from_value(object)?;
    let namespace = object.meta().namespace.as_deref().unwrap_or("default");
    let name = format!("{namespace}/{}", object.name_any());
    list.push(object);
    Ok(name)
}

fn get_required_string<'a>(value: &'a Value, field: &str) -> Result<&'a str, Problem> {
    match value.get(field) {
        None => Err(Problem::Invalid("is required".to_owned())),
        Some(Value::String(text)) => Ok(text),
        Some(_) => Err(Problem::Invalid("must be a string".to_owned())),
    }
}
