//! Finds the objects of a member that has sent its traffic counts.

use std::sync::Arc;

use crds::feed::TrafficCounts;
use crds::node_member::PodName;
use operator_core::resources::group_member::pods::group_members_for_pod;
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::host;
use runtime::lock;

use crate::context::Context;
use crate::traffic::Sender;

pub(super) fn record(
    context: &Context,
    group: &str,
    name: PodName,
    counts: &TrafficCounts,
) -> Option<()> {
    let (cache, (group_namespace, group_name)) = (&context.cache, group.split_once('/')?);
    let [own, of_group] =
        [&name.namespace, group_namespace].map(|it| context.validations.for_namespace(cache, it));
    let host = cache
        .members
        .get(&name.namespace, &name.name)
        .filter(|it| it.metadata.uid.as_ref() == Some(&name.uid));
    let pod = host
        .as_deref()
        .map(|it| Arc::new(host::to_pod(it)))
        .or_else(|| cache.pods.get(&name.namespace, &name.name))?;
    let mut members = host.as_deref().map_or_else(
        || group_members_for_pod(&pod, &own.borrow_dependent().catalog.members),
        |it| vec![it],
    );
    members.sort_by_key(|it| GroupKey::from_member(it).to_string() != group);
    let policy = of_group
        .borrow_dependent()
        .policies
        .get(group_name)
        .and_then(|it| it.as_ref().ok());
    let has_changed = lock(&context.traffic).record(
        cache,
        &context.metrics,
        &Sender {
            pod: &pod,
            members,
            policy,
        },
        counts,
    );
    has_changed.then(|| {
        context
            .reports
            .notify_subscribers((name.namespace, name.name))
    })
}
