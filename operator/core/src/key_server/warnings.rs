//! Warnings about GetVpnGroup settings that do not have the effect that users may expect.

use crds::v1alpha1::{
    DeadPeerDetection, DeadPeerDetectionMode, GetVpnGroup, KeyServers, Registration,
};

/// Returns one-sentence warnings about a group's settings. `members` is the number of members in
/// the group.
pub fn collect_group_warnings(group: &GetVpnGroup, members: usize) -> Vec<String> {
    let spec = &group.spec;
    let key_servers = spec.key_servers.as_ref();
    key_servers
        .and_then(build_dead_peer_detection_warning)
        .into_iter()
        .chain(key_servers.and_then(build_interface_name_warning))
        .chain(key_servers.and_then(build_two_replicas_warning))
        .chain(build_request_limit_warning(&spec.registration, members))
        .chain(build_unused_lifetimes_warning(&spec.registration))
        .chain(crate::resources::ignored_fields::with_external_key_servers(spec))
        .collect()
}

/// Warns that `deadPeerDetection` has no effect. Key servers monitor each other with Raft
/// heartbeats and never monitor members.
fn build_dead_peer_detection_warning(key_servers: &KeyServers) -> Option<String> {
    let configured = &key_servers.dead_peer_detection;
    if *configured == DeadPeerDetection::default() {
        return None;
    }
    if key_servers.replicas <= 1 {
        return Some(
            "`keyServers.deadPeerDetection` is ignored: a single key server has no peers to monitor"
                .to_owned(),
        );
    }
    let mode = match configured.mode {
        DeadPeerDetectionMode::Periodic => {
            return Some(
                "`keyServers.deadPeerDetection` has no effect: key servers exchange heartbeats \
                 several times a second and consider a peer dead after three seconds"
                    .to_owned(),
            );
        }
        DeadPeerDetectionMode::OnDemand => "OnDemand",
        DeadPeerDetectionMode::Disabled => "Disabled",
    };
    Some(format!(
        "`keyServers.deadPeerDetection.mode` '{mode}' is ignored: key servers in a Raft cluster \
         must monitor each other continuously; set it to 'Periodic'"
    ))
}

/// Warns that `replicas: 2` gives no fault tolerance for rekeys. Raft needs three voters to survive
/// one failure.
fn build_two_replicas_warning(key_servers: &KeyServers) -> Option<String> {
    (key_servers.replicas == 2).then(|| {
        "`keyServers.replicas` 2 adds no redundancy for rekeys: only one key server votes, and \
         rekeys stop while it is down; `status.keyServers.peers` shows the voter; choose 3"
            .to_owned()
    })
}

/// Warns that `interfaceName` has no effect, because key servers listen on all addresses.
fn build_interface_name_warning(key_servers: &KeyServers) -> Option<String> {
    let name = key_servers.registration.interface_name.as_deref();
    name.filter(|name| !name.is_empty()).map(|name| {
        format!(
            "`keyServers.registration.interfaceName` '{name}' has no effect: key servers accept \
             registrations on every interface; restrict them with `authorization.addresses`"
        )
    })
}

/// Warns if `registration.requestLimit` is lower than the number of members. All members register
/// at once when the group starts or after all group keys expire.
fn build_request_limit_warning(configured: &Registration, members: usize) -> Option<String> {
    let limit = usize::try_from(configured.request_limit).unwrap_or(0);
    (limit > 0 && limit < members).then(|| {
        format!(
            "`registration.requestLimit` {limit} is less than the {members} members: when all register at once, some \
             have to try again"
        )
    })
}

/// Warns if the user changed `keyServerLifetimeSeconds` or `memberLifetimeSeconds`. These fields
/// have no effect and exist only for compatibility with imported configurations.
fn build_unused_lifetimes_warning(configured: &Registration) -> Option<String> {
    let default = Registration::default();
    let mut fields = Vec::new();
    if configured.key_server_lifetime_seconds != default.key_server_lifetime_seconds {
        fields.push("keyServerLifetimeSeconds");
    }
    if configured.member_lifetime_seconds != default.member_lifetime_seconds {
        fields.push("memberLifetimeSeconds");
    }
    (!fields.is_empty()).then(|| {
        format!(
            "setting {} in `registration` has no effect: the IKE SA is deleted a few seconds after a registration",
            fields.join(", ")
        )
    })
}
