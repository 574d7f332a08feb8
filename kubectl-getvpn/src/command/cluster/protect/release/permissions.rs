//! Checks that the user has the permissions of `unprotect`, so that `--now` is no way around them.

use crds::v1alpha1::GroupMember;
use k8s_openapi::api::core::v1::{Event, Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use operator_core::pods::namespace_protection::is_created_by_namespace_protection;
use operator_core::resources::group_member::pods::{runs_sidecar_member, uses_node_agent};
use operator_core::resources::group_sharing::GroupKey;

use super::Target;
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::permissions::{Permissions, Scope};
use crate::command::cluster::protect::undo::add_group_permissions;
use crate::command::cluster::protect::workloads::add_restart_permissions;

/// Fails with a usage error that lists every missing permission.
pub(super) async fn check(connection: &Connection, targets: &[Target]) -> Result<(), ClusterError> {
    let mut permissions = Permissions::default();
    for target in targets {
        let name = &target.namespaced.namespace;
        let namespace = Scope::namespace(name);
        permissions.add::<Namespace>(&["patch"], &Scope::object(name, name));
        permissions.add::<Pod>(&["patch"], &namespace);
        permissions.add::<GroupMember>(&["delete", "patch"], &namespace);
        permissions.add::<NetworkPolicy>(&["deletecollection"], &namespace);
        if target.member_pods.iter().any(uses_node_agent) {
            permissions.add::<Event>(&["list"], &namespace);
        }
        let sidecars = target.member_pods.iter().filter(|pod| runs_sidecar_member(pod));
        add_restart_permissions(&mut permissions, sidecars);
        for member in &target.members {
            if is_created_by_namespace_protection(&member.metadata) {
                let GroupKey { namespace, name } = GroupKey::from_member(member);
                add_group_permissions(&mut permissions, &target.namespaced, namespace, name)
                    .await?;
            }
        }
    }
    permissions.check(connection, "unprotect --now").await
}
