//! Cross-namespace groups, which pods in other namespaces may join.
//!
//! Both sides must consent: the group allows the namespace, and a GroupMember in that namespace
//! references the group.

use std::collections::BTreeSet;
use std::fmt;

use crds::v1alpha1::{
    AllowedNamespaces, AuthenticationMode, CertificateIssuer, GetVpnGroup, GroupMember,
    LabelSelector, MemberPlacement, NamespacesFrom, SecurityAssociation,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt as _;
use kube::core::SelectorExt;

use crate::objects::labels::Labels;
use crate::resources::rejection::{Rejectable as _, Rejection, RejectionReason};

/// Returns the name of the group that runs the key servers for `group`. This is `group` itself,
/// unless it shares another group's key servers through `keyServersFrom`.
pub fn key_server_owner_group_name(group: &GetVpnGroup) -> String {
    let from = group.spec.key_servers_from.as_ref();
    from.map_or_else(|| group.name_any(), |from| from.group_ref.name.clone())
}

/// The namespace and name of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupKey<'a> {
    pub namespace: &'a str,
    pub name: &'a str,
}

impl<'a> GroupKey<'a> {
    /// Parses `NAMESPACE/NAME`.
    pub fn parse(text: &'a str) -> Option<Self> {
        let (namespace, name) = text.split_once('/')?;
        Some(Self { namespace, name })
    }

    pub fn from_group(group: &'a GetVpnGroup) -> Self {
        Self {
            namespace: namespace_or_default(&group.metadata),
            name: group.metadata.name.as_deref().unwrap_or_default(),
        }
    }

    /// Returns the namespace and name of the group that `member` references.
    pub fn from_member(member: &'a GroupMember) -> Self {
        let reference = &member.spec.group_ref;
        let named = reference.namespace.as_deref();
        Self {
            namespace: named.unwrap_or(namespace_or_default(&member.metadata)),
            name: &reference.name,
        }
    }

    /// Returns the namespace and name of the group that `association` references.
    pub fn from_association(association: &'a SecurityAssociation) -> Self {
        Self {
            namespace: namespace_or_default(&association.metadata),
            name: &association.spec.group_ref.name,
        }
    }

    /// Returns the name of the directory that holds this group's certificates inside a pod.
    /// `namespace` is the pod's namespace.
    ///
    /// The name is `NAME` for a group in the same namespace, and `NAMESPACE.NAME` otherwise. The
    /// two forms cannot collide, because group names cannot contain a dot.
    pub fn credentials_directory_name(self, namespace: &str) -> String {
        if self.namespace == namespace {
            self.name.to_owned()
        } else {
            format!("{}.{}", self.namespace, self.name)
        }
    }
}

impl fmt::Display for GroupKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// Returns an object's namespace, or `default` for a manifest that omits it.
pub(crate) fn namespace_or_default(metadata: &ObjectMeta) -> &str {
    metadata.namespace.as_deref().unwrap_or("default")
}

/// Returns whether `member` references a group in another namespace.
pub fn is_cross_namespace(member: &GroupMember) -> bool {
    GroupKey::from_member(member).namespace != namespace_or_default(&member.metadata)
}

/// Returns whether `member` references the named group in the GroupMember's own namespace.
pub fn references_local_group(member: &GroupMember, name: &str) -> bool {
    member.spec.group_ref.name == name && !is_cross_namespace(member)
}

/// Returns whether the group is, or ever was, shared with other namespaces. Past sharing matters
/// because member certificates stay valid after `allowedNamespaces` is removed.
pub fn was_ever_shared_across_namespaces(group: &GetVpnGroup) -> bool {
    let status = group.status.as_ref();
    group.spec.allowed_namespaces.is_some() || status.is_some_and(|it| it.namespaces.is_some())
}

/// Returns whether the group uses certificates from the operator's built-in CA. Such a certificate
/// always includes the member's namespace.
pub(crate) fn uses_operator_issued_certificates(group: &GetVpnGroup) -> bool {
    let authentication = &group.spec.authentication;
    let source = authentication.certificate.as_ref();
    authentication.mode == AuthenticationMode::Certificate
        && source.is_none_or(|source| source.issuer == CertificateIssuer::Internal)
}

fn effective_allowed_namespaces(group: &GetVpnGroup) -> Option<&AllowedNamespaces> {
    let allowed = group.spec.allowed_namespaces.as_ref();
    allowed.filter(|it| it.from != NamespacesFrom::Same && uses_operator_issued_certificates(group))
}

/// Returns whether pods in `namespace` may join the group. `labels` holds the namespace's labels.
pub fn allows_namespace(group: &GetVpnGroup, namespace: &str, labels: &Labels) -> bool {
    is_namespace_allowed(group, namespace, |selector| {
        crate::objects::labels::to_kube_selector(selector).matches(labels)
    })
}

/// Like [`allows_namespace`], but assumes that the group's namespace selector matches. Used to
/// validate manifest files, where the namespace's labels are unknown.
pub(crate) fn allows_namespace_ignoring_labels(group: &GetVpnGroup, namespace: &str) -> bool {
    is_namespace_allowed(group, namespace, |_| true)
}

fn is_namespace_allowed(
    group: &GetVpnGroup,
    namespace: &str,
    selects: impl Fn(&LabelSelector) -> bool,
) -> bool {
    GroupKey::from_group(group).namespace == namespace
        || effective_allowed_namespaces(group).is_some_and(|allowed| {
            allowed.from == NamespacesFrom::All
                || allowed.names.iter().flatten().any(|it| it == namespace)
                || allowed.selector.as_ref().is_some_and(&selects)
        })
}

/// Returns the namespaces that may join the group, or `None` if there is no restriction. `known`
/// lists the cluster's namespaces with their labels.
pub fn authorized_namespaces<'a>(
    group: &GetVpnGroup,
    known: impl IntoIterator<Item = (&'a str, &'a Labels)>,
) -> Option<BTreeSet<String>> {
    let allowed = effective_allowed_namespaces(group);
    let allows_all = allowed.is_some_and(|allowed| allowed.from == NamespacesFrom::All);
    if allows_all
        || !was_ever_shared_across_namespaces(group)
        || !uses_operator_issued_certificates(group)
    {
        return None;
    }
    let named = allowed.into_iter().flat_map(|it| it.names.iter().flatten());
    let selected = known
        .into_iter()
        .filter(|(name, labels)| allows_namespace(group, name, labels))
        .map(|(name, _)| name.to_owned());
    let own = GroupKey::from_group(group).namespace.to_owned();
    Some(named.cloned().chain(selected).chain([own]).collect())
}

/// Returns whether the group requires pods in `namespace` to use node agents instead of sidecars.
pub fn requires_node_agent(group: &GetVpnGroup, namespace: &str) -> bool {
    GroupKey::from_group(group).namespace != namespace
        && effective_allowed_namespaces(group)
            .is_some_and(|allowed| allowed.placement == MemberPlacement::Node)
}

/// Validates a GroupMember's reference to a group in another namespace.
///
/// Pass `None` for `group` if the group is missing or does not allow the GroupMember's namespace.
/// The error is the same in both cases, so users cannot discover groups in other namespaces.
pub(crate) fn check_cross_namespace_ref<'a>(
    member: &GroupMember,
    group: Option<&'a GetVpnGroup>,
) -> Result<&'a GetVpnGroup, Rejection> {
    let key = GroupKey::from_member(member);
    let own = namespace_or_default(&member.metadata);
    let Some(group) = group else {
        let message = format!(
            "GetVpnGroup `{key}` does not exist or does not allow namespace `{own}`; ask its owner to add the namespace to `spec.allowedNamespaces`, or to repeat `kubectl getvpn protect` if that has created the group"
        );
        return Err(member.reject("spec.groupRef.namespace", RejectionReason::NotAllowed, message));
    };
    if requires_node_agent(group, own) && member.spec.placement != MemberPlacement::Node {
        let message = format!(
            "GetVpnGroup `{key}` allows other namespaces only through node agents; set 'Node'"
        );
        return Err(member.reject("spec.placement", RejectionReason::NotAllowed, message));
    }
    Ok(group)
}

/// Extracts the namespace from a member identity, `NAME.NAMESPACE.member.getvpn` (see
/// [`crds::pod::identity`]).
pub fn namespace_of_member(name: &str) -> Option<&str> {
    let (_, namespace) = name.strip_suffix(".member.getvpn")?.rsplit_once('.')?;
    Some(namespace)
}

/// Returns an error message unless `listed` is empty or has `namespace`.
pub fn describe_unlisted_namespace(listed: &[String], namespace: &str) -> Option<String> {
    (!listed.is_empty() && !listed.iter().any(|name| name == namespace)).then(|| {
        format!(
            "the operator may run key servers only in {}; create the group there, or add `{namespace}` to the chart value `groupNamespaces`",
            listed.join(", ")
        )
    })
}
