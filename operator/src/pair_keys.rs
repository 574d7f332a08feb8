//! When a group may start to use pair keys.

use crds::node_member::PodName;
use crds::v1alpha1::GetVpnGroup;
use ipnet::IpNet;
use operator_core::cluster::groups::list_pods;
use operator_core::feed::MembershipTopic;
use operator_core::key_server::observed_state::ObservedKeyServers;
use operator_core::objects::list_utils::join_truncated;
use operator_core::resources::group_sharing::GroupKey;

use crate::context::Context;
use crate::messages::ADDRESS_CONTESTED;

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
    let key = GroupKey::from_group(group);
    let on_feed = context.with_topic(key, |topic| {
        topic.map(MembershipTopic::members_without_pair_keys)
    });
    let all = || {
        (context.cache.index).read(|view| {
            join_truncated(
                list_pods(view, key)
                    .iter()
                    .map(|pod| format!("`{}`", pod.name)),
            )
        })
    };
    on_feed.unwrap_or_else(all).map_or(Ok(()), |names| {
        Err(format!("`keying: Pairs` waits for members that are too old or not connected to the operator: {names}; restart or remove them"))
    })
}

pub(crate) fn report_refused_claim(context: &Context, member: PodName, network: IpNet) {
    let context = context.clone();
    tokio::spawn(async move {
        let (cache, events) = (&context.cache, &context.events);
        let note = format!(
            "{network} is also claimed on another node, or by a host with another key; this member gets no pair keys for it"
        );
        let pod = cache.index.read(|view| {
            let pod = view.pod(&member.namespace, &member.name)?;
            pod.pod.clone().filter(|_| pod.uid == member.uid)
        });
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
