//! Table rows and columns for groups, key servers, members and traffic keys.

mod key_server_list;

use crds::admin::client::{Client, ClientError};
use crds::admin::status::MemberRow;
use crds::v1alpha1::{GetVpnGroup, GroupMember};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::ListParams;
use operator_core::objects::conditions::{CONDITION_READY, find_condition};
use operator_core::objects::list_utils::sorted_unique;
use operator_core::resources::group_member::pods::group_members_for_pod;
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::pod_selection::SelectorIndex;
use serde::Serialize;
use serde_json::{Value, json};

use super::connection::Connection;
use super::error::{ClusterError, describe_api_error, is_forbidden};
use super::key_servers::KeyServerClients;
use super::table::{Column, format_duration};
use super::{member, object_reference};

pub use key_server_list::{
    KEY_SERVER_COLUMNS, fetch_key_server_rows, fetch_key_server_rows_for_groups,
};

/// The annotation in which `kubectl apply` stores a copy of the object.
pub(super) const LAST_APPLIED_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";

pub const GROUP_COLUMNS: &[Column] = &[
    Column::new("NAMESPACE", "/metadata/namespace"),
    Column::new("NAME", "/metadata/name"),
    Column::new("ID", "/spec/groupID"),
    Column::new("READY", "/ready"),
    Column::new("KEYSERVERS", "/status/keyServers/summary"),
    Column::new("PRIMARY", "/status/keyServers/primary"),
    Column::new("MEMBERS", "/status/members/summary"),
    Column::new("NEXT-REKEY", "/status/keys/nextRekeyTime"),
    Column::new_wide_only("EPOCH", "/status/keys/epoch"),
    Column::new_wide_only("TRANSPORT", "/spec/rekey/transport"),
    Column::new_wide_only("POLICY", "/status/policy/revision"),
    Column::new_wide_only("SENDER-IDS-USED", "/status/senderIDs/used"),
    Column::new_wide_only("SENDER-IDS-LEFT", "/senderIDsLeft"),
    Column::new_wide_only("SIGNING-KEY", "/status/signingKey/fingerprint"),
];

pub const MEMBER_COLUMNS: &[Column] = &[
    Column::new("GROUP", "/group"),
    Column::new("IDENTITY", "/identity"),
    Column::new("ADDRESS", "/address"),
    Column::new("KEY-SERVER", "/keyServer"),
    Column::new("REGISTERED", "/registeredFor"),
    Column::new("ACTIVITY", "/activity"),
    Column::new("MISSED", "/missedRekeys"),
    Column::new_wide_only("SENDER-IDS", "/senderIds"),
    Column::new_wide_only("VERSION", "/version"),
    Column::new_wide_only("REGISTRATION-ID", "/registrationId"),
];

pub const EVICTED_MEMBER_COLUMNS: &[Column] = &[
    Column::new("GROUP", "/group"),
    Column::new("IDENTITY", "/identity"),
    Column::new_wide_only("EXACT", "/exact"),
];

pub const TRAFFIC_KEY_COLUMNS: &[Column] = &[
    Column::new("GROUP", "/group"),
    Column::new("ASSOCIATION", "/securityAssociation"),
    Column::new("IP", "/addressFamily"),
    Column::new("SPI", "/spi"),
    Column::new("NUMBER", "/number"),
    Column::new("STATE", "/state"),
    Column::new("ACTIVATES-IN", "/activatesIn"),
    Column::new("LIFETIME-LEFT", "/lifetimeLeft"),
];

/// Converts an object to JSON. Serialization cannot fail for objects that came from the API server.
pub(crate) fn to_json(object: &impl Serialize) -> Value {
    serde_json::to_value(object).unwrap_or_default()
}

/// Fetches a group by name. Fails with a usage error if the group does not exist.
pub async fn get_group(connection: &Connection, name: &str) -> Result<GetVpnGroup, ClusterError> {
    let fallback_hint = "`kubectl getvpn groups -A` lists all groups";
    object_reference::get_object(connection, "group", name, fallback_hint).await
}

/// Fetches the named group with [`get_group`], or lists all groups in the connection's scope if
/// `name` is `None`.
pub async fn list_groups(
    connection: &Connection,
    name: Option<&str>,
) -> Result<Vec<GetVpnGroup>, ClusterError> {
    match name {
        Some(name) => Ok(vec![get_group(connection, name).await?]),
        None => connection.list(connection.group_selector.as_deref(), "list groups").await,
    }
}

/// Returns one table row per group. A row includes the `Ready` status and the number of unused
/// Sender-IDs.
///
/// If `name` is given, the row also has a `groupMembers` field with the GroupMembers' status
/// conditions. If listing the GroupMembers fails, `groupMembersError` holds the error.
pub async fn fetch_group_rows(
    connection: &Connection,
    name: Option<&str>,
) -> Result<Vec<Value>, ClusterError> {
    let groups = list_groups(connection, name).await?;
    let members = match name.and(groups.first()) {
        Some(group) => Some(fetch_group_members(connection, group).await),
        None => None,
    };
    Ok(groups.iter().map(|group| build_group_row(connection, group, members.as_ref())).collect())
}

pub fn build_group_row(
    connection: &Connection,
    group: &GetVpnGroup,
    members: Option<&kube::Result<Vec<GroupMember>>>,
) -> Value {
    let mut row = to_json(group);
    let summarize = |object: &GroupMember| {
        json!({
            "kind": "GroupMember",
            "metadata": {"name": member::namespace_relative_name(connection, object)},
            "status": {"conditions": object.status.as_ref().map(|status| &status.conditions)},
        })
    };
    match members {
        Some(Ok(members)) => row["groupMembers"] = members.iter().map(summarize).collect(),
        Some(Err(error)) => row["groupMembersError"] = describe_api_error(error).into(),
        None => {}
    }
    let status = group.status.as_ref();
    let ready = status.and_then(|status| find_condition(&status.conditions, CONDITION_READY));
    row["ready"] = ready.map_or("Unknown", |ready| &ready.status).into();
    let ids = status.and_then(|status| status.sender_ids.as_ref());
    row["senderIDsLeft"] = ids.map(|ids| ids.capacity.saturating_sub(ids.used)).into();
    row
}

/// Makes a group's JSON suitable for `kubectl apply`. Removes the fields that this plugin or the
/// API server added.
pub fn remove_generated_fields(group: &mut Value) {
    const COMPUTED_FIELDS: [&str; 4] =
        ["ready", "senderIDsLeft", "groupMembers", "groupMembersError"];
    const SERVER_METADATA_FIELDS: [&str; 6] =
        ["creationTimestamp", "generation", "managedFields", "resourceVersion", "selfLink", "uid"];
    remove_fields(group, "", &COMPUTED_FIELDS);
    remove_fields(group, "/metadata", &SERVER_METADATA_FIELDS);
    remove_fields(group, "/metadata/annotations", &[LAST_APPLIED_ANNOTATION]);
}

/// Wraps `rows` in a Kubernetes `List`. If the user requested one object by name, returns just that
/// object, as `kubectl get` does.
pub fn to_kubectl_get_output(rows: &[Value], named: bool) -> Value {
    match rows {
        [one] if named => one.clone(),
        _ => json!({"apiVersion": "v1", "kind": "List", "items": rows}),
    }
}

/// Removes the named fields from the JSON object at `pointer`, if that object exists.
pub(super) fn remove_fields(object: &mut Value, pointer: &str, names: &[&str]) {
    if let Some(Value::Object(fields)) = object.pointer_mut(pointer) {
        fields.retain(|name, _| !names.contains(&name.as_str()));
    }
}

/// Fetches the status conditions of each GroupMember in a group.
///
/// GroupMembers outside the current namespace are named `NAMESPACE/NAME`. If RBAC forbids access to
/// their namespace, it is skipped with a note on stderr.
pub async fn fetch_group_members(
    connection: &Connection,
    group: &GetVpnGroup,
) -> kube::Result<Vec<GroupMember>> {
    let key = GroupKey::from_group(group);
    let mut found = Vec::new();
    let shared = group.status.iter().flat_map(|it| &it.namespaces).flatten();
    for namespace in sorted_unique(shared.chain([&connection.namespace])) {
        let api = connection.with_namespace(namespace).namespaced_api::<GroupMember>();
        let members = match api.list(&ListParams::default()).await {
            Err(error) if is_forbidden(&error) && *namespace != connection.namespace => {
                runtime::print_error!(
                    "note: skipping namespace {namespace}: {}",
                    describe_api_error(&error)
                );
                continue;
            }
            result => result?,
        };
        found.extend(members.into_iter().filter(|member| GroupKey::from_member(member) == key));
    }
    Ok(found)
}

/// Returns one table row per registered member. Fails if [`list_groups`] fails.
///
/// A group with no reachable key server produces an error row. If that group was requested by
/// `name`, the whole call fails instead.
pub async fn fetch_member_rows(
    connection: &Connection,
    name: Option<&str>,
) -> Result<Vec<Value>, ClusterError> {
    let query = async |client: &Client, group: &str| client.members(group).await;
    fetch_rows_from_key_servers(connection, name, query, add_registration_age).await
}

pub(crate) fn add_registration_age(row: &mut Value, member: &MemberRow) {
    let now_unix_ms = u64::try_from(runtime::clock::since_epoch().as_millis()).unwrap_or(u64::MAX);
    row["registeredFor"] =
        format_duration(now_unix_ms.saturating_sub(member.registered_unix_ms)).into();
}

/// Returns one row per evicted member.
pub async fn fetch_evicted_member_rows(
    connection: &Connection,
    name: Option<&str>,
) -> Result<Vec<Value>, ClusterError> {
    let query = async |client: &Client, group: &str| client.evicted(group).await;
    fetch_rows_from_key_servers(connection, name, query, |_, _| {}).await
}

/// Returns one row per traffic key, without key material.
pub async fn fetch_traffic_key_rows(
    connection: &Connection,
    name: Option<&str>,
) -> Result<Vec<Value>, ClusterError> {
    let query = async |client: &Client, group: &str| Ok(client.group(group).await?.traffic_keys);
    fetch_rows_from_key_servers(connection, name, query, |row, key| {
        row["activatesIn"] = format_duration(key.activates_in_ms).into();
        row["lifetimeLeft"] = format_duration(key.lifetime_left_ms).into();
    })
    .await
}

/// Queries each group's key servers and returns the results as table rows. Each row includes the
/// group's name. The `extend_row` callback can add more fields.
async fn fetch_rows_from_key_servers<T: Serialize>(
    connection: &Connection,
    name: Option<&str>,
    query: impl AsyncFn(&Client, &str) -> Result<Vec<T>, ClientError>,
    extend_row: impl Fn(&mut Value, &T),
) -> Result<Vec<Value>, ClusterError> {
    let mut rows = Vec::new();
    for group in list_groups(connection, name).await? {
        if name.is_none() && group.spec.external_key_servers.is_some() {
            continue;
        }
        let group_name = group.name_any();
        let namespace = group.namespace().unwrap_or_default();
        let response =
            match KeyServerClients::connect(&connection.with_namespace(&namespace), &group).await {
                Ok(servers) => {
                    servers.request(async |client| query(client, &group_name).await).await
                }
                Err(error) => Err(error),
            };
        let listed = match response {
            Ok(listed) => listed,
            Err(error) if name.is_some() => return Err(error),
            Err(error) => {
                rows.push(json!({"group": group_name, "namespace": namespace, "error": error.to_string()}));
                continue;
            }
        };
        for item in listed {
            let mut row = to_json(&item);
            row["group"] = group_name.clone().into();
            row["namespace"] = namespace.clone().into();
            extend_row(&mut row, &item);
            rows.push(row);
        }
    }
    Ok(rows)
}

/// Lists a group's member pods across all namespaces that use the group. Each pod is paired with
/// its GroupMember.
///
/// The current namespace must be readable. Other namespaces that RBAC forbids are skipped with a
/// note on stderr.
pub async fn list_member_pods(
    connection: &Connection,
    group: &GetVpnGroup,
) -> Result<Vec<(Pod, GroupMember)>, ClusterError> {
    let key = GroupKey::from_group(group);
    let mut pods = list_member_pods_in_namespace(&connection.with_current_namespace(), key).await?;
    let namespaces = group.status.iter().flat_map(|it| &it.namespaces).flatten();
    for namespace in namespaces.filter(|it| *it != key.namespace) {
        match list_member_pods_in_namespace(&connection.with_namespace(namespace), key).await {
            Err(error) if error.is_forbidden() => {
                runtime::print_error!("note: skipping namespace {namespace}: {error}");
            }
            found => pods.extend(found?),
        }
    }
    Ok(pods)
}

async fn list_member_pods_in_namespace(
    connection: &Connection,
    group: GroupKey<'_>,
) -> Result<Vec<(Pod, GroupMember)>, ClusterError> {
    let members: Vec<GroupMember> = connection.list(None, "list GroupMembers").await?;
    let selectors = SelectorIndex::new(&members);
    let in_group = |member: &&GroupMember| GroupKey::from_member(member) == group;
    let pods = connection.list(None, "list pods");
    let with_member = |pod: Pod| {
        let member = group_members_for_pod(&pod, &selectors).into_iter().find(in_group)?.clone();
        Some((pod, member))
    };
    Ok(pods.await?.into_iter().filter_map(with_member).collect())
}
