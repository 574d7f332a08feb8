//! Finds what an installation has put into a cluster, however little of it is left.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crds::node_member::{NEEDED_ANNOTATION, NODE_LABEL};
use crds::pod::RELEASED_LABEL;
use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use k8s_openapi::api::admissionregistration::v1::{
    MutatingWebhookConfiguration, ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{
    ConfigMap, Namespace, Node, PersistentVolumeClaim, Pod, ResourceQuota, Secret, Service,
    ServiceAccount,
};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, ObjectMeta};
use kube::{Api, Resource, ResourceExt};
use operator_core::objects::labels::{self, APP_NAME};
use operator_core::objects::list_utils::{counted, sorted_unique};
use operator_core::objects::names::sealing_key_secret_name;
use operator_core::rbac::LEADER_LEASE_NAME;
use operator_core::resources::group_member::pods::{is_finished_or_terminating, runs_member};
use serde_json::Value;

use crate::cluster::connection::{Connection, FIELD_MANAGER, list_valid};
use crate::cluster::error::{ClusterError, is_not_found};
use crate::cluster::helm::{RELEASE_ANNOTATION, RELEASE_NAMESPACE_ANNOTATION};
use crate::cluster::installation::{Installation, OPERATOR_NAME};
use crate::cluster::permissions::Scope;
use crate::command::cluster::protect::progress::is_operator_missing;

pub(super) const NAMESPACE_LABELS: [&str; 3] =
    [labels::NAMESPACE_INJECTION_LABEL, labels::NAMESPACE_PROTECTED_LABEL, RELEASED_LABEL];
/// The objects that Kubernetes or OpenShift puts into every namespace.
const BUILT_IN_NAMES: [&str; 3] = ["default", "kube-root-ca.crt", "openshift-service-ca.crt"];

/// An object of any kind.
pub(super) struct Object {
    pub(super) resource: ApiResource,
    metadata: ObjectMeta,
}

pub(super) struct Inventory {
    /// A connection to the operator's namespace.
    pub(super) system: Connection,
    pub(super) has_operator: bool,
    pub(super) groups: Vec<GetVpnGroup>,
    pub(super) associations: Vec<SecurityAssociation>,
    pub(super) members: Vec<GroupMember>,
    /// The same three kinds, including objects that this version cannot decode.
    pub(super) resources: Vec<Object>,
    pub(super) member_pods: Vec<Pod>,
    /// The objects of the chart and of the operator.
    pub(super) parts: Vec<Object>,
    pub(super) crds: Vec<Object>,
    /// The volumes that outlive their group, and the Secrets that decrypt them.
    pub(super) keys: Vec<Object>,
    pub(super) labelled_namespaces: Vec<String>,
    pub(super) namespaces_with_opt_outs: Vec<String>,
    pub(super) marked_nodes: Vec<String>,
    /// Whether the operator's namespace exists, is named after getvpn, and holds nothing else.
    pub(super) is_namespace_dedicated: bool,
    /// Whether `install` has set that namespace's Pod Security level.
    pub(super) admits_agents: bool,
    namespaces: Vec<Namespace>,
}

impl Inventory {
    pub(super) async fn take(connection: &Connection) -> Result<Self, ClusterError> {
        let crds = list_crds(connection).await?;
        let installation = Installation::find(connection).await?;
        let mut system = installation.namespaced;
        let recorded = crds.iter().find_map(|crd| crd.annotation(RELEASE_NAMESPACE_ANNOTATION));
        if let Some(namespace) = recorded.filter(|_| installation.is_default) {
            system = system.with_namespace(namespace);
        }
        system.operator_namespace = Some(system.namespace.clone());

        let namespaces = list_namespaces(&system).await?;
        let home = namespaces.iter().find(|namespace| namespace.name_any() == system.namespace);
        let pods: Vec<Pod> = system.with_all_namespaces().list(None, "list pods").await?;
        let opted_out = pods
            .iter()
            .filter(|pod| pod.annotations().contains_key(labels::OPTED_OUT_BY_ANNOTATION));
        let mut keys = list_objects(
            &system,
            &[erase::<PersistentVolumeClaim>(), erase::<Secret>()],
            &by_app_name(),
        )
        .await?;
        keys.retain(Object::holds_keys);
        Ok(Self {
            has_operator: !is_operator_missing(&system).await?,
            groups: system.with_all_namespaces().list_if_served().await?,
            associations: system.with_all_namespaces().list_if_served().await?,
            members: system.with_all_namespaces().list_if_served().await?,
            resources: list_resources(&system).await?,
            parts: list_parts(&system).await?,
            crds,
            keys,
            labelled_namespaces: filter_labelled(&namespaces),
            namespaces_with_opt_outs: sorted_unique(opted_out.filter_map(ResourceExt::namespace)),
            member_pods: filter_members(pods),
            marked_nodes: list_marked_nodes(&system).await?,
            is_namespace_dedicated: home.is_some() && is_dedicated(&system).await?,
            admits_agents: home.is_some_and(has_level_from_install),
            namespaces,
            system,
        })
    }

    /// Returns the namespaces that have member pods, or GroupMembers for them.
    pub(super) fn list_protected_namespaces(&self) -> BTreeSet<String> {
        let for_pods = self.members.iter().filter(|member| member.spec.pod_selector.is_some());
        let used: BTreeSet<_> = for_pods
            .filter_map(ResourceExt::namespace)
            .chain(self.member_pods.iter().filter_map(ResourceExt::namespace))
            .collect();
        let live = self
            .namespaces
            .iter()
            .filter(|namespace| namespace.metadata.deletion_timestamp.is_none());
        live.filter(|namespace| {
            used.contains(&namespace.name_any()) || labels::is_released(&namespace.metadata)
        })
        .map(ResourceExt::name_any)
        .collect()
    }

    /// Returns whether `unprotect --now` has been run for the pod's namespace.
    pub(super) fn is_released(&self, pod: &Pod) -> bool {
        self.namespaces.iter().any(|namespace| {
            namespace.metadata.name == pod.metadata.namespace
                && labels::is_released(&namespace.metadata)
        })
    }

    /// Returns the namespace and name of the Helm releases that getvpn's objects name.
    pub(super) fn list_releases(&self) -> BTreeSet<(&str, &str)> {
        // Anyone can annotate an object in a namespace of their own.
        let trusted = self
            .parts
            .iter()
            .chain(&self.crds)
            .filter(|object| ["", &self.system.namespace].contains(&object.namespace()));
        let releases = trusted.filter_map(|object| {
            let namespace = object.annotation(RELEASE_NAMESPACE_ANNOTATION)?;
            Some((namespace, object.annotation(RELEASE_ANNOTATION)?))
        });
        releases.collect()
    }

    /// Returns the namespaces of other operators, which `watchNamespaces` allows.
    pub(super) fn list_other_operators(&self) -> Vec<&str> {
        let operators = self
            .parts
            .iter()
            .filter(|part| part.resource.kind == "Deployment" && part.name() == OPERATOR_NAME);
        let namespaces = operators.map(Object::namespace);
        namespaces.filter(|namespace| *namespace != self.system.namespace).collect()
    }

    pub(super) fn find_gitops_tool(&self) -> Option<&'static str> {
        self.parts.iter().chain(&self.resources).find_map(|object| {
            let mut keys = labels::get_all(&object.metadata).keys();
            if keys.any(|key| key.ends_with(".toolkit.fluxcd.io/name")) {
                return Some("Flux");
            }
            object.annotation("argocd.argoproj.io/tracking-id").map(|_| "Argo CD")
        })
    }
}

impl Object {
    pub(super) fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    /// Returns an empty string for a cluster-scoped object.
    pub(super) fn namespace(&self) -> &str {
        self.metadata.namespace.as_deref().unwrap_or_default()
    }

    pub(super) fn scope(&self) -> Scope {
        Scope::namespace(self.namespace())
    }

    fn annotation(&self, key: &str) -> Option<&str> {
        labels::annotation(&self.metadata, key)
    }

    fn has_label(&self, (key, value): (&str, &str)) -> bool {
        labels::get(&self.metadata, key) == Some(value)
    }

    fn has_owner(&self) -> bool {
        self.metadata.owner_references.iter().flatten().next().is_some()
    }

    /// Returns whether the object goes without a further request.
    pub(super) fn is_going(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
            || (self.resource.kind == "Pod" && self.has_owner())
    }

    fn holds_keys(&self) -> bool {
        let Some(group) = labels::get(&self.metadata, labels::GROUP_LABEL) else {
            return false;
        };
        let is_volume = self.resource.kind == "PersistentVolumeClaim";
        !self.has_owner()
            && self.metadata.deletion_timestamp.is_none()
            && (is_volume || self.name() == sealing_key_secret_name(group))
    }

    fn is_from_getvpn(&self) -> bool {
        let is_lease = self.resource.kind == "Lease" && self.name() == LEADER_LEASE_NAME;
        let has_origin = self.has_label(("app.kubernetes.io/part-of", APP_NAME.1))
            || self.has_label(("app.kubernetes.io/managed-by", labels::FIELD_MANAGER))
            // The plugin generates these with the name alone.
            || self.resource.kind == "NetworkPolicy";
        is_lease || (self.has_label(APP_NAME) && has_origin)
    }

    fn api(&self, connection: &Connection) -> Api<DynamicObject> {
        let client = connection.client.clone();
        match &self.metadata.namespace {
            Some(namespace) => Api::namespaced_with(client, namespace, &self.resource),
            None => Api::all_with(client, &self.resource),
        }
    }

    pub(super) async fn patch(
        &self,
        connection: &Connection,
        patch: Value,
    ) -> Result<(), ClusterError> {
        let operation = format!("change {self}");
        connection.merge_patch(&self.api(connection), self.name(), patch, &operation).await?;
        Ok(())
    }

    pub(super) async fn delete(&self, connection: &Connection) -> Result<(), ClusterError> {
        let operation = format!("delete {self}");
        connection.delete(&self.api(connection), self.name(), &operation).await?;
        Ok(())
    }
}

impl fmt::Display for Object {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.metadata.namespace {
            Some(namespace) => {
                write!(formatter, "{} {namespace}/{}", self.resource.kind, self.name())
            }
            None => write!(formatter, "{} {}", self.resource.kind, self.name()),
        }
    }
}

/// Returns one phrase that counts the objects of each kind, or none if there are no objects.
pub(super) fn count_by_kind<'a>(objects: impl Iterator<Item = &'a Object>) -> Vec<String> {
    let mut counts = BTreeMap::<_, usize>::new();
    for Object { resource, .. } in objects {
        *counts.entry((resource.kind.to_lowercase(), &resource.plural)).or_default() += 1;
    }
    let counts = counts.iter().map(|((kind, plural), count)| counted(count, kind, plural));
    Vec::from_iter(counts.reduce(|all, next| format!("{all}, {next}")))
}

fn erase<K: Resource<DynamicType = ()>>() -> ApiResource {
    ApiResource::erase::<K>(&())
}

/// The kinds of the parts, in the order of their deletion. Webhooks and policies come first, because
/// they refuse pods once the operator is gone.
fn list_part_kinds() -> Vec<ApiResource> {
    let mut kinds = vec![
        erase::<MutatingWebhookConfiguration>(),
        erase::<ValidatingAdmissionPolicyBinding>(),
        erase::<ValidatingAdmissionPolicy>(),
        erase::<Deployment>(),
        erase::<DaemonSet>(),
        erase::<StatefulSet>(),
        erase::<Pod>(),
        erase::<Service>(),
        erase::<PodDisruptionBudget>(),
        erase::<ResourceQuota>(),
        erase::<NetworkPolicy>(),
        erase::<ConfigMap>(),
        erase::<Secret>(),
        erase::<RoleBinding>(),
        erase::<Role>(),
        erase::<ClusterRoleBinding>(),
        erase::<ClusterRole>(),
        erase::<ServiceAccount>(),
    ];
    kinds.extend(["PodMonitor", "PrometheusRule", "ServiceMonitor"].map(|kind| {
        ApiResource::from_gvk(&GroupVersionKind::gvk("monitoring.coreos.com", "v1", kind))
    }));
    kinds
}

fn list_resource_kinds() -> [ApiResource; 3] {
    [erase::<GroupMember>(), erase::<GetVpnGroup>(), erase::<SecurityAssociation>()]
}

fn by_app_name() -> ListParams {
    ListParams::default().labels(&format!("{}={}", APP_NAME.0, APP_NAME.1))
}

fn in_namespace(namespace: &str) -> ListParams {
    ListParams::default().fields(&format!("metadata.namespace={namespace}"))
}

/// Lists in all namespaces. A kind that the cluster does not serve has no objects.
async fn list_objects(
    connection: &Connection,
    kinds: &[ApiResource],
    parameters: &ListParams,
) -> Result<Vec<Object>, ClusterError> {
    let list = async |resource: &ApiResource| {
        let api = Api::<DynamicObject>::all_with(connection.client.clone(), resource);
        let listed = api.list_metadata(parameters).await.map(|list| list.items);
        let objects = ignore_missing_kind(listed, &resource.plural)?.into_iter();
        let objects =
            objects.map(|object| Object { resource: resource.clone(), metadata: object.metadata });
        Ok::<_, ClusterError>(objects.collect::<Vec<_>>())
    };
    let lists = futures::future::try_join_all(kinds.iter().map(list)).await?;
    Ok(lists.into_iter().flatten().collect())
}

fn ignore_missing_kind<T>(
    listed: kube::Result<Vec<T>>,
    plural: &str,
) -> Result<Vec<T>, ClusterError> {
    match listed {
        Err(error) if is_not_found(&error) => Ok(Vec::new()),
        listed => listed.map_err(ClusterError::wrap_api_error(format!("list {plural}"))),
    }
}

pub(super) async fn list_resources(connection: &Connection) -> Result<Vec<Object>, ClusterError> {
    list_objects(connection, &list_resource_kinds(), &ListParams::default()).await
}

pub(super) async fn list_parts(system: &Connection) -> Result<Vec<Object>, ClusterError> {
    let mut parts = list_objects(system, &list_part_kinds(), &by_app_name()).await?;
    parts
        .extend(list_objects(system, &[erase::<Lease>()], &in_namespace(&system.namespace)).await?);
    parts.retain(|part| part.is_from_getvpn() && !part.holds_keys());
    Ok(parts)
}

pub(super) async fn list_crds(connection: &Connection) -> Result<Vec<Object>, ClusterError> {
    let kinds = [erase::<CustomResourceDefinition>()];
    let mut crds = list_objects(connection, &kinds, &ListParams::default()).await?;
    let names = list_resource_kinds().map(|kind| format!("{}.{}", kind.plural, kind.group));
    crds.retain(|crd| names.iter().any(|name| name == crd.name()));
    Ok(crds)
}

async fn list_namespaces(connection: &Connection) -> Result<Vec<Namespace>, ClusterError> {
    let listed = list_valid(Api::all(connection.client.clone()), &ListParams::default()).await;
    listed.map_err(ClusterError::wrap_api_error("list namespaces"))
}

pub(super) async fn list_labelled_namespaces(
    connection: &Connection,
) -> Result<Vec<String>, ClusterError> {
    Ok(filter_labelled(&list_namespaces(connection).await?))
}

fn filter_labelled(namespaces: &[Namespace]) -> Vec<String> {
    let labelled = namespaces.iter().filter(|namespace| {
        NAMESPACE_LABELS.iter().any(|key| namespace.labels().contains_key(*key))
    });
    labelled.map(ResourceExt::name_any).collect()
}

pub(super) async fn list_member_pods(connection: &Connection) -> Result<Vec<Pod>, ClusterError> {
    let pods = connection.with_all_namespaces().list(None, "list pods").await?;
    Ok(filter_members(pods))
}

fn filter_members(mut pods: Vec<Pod>) -> Vec<Pod> {
    pods.retain(|pod| runs_member(pod) && !is_finished_or_terminating(pod));
    pods
}

pub(super) async fn list_marked_nodes(
    connection: &Connection,
) -> Result<Vec<String>, ClusterError> {
    let nodes = list_objects(connection, &[erase::<Node>()], &ListParams::default()).await?;
    let marked = nodes.iter().filter(|node| {
        labels::get(&node.metadata, NODE_LABEL).is_some()
            || node.annotation(NEEDED_ANNOTATION).is_some()
    });
    Ok(marked.map(|node| node.name().to_owned()).collect())
}

async fn is_dedicated(system: &Connection) -> Result<bool, ClusterError> {
    if !system.namespace.starts_with(APP_NAME.1) {
        return Ok(false);
    }
    let mut kinds = list_part_kinds();
    kinds.retain(|kind| !kind.kind.starts_with("Cluster") && !kind.group.starts_with("admission"));
    kinds.push(erase::<PersistentVolumeClaim>());
    let objects = list_objects(system, &kinds, &in_namespace(&system.namespace)).await?;
    Ok(objects.iter().all(|object| {
        let is_release = object.has_label(("owner", "helm"))
            && labels::get(&object.metadata, "name")
                .is_some_and(|name| name.starts_with(APP_NAME.1));
        object.has_label(APP_NAME)
            || object.has_owner()
            || is_release
            || BUILT_IN_NAMES.contains(&object.name())
    }))
}

fn has_level_from_install(namespace: &Namespace) -> bool {
    let level =
        format!("/f:metadata/f:labels/f:{}", labels::POD_SECURITY_ENFORCE_LABEL.replace('/', "~1"));
    namespace.managed_fields().iter().any(|entry| {
        entry.manager.as_deref() == Some(FIELD_MANAGER)
            && entry.fields_v1.as_ref().is_some_and(|fields| fields.0.pointer(&level).is_some())
    })
}
