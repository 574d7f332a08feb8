//! Caches the validation results and policies of each namespace, so that they are computed once per
//! change.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};

use crds::policy::GroupPolicy;
use crds::v1alpha1::{GetVpnGroup, MigrationStep};
use operator_core::injection::Catalog;
use operator_core::namespace::{self, Judgement};
use operator_core::policy::{self, BuildError};
use operator_core::selection::is_gateway;
use operator_core::sharing::GroupKey;
use runtime::lock;
use self_cell::self_cell;

use crate::cluster_cache::Stores;
use crate::fetch::Namespace;
use crate::sharing;

/// The results of validating the resources in a namespace.
pub struct Findings<'a> {
    /// The accepted and rejected resources.
    pub judgement: Judgement<'a>,
    /// An index of all resources, for looking up those that apply to a pod.
    pub catalog: Catalog<'a>,
    /// The policy of each valid group, keyed by group name.
    pub policies: BTreeMap<&'a str, Result<GroupPolicy, BuildError>>,
}

self_cell! {
    /// The resources of a namespace together with their validation results. Status fields may be
    /// stale, except for those tracked in [`ExtraCacheKey`].
    pub struct Judged {
        owner: Namespace,
        #[covariant]
        dependent: Findings,
    }
}

impl Judged {
    /// Validates the resources of a namespace and builds their policies.
    pub fn of(all: Namespace) -> Self {
        Self::new(all, |all| {
            let judgement = namespace::validate_with_shared(
                &all.groups,
                &all.associations,
                &all.members,
                &all.shared_groups,
            );
            let served = judgement.groups.iter().filter_map(|judged| {
                let name = judged.group.metadata.name.as_deref()?;
                Some((name, policy::in_cluster(judged.outcome.as_ref().ok()?)))
            });
            Findings {
                policies: served.collect(),
                catalog: Catalog::new(&all.groups, &all.associations, &all.members)
                    .with_groups(&all.shared_groups, &all.shared_associations),
                judgement,
            }
        })
    }
}

/// The latest validation results of each namespace. Clones share the cache.
#[derive(Clone, Default)]
pub struct Judgements(Arc<Mutex<HashMap<String, Place>>>);

/// The cache entry of one namespace. Each has its own lock, so validating one namespace does not
/// block lookups of other namespaces.
type Place = Arc<Mutex<Option<Known>>>;

struct Known {
    changes: [u64; 3],
    told: Told,
    judged: Arc<Judged>,
}

/// Inputs that invalidate a cache entry but are not covered by the namespace's change counters:
/// status fields, and resources in other namespaces.
#[derive(PartialEq, Eq)]
struct Told {
    /// Number of times that key servers in the namespace lost all state and bootstrapped again.
    formations_lost: i64,
    /// Number of GroupMembers that represent gateways.
    gateways: usize,
    /// The current and starting migration step of each GroupMember that has a migration status.
    steps: BTreeMap<Option<String>, (MigrationStep, Option<MigrationStep>)>,
    /// The shared groups that allow this namespace, each with the change count of the groups and
    /// SecurityAssociations in its own namespace.
    shared: Vec<(String, u64)>,
}

impl Told {
    fn within(stores: &Stores, namespace: &str) -> Self {
        let lost = |group: &Arc<GetVpnGroup>| {
            let key_servers = group.status.as_ref()?.key_servers.as_ref()?;
            Some(i64::from(key_servers.formations_lost))
        };
        let groups = stores.groups.within(namespace);
        let members = stores.members.within(namespace);
        let changes = |group: Arc<GetVpnGroup>| {
            let key = GroupKey::of(&group);
            let changes = stores.groups.changes(key.namespace);
            (
                key.to_string(),
                changes + stores.associations.changes(key.namespace),
            )
        };
        let shared = sharing::groups_for(stores, namespace, &members);
        Self {
            shared: shared.into_iter().map(changes).collect(),
            steps: members
                .iter()
                .filter_map(|member| {
                    member
                        .migration()
                        .map(|it| (member.metadata.name.clone(), (it.step, it.from)))
                })
                .collect(),
            formations_lost: groups.iter().filter_map(lost).sum(),
            gateways: members.iter().filter(|member| is_gateway(member)).count(),
        }
    }
}

impl Judgements {
    /// Returns the validated resources of `namespace`, validating them again if they changed in the
    /// watch cache.
    pub fn within(&self, stores: &Stores, namespace: &str) -> Arc<Judged> {
        let place = Arc::clone(lock(&self.0).entry(namespace.to_owned()).or_default());
        let mut known = lock(&place);
        let changes = [
            stores.groups.changes(namespace),
            stores.associations.changes(namespace),
            stores.members.changes(namespace),
        ];
        let told = Told::within(stores, namespace);
        if let Some(known) = &*known
            && known.changes == changes
            && known.told == told
        {
            return known.judged.clone();
        }
        let objects = Namespace::new(stores, namespace);
        if objects.is_empty() {
            // Do not cache empty namespaces. Clients can name any namespace, so the map would grow
            // without bound.
            lock(&self.0).remove(namespace);
        }
        let judged = Arc::new(Judged::of(objects));
        *known = Some(Known {
            changes,
            told,
            judged: judged.clone(),
        });
        judged
    }
}
