//! Enrols a simulated pod with the operator, and registers it with a real key server.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use crds::enrolment::{ENROL, EnrolRequest, EnrolResponse};
use gikev2::crypto::TrustAnchors;
use gikev2::crypto::signature::PrivateKey;
use gikev2::exchange::authentication::{CertificateCredentials, Credentials};
use gikev2::exchange::proposal::KeyExchangeChoice;
use gm_sidecar_member::agent_channel::OperatorRequest;
use gm_sidecar_member::pod::operator::OperatorClient;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use runtime::pem;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::AbortHandle;

use super::objects::{SimulatedPod, retry};
use crate::load::member::{FleetContext, Member, MemberConfig, MemberEvent};

/// A registered member, which acknowledges rekeys until it is dropped.
pub(super) struct Registration {
    pub(super) group_id: u32,
    task: AbortHandle,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(super) async fn register(
    operator: &OperatorClient,
    pod: &SimulatedPod,
) -> Result<Registration> {
    let name = crds::pod::identity(&pod.name.name, &pod.name.namespace);
    let key = KeyPair::generate()?;
    let response = enrol(operator, pod, &name, &key).await?;
    let issued = response.certificates.first().context("no certificate")?;
    let parse = |text: &str| -> Result<Vec<Vec<u8>>> {
        let certificates = pem::parse_certificates(text.as_bytes(), "the enrolment")?;
        Ok(certificates.iter().map(|certificate| certificate.to_vec()).collect())
    };
    let credentials = Credentials::Certificate(CertificateCredentials {
        chain: parse(&issued.chain)?,
        signer: Arc::new(PrivateKey::from_pkcs8(key.serialized_der())?),
        trust_anchors: Arc::new(TrustAnchors::new(parse(&issued.trust)?)?),
    });
    let group = &response.configured.configuration["groups"][0];
    let servers: Vec<SocketAddr> = serde_json::from_value(group["keyServers"].clone())?;
    let group_id = serde_json::from_value(group["groupID"].clone())?;
    let config = MemberConfig {
        local: (Ipv4Addr::UNSPECIFIED, 0).into(),
        server: servers[pod.address.to_bits() as usize % servers.len()],
        name,
        credentials,
        key_exchange: KeyExchangeChoice::X25519MlKem768,
        group_id,
    };
    let (reports, mut events) = mpsc::unbounded_channel();
    let context =
        FleetContext { permits: Arc::new(Semaphore::new(1)), reports, counters: Arc::default() };
    let task = tokio::spawn(Member::new(config, context).await?.run()).abort_handle();
    match events.recv().await {
        Some(MemberEvent::Registered { .. }) => Ok(Registration { group_id, task }),
        other => bail!("{} is not registered: {other:?}", pod.name),
    }
}

async fn enrol(
    operator: &OperatorClient,
    pod: &SimulatedPod,
    identity: &str,
    key: &KeyPair,
) -> Result<EnrolResponse> {
    let mut parameters = CertificateParams::new(vec![identity.to_owned()])?;
    parameters.distinguished_name = DistinguishedName::new();
    let request = OperatorRequest {
        path: ENROL.to_owned(),
        body: serde_json::to_value(EnrolRequest {
            version: runtime::version::number().to_owned(),
            certificate_request: parameters.serialize_request(key)?.pem()?,
            group_ids: Vec::new(),
        })?,
        wait: Duration::ZERO,
        next_hops: Vec::new(),
    };
    let addresses = [pod.address.into()];
    let response =
        retry(|| async { Ok(operator.post_for_pod(&request, &pod.name, &addresses).await?) })
            .await?;
    Ok(serde_json::from_value(response.context("an empty enrolment")?)?)
}
