//! Finds the operator and the network plugin's policies.
//!
//! Any tenant can create objects with getvpn's names and labels. Only cluster-scoped objects show
//! where the operator is installed.

use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use kube::Api;
use kube::api::ListParams;
use operator_core::migration::plugin_policies::{PluginPolicies, Scan};
use operator_core::objects::list_utils::sorted_unique;
use operator_core::pods::injection::WEBHOOK_CONFIGURATIONS;
use operator_core::pods::namespace_protection::coverage::Coverage;

use super::connection::{Connection, list_valid};
use super::error::{ClusterError, is_forbidden};

const DEFAULT_NAMESPACE: &str = "getvpn-system";
/// Name of the operator's Deployment and ClusterRoleBinding.
pub const OPERATOR_NAME: &str = "getvpn-operator";
/// Name of the node agents' DaemonSet.
pub const AGENTS_NAME: &str = "getvpn-node-agent";
const DEFAULT_ENROLMENT_PORT: u16 = 10251;

pub struct Installation {
    /// A connection to the operator's namespace.
    pub namespaced: Connection,
    /// Whether the namespace is only the default, because the user may not look it up.
    pub is_assumed: bool,
    /// Whether the namespace is only the default, for any reason.
    pub is_default: bool,
}

/// The command-line flags of the operator.
#[derive(Default)]
pub struct OperatorFlags(Vec<String>);

fn by_name(name: &str) -> ListParams {
    ListParams::default().fields(&format!("metadata.name={name}"))
}

impl Installation {
    pub async fn find(connection: &Connection) -> Result<Self, ClusterError> {
        let mut is_assumed = false;
        let mut unwrap = |listed: kube::Result<Vec<String>>| match listed {
            Err(error) if is_forbidden(&error) => {
                is_assumed = true;
                Ok(Vec::new())
            }
            listed => listed.map_err(ClusterError::wrap_api_error("find the operator")),
        };
        let mut names = Vec::from_iter(connection.operator_namespace.clone());
        if names.is_empty() {
            names = unwrap(list_webhook_namespaces(connection).await)?;
        }
        if names.is_empty() {
            names = unwrap(list_subject_namespaces(connection).await)?;
        }
        if names.len() > 1 {
            return Err(ClusterError::Usage(format!(
                "operators are installed in several namespaces ({}); choose one with --operator-namespace",
                names.join(", ")
            )));
        }
        Ok(Self {
            namespaced: connection.with_namespace(names.first().map_or(DEFAULT_NAMESPACE, |it| it)),
            is_assumed: is_assumed && names.is_empty(),
            is_default: names.is_empty(),
        })
    }

    /// Returns `None` if the operator's Deployment does not exist.
    pub async fn read_flags(&self) -> Result<Option<OperatorFlags>, ClusterError> {
        let listed =
            list_valid::<Deployment>(self.namespaced.namespaced_api(), &by_name(OPERATOR_NAME))
                .await;
        let deployment = listed.map_err(ClusterError::wrap_api_error("find the operator"))?.pop();
        Ok(deployment.map(|deployment| {
            let pods = deployment.spec.and_then(|it| it.template.spec);
            let containers = pods.into_iter().flat_map(|it| it.containers);
            OperatorFlags(containers.flat_map(|it| it.args).flatten().collect())
        }))
    }
}

async fn list_webhook_namespaces(connection: &Connection) -> kube::Result<Vec<String>> {
    let (api, [name, _]) = (Api::all(connection.client.clone()), WEBHOOK_CONFIGURATIONS);
    let found: Vec<MutatingWebhookConfiguration> = list_valid(api, &by_name(name)).await?;
    let webhooks = found.into_iter().flat_map(|it| it.webhooks).flatten();
    Ok(sorted_unique(webhooks.filter_map(|it| Some(it.client_config.service?.namespace))))
}

async fn list_subject_namespaces(connection: &Connection) -> kube::Result<Vec<String>> {
    let api = Api::all(connection.client.clone());
    let found: Vec<ClusterRoleBinding> = list_valid(api, &by_name(OPERATOR_NAME)).await?;
    let subjects = found.into_iter().flat_map(|it| it.subjects).flatten();
    Ok(sorted_unique(subjects.filter_map(|it| it.namespace)))
}

impl OperatorFlags {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find_map(|it| it.strip_prefix(name)?.strip_prefix('='))
    }

    pub fn has_node_agents(&self) -> bool {
        self.get("--node-agents") == Some("enabled")
    }

    pub fn has_pair_keys(&self) -> bool {
        self.get("--pair-keys") == Some("enabled")
    }

    fn get_list(&self, name: &str) -> Vec<String> {
        let listed = self.get(name).into_iter();
        listed.flat_map(|names| names.split(',')).map(str::to_owned).collect()
    }

    pub fn group_namespaces(&self) -> Vec<String> {
        self.get_list("--group-namespace")
    }

    pub fn coverage(&self, operator_namespace: &str) -> Coverage {
        Coverage {
            namespaces: self.get_list("--protect-namespace"),
            except: self.get_list("--protect-except"),
            operator_namespace: operator_namespace.to_owned(),
        }
    }

    pub fn image_pull_secret(&self) -> Option<&str> {
        self.get("--image-pull-secret")
    }

    pub fn enrolment_port(&self) -> u16 {
        let port =
            self.get("--enrolment-listen").and_then(|it| it.rsplit(':').next()?.parse().ok());
        port.unwrap_or(DEFAULT_ENROLMENT_PORT)
    }
}

pub async fn scan_plugin_policies(connection: &Connection) -> Result<PluginPolicies, ClusterError> {
    let mut scan = Scan::default();
    while let Some(request) = scan.next_request() {
        match connection.client.request(request).await {
            Err(kube::Error::Api(status)) if scan.handle_error_status(status.code) => {}
            response => scan.handle_response(&response.map_err(ClusterError::wrap_api_error(
                "find the policies of the network plugin",
            ))?),
        }
    }
    Ok(scan.finish())
}
