//! Checks a command's permissions before it changes anything.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectAccessReview, SelfSubjectAccessReviewSpec,
};
use kube::api::{ApiResource, PostParams};
use kube::{Api, Resource};

use super::connection::Connection;
use super::error::ClusterError;

const MAX_CONCURRENT_REVIEWS: usize = 16;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Action {
    group: String,
    /// The plural, perhaps with a subresource, as in `pods/exec`.
    resource: String,
    verb: &'static str,
}

/// The objects that a permission is needed for. An empty field stands for all.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope {
    namespace: String,
    name: String,
}

impl Scope {
    pub fn cluster() -> Self {
        Self::default()
    }

    pub fn namespace(namespace: &str) -> Self {
        Self::object(namespace, "")
    }

    /// A Namespace counts as an object in itself.
    pub fn object(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned() }
    }
}

/// The permissions that a command needs from its first change on.
#[derive(Default)]
pub struct Permissions(BTreeMap<Action, BTreeSet<Scope>>);

impl Permissions {
    pub fn add<K: Resource<DynamicType = ()>>(&mut self, verbs: &[&'static str], scope: &Scope) {
        self.add_resource(&ApiResource::erase::<K>(&()), verbs, scope);
    }

    pub fn add_resource(&mut self, resource: &ApiResource, verbs: &[&'static str], scope: &Scope) {
        for verb in verbs {
            let action =
                Action { group: resource.group.clone(), resource: resource.plural.clone(), verb };
            self.0.entry(action).or_default().insert(scope.clone());
        }
    }

    /// Fails with a usage error that lists every missing permission of `command`.
    pub async fn check(&self, connection: &Connection, command: &str) -> Result<(), ClusterError> {
        let mut missing = Vec::new();
        for (action, scopes) in &self.0 {
            // One review settles it for an administrator, however many namespaces there are.
            if scopes.len() > 1 && is_allowed(connection, action, &Scope::cluster()).await? {
                continue;
            }
            let reviews = stream::iter(scopes).map(async |scope| {
                let is_allowed = is_allowed(connection, action, scope).await?;
                Ok::<_, ClusterError>((!is_allowed).then(|| describe(action, scope)))
            });
            let refused: Vec<_> = reviews.buffered(MAX_CONCURRENT_REVIEWS).try_collect().await?;
            missing.extend(refused.into_iter().flatten());
        }
        if missing.is_empty() {
            return Ok(());
        }
        Err(ClusterError::Usage(format!(
            "`{command}` needs these permissions; ask the cluster's administrator:\n  {}\nNothing was changed.",
            missing.join("\n  ")
        )))
    }
}

fn describe(Action { verb, resource, .. }: &Action, scope: &Scope) -> String {
    match scope.namespace.as_str() {
        "" => format!("{verb} {resource}"),
        namespace => format!("{verb} {resource} in `{namespace}`"),
    }
}

async fn is_allowed(
    connection: &Connection,
    action: &Action,
    scope: &Scope,
) -> Result<bool, ClusterError> {
    let mut parts = action.resource.split('/').map(str::to_owned);
    let attributes = ResourceAttributes {
        verb: Some(action.verb.to_owned()),
        group: Some(action.group.clone()),
        resource: parts.next(),
        subresource: parts.next(),
        namespace: Some(scope.namespace.clone()),
        name: Some(scope.name.clone()),
        ..ResourceAttributes::default()
    };
    let review = SelfSubjectAccessReview {
        spec: SelfSubjectAccessReviewSpec {
            resource_attributes: Some(attributes),
            ..SelfSubjectAccessReviewSpec::default()
        },
        ..SelfSubjectAccessReview::default()
    };
    let reviews = Api::<SelfSubjectAccessReview>::all(connection.client.clone());
    let response = reviews.create(&PostParams::default(), &review).await;
    let response = response.map_err(ClusterError::wrap_api_error("check your permissions"))?;
    Ok(response.status.is_some_and(|status| status.allowed))
}
