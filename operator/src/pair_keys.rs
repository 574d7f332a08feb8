//! The Events about members' pair keys.

use crds::node_member::PodName;
use operator_core::feed::KeyWarning;

use crate::context::Context;
use crate::messages::{ADDRESS_CONTESTED, PAIR_KEY_REPLACED};

pub(crate) fn report_key_warning(context: &Context, member: PodName, warning: KeyWarning) {
    let context = context.clone();
    tokio::spawn(async move {
        let cache = &context.cache;
        let events = &context.events;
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
