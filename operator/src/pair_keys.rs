//! When a group may start to use pair keys.

use crds::node_member::PodName;
use crds::v1alpha1::{GetVpnGroup, Keying};
use ipnet::IpNet;
use kube::ResourceExt;
use operator_core::key_server::observed_state::ObservedKeyServers;
use operator_core::objects::list_utils::join_truncated;
use operator_core::resources::group_sharing::GroupKey;
use runtime::lock;

use crate::context::Context;
use crate::group_pods::list_group_pods;
use crate::messages::ADDRESS_CONTESTED;

pub(crate) fn are_requested(context: &Context, group: GroupKey<'_>) -> bool {
    let associations = context.cache.associations.in_namespace(group.namespace);
    associations
        .iter()
        .any(|it| it.spec.group_ref.name == group.name && it.spec.transform.keying == Keying::Pairs)
}

/// An older key server could not read the Raft log any more. One that does not respond is assumed
/// to be like the others only if the group is new.
pub(crate) fn check_key_servers(
    observed: &ObservedKeyServers,
    is_new_group: bool,
) -> Result<(), String> {
    let ordinals = 0..observed.set.as_ref().map_or(0, |it| it.replicas);
    let missing = ordinals.filter(|it| {
        !observed
            .servers
            .get(it)
            .map_or(is_new_group, |it| it.supports_pair_keys)
    });
    join_truncated(missing.map(|it| format!("key server {it}"))).map_or(Ok(()), |names| {
        Err(format!(
            "`keying: Pairs` waits until all key servers are upgraded and respond: {names}"
        ))
    })
}

pub(crate) fn check_members(context: &Context, group: &GetVpnGroup) -> Result<(), String> {
    let on_feed = lock(&context.topics)
        .get(&GroupKey::from_group(group).to_string())
        .map(|it| it.members_without_pair_keys());
    let all = || {
        join_truncated(
            list_group_pods(context, group)
                .iter()
                .map(|it| format!("`{}`", it.name_any())),
        )
    };
    on_feed.unwrap_or_else(all).map_or(Ok(()), |names| {
        Err(format!("`keying: Pairs` waits for members that are too old or not connected to the operator: {names}; restart or remove them"))
    })
}

pub(crate) fn report_refused_claim(context: &Context, (member, network): (PodName, IpNet)) {
    let context = context.clone();
    tokio::spawn(async move {
        let (cache, events) = (&context.cache, &context.events);
        let note = format!(
            "{network} is also claimed on another node, or by a host with another key; this member gets no pair keys for it"
        );
        let pod = cache
            .pods
            .get(&member.namespace, &member.name)
            .filter(|it| it.uid() == Some(member.uid));
        if let Some(pod) = pod {
            events
                .log_and_publish(&*pod, &ADDRESS_CONTESTED, "Publish", &note)
                .await;
        } else if let Some(host) = cache.members.get(&member.namespace, &member.name) {
            events
                .log_and_publish(&*host, &ADDRESS_CONTESTED, "Publish", &note)
                .await;
        }
    });
}
