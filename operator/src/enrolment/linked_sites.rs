//! Serves this site's state to the operators of linked clusters.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use crds::v1alpha1::LinkStatus;
use operator_core::cluster::View;
use operator_core::cluster::links::{build_site_state, list_accepted};
use operator_core::link::site_state::{
    POLL_TIMEOUT, SiteRequest, SiteResponse, SiteState, UNKNOWN_SITE,
};
use operator_core::objects::fingerprint;
use runtime::https::HttpClientInfo;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::UnixTime;

use super::{EnrolmentError, EnrolmentState};
use crate::links::parse_peer_cas;

pub(super) async fn serve_state(
    State(enrolment): State<EnrolmentState>,
    Extension(client): Extension<HttpClientInfo>,
    Json(request): Json<SiteRequest>,
) -> Result<Response, EnrolmentError> {
    let index = &enrolment.context.cache.index;
    let next = async {
        loop {
            let (state, reads) = index.track(|view| build_state(view, &client, &request));
            let mut state = state?;
            if let Some(state) = &mut state {
                state.ca_bundle.clone_from(&enrolment.identity.borrow().ca_bundle);
            }
            let revision = fingerprint::hash_hex(&state);
            if revision != request.revision {
                return Ok(Json(SiteResponse { revision, state }).into_response());
            }
            index.changed(reads).await;
        }
    };
    let response = tokio::time::timeout(POLL_TIMEOUT, next).await;
    response.unwrap_or_else(|_| Ok(StatusCode::NO_CONTENT.into_response()))
}

fn build_state(
    view: &View<'_>,
    client: &HttpClientInfo,
    request: &SiteRequest,
) -> Result<Option<SiteState>, EnrolmentError> {
    // The caller would take a missing link for a removed one.
    if !view.is_listed(&view.options().namespace) {
        return Err(EnrolmentError::service_unavailable("the operator is starting"));
    }
    let mut links = list_accepted(view).into_iter();
    let found =
        links.find(|(_, link)| link.site.name == request.to && link.link.name == request.from);
    let Some((group, link)) = found else {
        return Ok(None);
    };
    verify_client(link, client).map_err(|error| {
        let message = format!("the link's `caBundle` does not certify the caller: {error}");
        EnrolmentError::forbidden(UNKNOWN_SITE, message)
    })?;
    Ok(Some(build_site_state(view, group, link)))
}

/// The handshake has shown only that the client holds the key of its certificate.
fn verify_client(link: &LinkStatus, client: &HttpClientInfo) -> anyhow::Result<()> {
    let certificate =
        client.certificate.as_deref().ok_or(rustls::Error::NoCertificatesPresented)?;
    let roots = Arc::new(runtime::tls::build_root_store(parse_peer_cas(link)?)?);
    let verifier =
        WebPkiClientVerifier::builder_with_provider(roots, runtime::tls::crypto_provider());
    verifier.build()?.verify_client_cert(certificate, &[], UnixTime::now())?;
    Ok(())
}
