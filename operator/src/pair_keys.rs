//! When a group may start to use pair keys, and the Events about those keys.

use crds::node_member::PodName;
use crds::v1alpha1::GetVpnGroup;
use operator_core::cluster::groups::list_pods;
use operator_core::feed::{KeyWarning, MembershipTopic};
use operator_core::key_server::observed_state::ObservedKeyServers;
use operator_core::objects::list_utils::join_truncated;
use operator_core::resources::group_sharing::GroupKey;

use crate::context::Context;
use crate::messages::{ADDRESS_CONTESTED, PAIR_KEY_REPLACED};

/// An older key server could not read the Raft log any more. One that does not respond is assumed
/// to be like the others only if the group is new.
pub(crate) fn check_key_servers(
    observed: &ObservedKeyServers,
    is_new_group: bool,
) -> Result<(), String> {
    let ordinals = 0..observed.set.as_ref().map_or(0, |it| it.replicas);
    let missing = ordinals
        .filter(|it| !observed.servers.get(it).map_or(is_new_group, |it| it.supports_pair_keys));
    join_truncated(missing.map(|it| format!("key server {it}"))).map_or(Ok(()), |names| {
        Err(format!(
            "`keying: Pairs` waits until all key servers are upgraded and respond: {names}"
        ))
    })
}

pub(crate) fn check_members(context: &Context, group: &GetVpnGroup) -> Result<(), String> {
    let key = GroupKey::from_group(group);
    let on_feed =
        context.with_topic(key, |topic| topic.map(MembershipTopic::members_without_pair_keys));
    let all = || {
        (context.cache.index).read(|view| {
            join_truncated(list_pods(view, key).iter().map(|pod| format!("`{}`", pod.name)))
        })
    };
    on_feed.unwrap_or_else(all).map_or(Ok(()), |names| {
        Err(format!("`keying: Pairs` waits for members that are too old or not connected to the operator: {names}; restart or remove them"))
    })
}

pub(crate) fn report_key_warning(context: &Context, member: PodName, warning: KeyWarning) {
    let context = context.clone();
    tokio::spawn(async move {
        let (cache, events) = (&context.cache, &context.events);
        let (message, note) = match warning {
            KeyWarning::ClaimRefused(network) => (
                &ADDRESS_CONTESTED,
                format!(
                    "{network} is also claimed on another node, or by a host with another key; this member gets no pair keys for it"
                ),
            ),
            KeyWarning::Replaced => (
                &PAIR_KEY_REPLACED,
                "the member has published another public key, which its peers now use for pair keys".to_owned(),
            ),
        };
        let pod = cache.index.read(|view| {
            let pod = view.pod(&member.namespace, &member.name)?;
            pod.pod.clone().filter(|_| pod.uid == member.uid)
        });
        if let Some(pod) = pod {
            events.log_and_publish(&*pod, message, "Publish", &note).await;
        } else if let Some(host) = cache.members.get(&member.namespace, &member.name) {
            events.log_and_publish(&*host, message, "Publish", &note).await;
        }
    });
}
