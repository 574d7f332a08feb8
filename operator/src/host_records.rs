//! The two records of a host that has joined: a Secret with the hash of its bearer token, and a
//! finalizer on its GroupMember.

use crds::host::HostName;
use crds::v1alpha1::GroupMember;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, PostParams};
use kube::{Api, ResourceExt};
use operator_core::objects::labels;
use operator_core::resources::host;

use crate::ca::read_secret_entry;
use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::kube_requests;

const SECRET_TYPE: &str = "getvpn.dev/host";
const HASH_ENTRY: &str = "sha256";

fn secrets(context: &Context) -> Api<Secret> {
    Api::namespaced(context.client.clone(), &context.arguments.namespace)
}

/// Returns the hash of the bearer token that is bound to `host`.
pub(crate) async fn read_binding(
    context: &Context,
    host: &HostName,
) -> kube::Result<Option<String>> {
    let secret = secrets(context).get_opt(&host::secret_name(host)).await?;
    Ok(secret.map(|it| {
        read_secret_entry(&it, HASH_ENTRY)
            .unwrap_or_default()
            .to_string()
    }))
}

/// Binds `hash` unless another is bound, and returns the one that is. The API server creates an
/// object only once, which settles a race between replicas.
pub(crate) async fn bind(
    context: &Context,
    host: &HostName,
    hash: &str,
) -> kube::Result<Option<String>> {
    let mut secret = Secret {
        type_: Some(SECRET_TYPE.to_owned()),
        immutable: Some(true),
        data: Some([(HASH_ENTRY.to_owned(), ByteString(hash.into()))].into()),
        ..Secret::default()
    };
    secret.metadata.name = Some(host::secret_name(host));
    secret.metadata.labels = Some(labels::for_operator());
    match secrets(context)
        .create(&PostParams::default(), &secret)
        .await
    {
        Err(kube::Error::Api(status)) if status.code == 409 => read_binding(context, host).await,
        created => created.map(|_| Some(hash.to_owned())),
    }
}

/// Records that `host` must be evicted one day. Call this before it gets a certificate.
pub(crate) async fn add_finalizer(
    context: &Context,
    member: &GroupMember,
    host: &HostName,
) -> kube::Result<()> {
    let (existing, own) = (member.finalizers(), host::finalizer(host));
    if existing.contains(&own) {
        return Ok(());
    }
    kube_requests::set_finalizers(&context.client, member, [existing, &[own]].concat()).await
}

/// Deletes the records of the [`host::retired_names`], which can no longer register.
pub(crate) async fn forget_retired(context: &Context, member: &GroupMember) -> Result<(), Error> {
    let forget = async {
        let mut finalizers = member.finalizers().to_vec();
        for name in host::retired_names(member) {
            let secret = host::secret_name(&name);
            kube_requests::delete(&secrets(context), &secret, None, DeleteParams::default())
                .await?;
            finalizers.retain(|it| *it != host::finalizer(&name));
        }
        if finalizers == member.finalizers() {
            return Ok(());
        }
        match kube_requests::set_finalizers(&context.client, member, finalizers).await {
            // The next reconciliation sees the changed object.
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
            result => result,
        }
    };
    forget
        .await
        .api_context(|| format!("remove the records of host {}", member.name_any()))
}
