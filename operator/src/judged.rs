//! What follows from the objects of a namespace: found out once after each change of them, however many ask.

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

use crate::fetch::Namespace;
use crate::sharing;
use crate::stores::Stores;

/// What follows from the objects of a namespace.
pub struct Findings<'a> {
    /// Which objects were accepted.
    pub judgement: Judgement<'a>,
    /// All of them, arranged by what concerns a pod.
    pub catalog: Catalog<'a>,
    /// The policy of each group that can be served, by its name.
    pub policies: BTreeMap<&'a str, Result<GroupPolicy, BuildError>>,
}

self_cell! {
    /// The objects of a namespace, with what follows from them. What their status says may be old, but for what [`Told`] has.
    pub struct Judged {
        owner: Namespace,
        #[covariant]
        dependent: Findings,
    }
}

impl Judged {
    /// Judges the objects of a namespace.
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

/// Namespaces as they were judged last. Clones share them.
#[derive(Clone, Default)]
pub struct Judgements(Arc<Mutex<HashMap<String, Place>>>);

/// Where those who ask for one namespace wait while it is judged. Others do not wait for it.
type Place = Arc<Mutex<Option<Known>>>;

struct Known {
    changes: [u64; 3],
    told: Told,
    judged: Arc<Judged>,
}

/// What pods depend on that counts as no change in their namespace: the status of objects, and other namespaces.
#[derive(PartialEq, Eq)]
struct Told {
    /// How often key servers lost everything and began again.
    formations_lost: i64,
    /// How many GroupMembers are those of gateways.
    gateways: usize,
    /// The step of each GroupMember that has one, and where its migration started.
    steps: BTreeMap<Option<String>, (MigrationStep, Option<MigrationStep>)>,
    /// The groups of other namespaces that allow this one, each with the number of changes to groups and SecurityAssociations
    /// in its namespace.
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
    /// The objects of a namespace as the watches show them now.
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
            // Anybody can ask for any name.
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
