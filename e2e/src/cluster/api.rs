//! An API server client for the most frequent test operations. It avoids starting kubectl, which
//! takes about 150 ms of CPU time.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{
    ApiResource, AttachParams, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams,
    PostParams,
};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::runtime::Runtime;

use e2e_cluster::paths::ClusterPaths;

const READ_TIMEOUT: Duration = Duration::from_secs(300);

/// API group, version and name of the kinds that tests read.
const KINDS: [(&str, &str, &str); 21] = [
    ("", "v1", "ConfigMap"),
    ("", "v1", "Event"),
    ("", "v1", "LimitRange"),
    ("", "v1", "Namespace"),
    ("", "v1", "Node"),
    ("", "v1", "PersistentVolumeClaim"),
    ("", "v1", "Pod"),
    ("", "v1", "ResourceQuota"),
    ("", "v1", "Secret"),
    ("", "v1", "Service"),
    ("", "v1", "ServiceAccount"),
    ("apiextensions.k8s.io", "v1", "CustomResourceDefinition"),
    ("apps", "v1", "DaemonSet"),
    ("apps", "v1", "Deployment"),
    ("apps", "v1", "StatefulSet"),
    ("authorization.k8s.io", "v1", "SubjectAccessReview"),
    ("batch", "v1", "Job"),
    ("certificates.k8s.io", "v1", "CertificateSigningRequest"),
    ("getvpn.dev", "v1alpha1", "GetVpnGroup"),
    ("getvpn.dev", "v1alpha1", "GroupMember"),
    ("networking.k8s.io", "v1", "NetworkPolicy"),
];

pub(super) struct ApiClient {
    pub(super) client: Client,
    pub(super) runtime: Runtime,
}

impl ApiClient {
    pub(super) fn new(paths: &ClusterPaths) -> Result<Self> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let kubeconfig = Kubeconfig::read_from(paths.kubeconfig())?;
        let client = runtime.block_on(async {
            let options = KubeConfigOptions::default();
            let mut config = Config::from_custom_kubeconfig(kubeconfig, &options).await?;
            config.proxy_url = None;
            config.read_timeout = Some(READ_TIMEOUT);
            anyhow::Ok(Client::try_from(config)?)
        })?;
        Ok(Self { client, runtime })
    }

    /// Returns an object or a list. Takes `kubectl get` arguments:
    /// `[-n NAMESPACE] KIND [NAME] [-l SELECTOR] [--field-selector=SELECTOR]`, also with `KIND/NAME`.
    pub(super) fn get(&self, arguments: &[&str]) -> Result<Value> {
        let mut namespace = None;
        let mut words = Vec::new();
        let mut list = ListParams::default();
        let mut rest = arguments.iter().copied();
        while let Some(argument) = rest.next() {
            match (argument, argument.strip_prefix("--field-selector=")) {
                ("-n", _) => namespace = rest.next(),
                ("-l", _) => list.label_selector = rest.next().map(str::to_owned),
                (_, Some(fields)) => list.field_selector = Some(fields.to_owned()),
                _ => words.extend(argument.splitn(2, '/')),
            }
        }
        self.runtime.block_on(async {
            Ok(match words[..] {
                [kind] => json!(self.api(namespace, kind)?.list(&list).await?),
                [kind, name] => json!(self.api(namespace, kind)?.get(name).await?),
                _ => bail!("unsupported arguments {arguments:?}"),
            })
        })
    }

    /// Applies an object with server-side apply, rejecting unknown fields.
    pub(super) fn apply(&self, namespace: &str, object: &Value) -> Result<()> {
        let api = self.api(Some(namespace), kind_of(object))?;
        let name = object["metadata"]["name"].as_str().context("object has no metadata.name")?;
        let params = PatchParams::apply("getvpn-tests").force().validation_strict();
        self.runtime.block_on(api.patch(name, &params, &Patch::Apply(object)))?;
        Ok(())
    }

    /// Creates a cluster-scoped object and returns the response.
    pub(super) fn create(&self, object: &Value) -> Result<Value> {
        let api = self.api(None, kind_of(object))?;
        let object = serde_json::from_value(object.clone())?;
        let params = PostParams::default();
        Ok(json!(self.runtime.block_on(api.create(&params, &object))?))
    }

    /// Runs a command in a container and returns its stdout.
    pub(super) fn exec(
        &self,
        namespace: &str,
        pod: &str,
        container: &str,
        command: &[&str],
    ) -> Result<String> {
        let pods = Api::<Pod>::namespaced(self.client.clone(), namespace);
        let params = AttachParams::default().container(container);
        self.runtime.block_on(async {
            let mut process = pods.exec(pod, command.iter().copied(), &params).await?;
            let status = process.take_status().context("exec session has no status channel")?;
            let (output, errors, status) =
                tokio::join!(read(process.stdout()), read(process.stderr()), status);
            let status = status.context("the connection closed before the command exited")?;
            ensure!(
                status.status.as_deref() == Some("Success"),
                "{} in {pod}: {}: {}",
                command.join(" "),
                status.message.unwrap_or_default(),
                errors?.trim()
            );
            output
        })
    }

    /// Returns a dynamic API for `kind`, which is a case-insensitive kind or its lowercase plural.
    fn api(&self, namespace: Option<&str>, kind: &str) -> Result<Api<DynamicObject>> {
        let resource = KINDS
            .iter()
            .map(|(group, version, kind)| GroupVersionKind::gvk(group, version, kind))
            .map(|kind| ApiResource::from_gvk(&kind))
            .find(|known| known.kind.eq_ignore_ascii_case(kind) || known.plural == kind)
            .with_context(|| format!("add the kind `{kind}` to `KINDS` in {}", file!()))?;
        Ok(match namespace {
            Some(namespace) => Api::namespaced_with(self.client.clone(), namespace, &resource),
            None => Api::all_with(self.client.clone(), &resource),
        })
    }
}

pub(super) fn kind_of(object: &Value) -> &str {
    object["kind"].as_str().unwrap_or_default()
}

async fn read(stream: Option<impl AsyncRead + Unpin>) -> Result<String> {
    let mut text = String::new();
    let mut stream = stream.context("exec output stream is not attached")?;
    stream.read_to_string(&mut text).await?;
    Ok(text)
}
