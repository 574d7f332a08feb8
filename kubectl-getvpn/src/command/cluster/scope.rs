//! Finds the namespace and the group that a command refers to.

use crds::v1alpha1::{GetVpnGroup, GroupMember};
use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, ResourceExt};
use operator_core::objects::list_utils::sorted_unique;
use operator_core::resources::group_sharing::{GroupKey, is_cross_namespace};

use super::ClusterSession;
use crate::cluster::error::ClusterError;
use crate::cluster::resources;

impl ClusterSession {
    /// Fails if the namespace does not exist. The API server lists no objects there and reports no
    /// error, so checks would pass. Users who may not read their Namespace skip this check.
    pub(super) async fn require_namespace(&self) -> Result<(), ClusterError> {
        if self.connection.all_namespaces {
            return Ok(());
        }
        let name = &self.connection.namespace;
        match Api::<Namespace>::all(self.connection.client.clone()).get(name).await {
            Err(kube::Error::Api(status))
                if status.code == 404
                    && status.details.as_ref().is_some_and(|it| it.name == *name) =>
            {
                Err(ClusterError::missing_namespace(name))
            }
            Err(error @ kube::Error::Service(_)) => {
                Err(ClusterError::wrap_api_error("read the namespace")(error))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn in_namespace(&self, namespace: &str) -> Self {
        Self { connection: self.connection.with_namespace(namespace), output: self.output }
    }

    /// Unless this namespace has a group `name`, replaces `name` with that of the group which it
    /// refers to. Returns a session for that group's namespace if it is another one.
    pub(super) async fn follow_group_ref(&self, name: &mut String) -> Option<Self> {
        let local = self.connection.namespaced_api::<GetVpnGroup>().get_opt(name).await;
        if !matches!(local, Ok(None)) {
            return None;
        }
        let (namespace, group) = self.find_group_ref(name).await?;
        *name = group;
        if namespace == self.connection.namespace {
            return None;
        }
        runtime::print_error!("note: using group {namespace}/{name}");
        Some(self.in_namespace(&namespace))
    }

    /// Returns the namespace and name of the group `name` that has members in this namespace, or
    /// else of the group that the GroupMember `name` joins.
    pub(super) async fn find_group_ref(&self, name: &str) -> Option<(String, String)> {
        let members: Vec<GroupMember> =
            self.connection.list(None, "list GroupMembers").await.ok()?;
        let groups = members.iter().map(GroupKey::from_member).filter(|group| group.name == name);
        let is_named = |member: &&GroupMember| {
            member.name_any() == name
                && member.metadata.namespace.as_ref() == Some(&self.connection.namespace)
        };
        let group = match sorted_unique(groups)[..] {
            [group] => group,
            _ => GroupKey::from_member(members.iter().find(is_named)?),
        };
        Some((group.namespace.to_owned(), group.name.to_owned()))
    }

    /// Selects the named group, or else the only one. Returns a session for its namespace, and its
    /// name.
    pub(super) async fn resolve_group(
        &self,
        name: Option<String>,
    ) -> Result<(Self, String), ClusterError> {
        let (namespace, name) = match name {
            Some(name) => (self.connection.namespace.clone(), name),
            None => self.default_group().await?,
        };
        Ok((self.in_namespace(&namespace), name))
    }

    /// Returns the namespace and name of the group to use when the command line names none.
    ///
    /// Looks for a GetVpnGroup in the selected namespaces. If there is none, follows their
    /// GroupMembers' references to groups in other namespaces. Fails unless it finds exactly one
    /// group.
    pub(super) async fn default_group(&self) -> Result<(String, String), ClusterError> {
        let connection = &self.connection;
        let mut groups = resources::list_groups(connection, None).await?;
        groups.retain(|group| !operator_core::link::is_link_group(group));
        let mut members: Vec<GroupMember> = Vec::new();
        if groups.is_empty() {
            members = connection.list(None, "list GroupMembers").await?;
        }
        let referenced =
            members.iter().filter(|it| is_cross_namespace(it)).map(GroupKey::from_member);
        let groups = sorted_unique(groups.iter().map(GroupKey::from_group).chain(referenced));
        let scope = if connection.all_namespaces {
            "any namespace".to_owned()
        } else {
            format!("namespace `{}`", connection.namespace)
        };
        match groups.as_slice() {
            [group] => Ok((group.namespace.to_owned(), group.name.to_owned())),
            [] => Err(ClusterError::Usage(format!(
                "there is no GetVpnGroup in {scope}; `kubectl getvpn groups -A` lists all groups"
            ))),
            several => {
                let argument = |group: &GroupKey<'_>| {
                    if group.namespace == connection.namespace {
                        group.name.to_owned()
                    } else {
                        format!("{} -n {}", group.name, group.namespace)
                    }
                };
                let names: Vec<String> = several.iter().map(argument).collect();
                Err(ClusterError::Usage(format!(
                    "there are several groups in {scope}; specify one of {}",
                    names.join(", ")
                )))
            }
        }
    }
}
