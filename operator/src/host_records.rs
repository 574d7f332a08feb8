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

/// Returns the name of the Secret that has the hash while [`rebind`] replaces the immutable one.
fn interim_secret_name(host: &HostName) -> String {
    format!("{}-next", host::secret_name(host))
}

fn read_hash(secret: &Secret) -> String {
    let hash = read_secret_entry(secret, HASH_ENTRY);
    hash.unwrap_or_default().to_string()
}

/// Returns the hash of the bearer token that is bound to `host`.
pub(crate) async fn read_binding(
    context: &Context,
    host: &HostName,
) -> kube::Result<Option<String>> {
    let name = host::secret_name(host);
    // A replacement may finish between the first two requests.
    for name in [&name, &interim_secret_name(host), &name] {
        if let Some(secret) = secrets(context).get_opt(name).await? {
            return Ok(Some(read_hash(&secret)));
        }
    }
    Ok(None)
}

/// Returns `false` if the Secret exists.
async fn create_secret(context: &Context, name: String, hash: &str) -> kube::Result<bool> {
    let mut secret = Secret {
        type_: Some(SECRET_TYPE.to_owned()),
        immutable: Some(true),
        data: Some([(HASH_ENTRY.to_owned(), ByteString(hash.into()))].into()),
        ..Secret::default()
    };
    secret.metadata.name = Some(name);
    secret.metadata.labels = Some(labels::for_operator());
    match secrets(context).create(&PostParams::default(), &secret).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(false),
        created => created.map(|_| true),
    }
}

async fn delete_secret(context: &Context, name: &str, uid: Option<String>) -> kube::Result<()> {
    kube_requests::delete(&secrets(context), name, uid, DeleteParams::default()).await
}

/// Binds `hash` unless another is bound, and returns the one that is. The API server creates an
/// object only once, which settles a race between replicas.
pub(crate) async fn bind(
    context: &Context,
    host: &HostName,
    hash: &str,
) -> kube::Result<Option<String>> {
    if create_secret(context, host::secret_name(host), hash).await? {
        Ok(Some(hash.to_owned()))
    } else {
        read_binding(context, host).await
    }
}

/// Binds `new` if `old` is bound, and returns the hash that is bound afterwards. One of the two
/// stays bound if this is interrupted, and a repetition finishes it.
pub(crate) async fn rebind(
    context: &Context,
    host: &HostName,
    old: &str,
    new: &str,
) -> kube::Result<Option<String>> {
    let name = host::secret_name(host);
    let interim = interim_secret_name(host);
    let current = secrets(context).get_opt(&name).await?;
    if let Some(current) = current.filter(|secret| read_hash(secret) == old) {
        delete_secret(context, &interim, None).await?;
        create_secret(context, interim.clone(), new).await?;
        delete_secret(context, &name, current.uid()).await?;
    }
    let mut bound = read_binding(context, host).await?;
    if bound.as_deref() == Some(new) {
        bound = bind(context, host, new).await?;
        delete_secret(context, &interim, None).await?;
    }
    Ok(bound)
}

/// Records that `host` must be evicted one day. Call this before it gets a certificate.
pub(crate) async fn add_finalizer(
    context: &Context,
    member: &GroupMember,
    host: &HostName,
) -> kube::Result<()> {
    let existing = member.finalizers();
    let own = host::finalizer(host);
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
            delete_secret(context, &interim_secret_name(&name), None).await?;
            delete_secret(context, &host::secret_name(&name), None).await?;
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
    forget.await.api_context(|| format!("remove the records of host {}", member.name_any()))
}
