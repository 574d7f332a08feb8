//! Builds the configuration of a pod or a host, and waits for it to change.

use crds::announcements::{AnnouncementStep, SUPPORTS_ANNOUNCEMENTS};
use crds::enrolment::{MemberReport, WatchResponse};
use crds::node_member::PodName;
use operator_core::cluster::configuration::{self, Configuration, ConfigurationError};
use operator_core::cluster::{ReportSource, View};
use runtime::clock;
use tokio::sync::{Mutex, Semaphore, SemaphorePermit};

use super::caller::AuthenticatedPod;
use super::host_caller::AuthenticatedHost;
use super::{EnrolmentError, EnrolmentState, log_and_count_request};
use crate::context::Context;

/// Number of addresses from which a configuration waits for [`ADDRESSES_IN_FLIGHT`].
const MIN_LARGE_CONFIGURATION: usize = 100;
/// As JSON, they take about 10 MB.
const MAX_ADDRESSES_IN_FLIGHT: usize = 400_000;

/// Bounds the memory for the configurations that are on their way. Members of earlier releases get
/// their peers as addresses, so one new pod can change the configurations of all.
static ADDRESSES_IN_FLIGHT: Semaphore = Semaphore::const_new(MAX_ADDRESSES_IN_FLIGHT);

/// Lets one such member's configuration be built at a time. Thousands of runnable builds would keep
/// the feed and the renewal of the Lease from their turns.
static BUILD_WITH_ADDRESSES: Mutex<()> = Mutex::const_new(());

/// Hold this until the configuration has been sent. It is `None` for a small one.
pub(super) type Reservation = Option<SemaphorePermit<'static>>;

async fn reserve(address_count: usize) -> Reservation {
    if address_count < MIN_LARGE_CONFIGURATION {
        return None;
    }
    // One tenant's member must not take it all.
    let count = u32::try_from(address_count.min(MAX_ADDRESSES_IN_FLIGHT / 8)).ok()?;
    ADDRESSES_IN_FLIGHT.acquire_many(count).await.ok()
}

impl From<ConfigurationError> for EnrolmentError {
    fn from(error: ConfigurationError) -> Self {
        match error {
            ConfigurationError::NotReady(reason) => Self::service_unavailable(reason.to_string()),
            ConfigurationError::NotSelected(message) => Self::forbidden("NotSelected", message),
        }
    }
}

/// Refuses a member that would accept every flow which the network's opening lets through, or send
/// plaintext to a linked cluster.
pub(super) fn check_support(
    configuration: &Configuration,
    headers: &axum::http::HeaderMap,
) -> Result<(), EnrolmentError> {
    let feed = configuration.response.feed.as_ref();
    let step = feed.and_then(|settings| Some(settings.announcements.as_ref()?.step));
    if step > Some(AnnouncementStep::Listening) && !headers.contains_key(SUPPORTS_ANNOUNCEMENTS) {
        let message = "this member is too old for the group's `flowAnnouncements`; upgrade it";
        return Err(EnrolmentError::forbidden("MemberTooOld", message));
    }
    if !configuration.links.is_empty() && !headers.contains_key(crds::link::SUPPORTS_LINKS) {
        let message = "this member is too old for the group's `links`; upgrade it";
        return Err(EnrolmentError::forbidden("MemberTooOld", message));
    }
    Ok(())
}

pub(super) fn record_report(
    context: &Context,
    member: &PodName,
    report: &MemberReport,
    source: ReportSource,
) {
    context
        .cache
        .index
        .update(|index| index.record_report(member, report.clone(), source, clock::now()));
}

/// `current_group_ids` lists the groups in the pod's existing configuration.
pub(super) fn build_for_pod(
    enrolment: &EnrolmentState,
    caller: &AuthenticatedPod,
    current_group_ids: &[u32],
) -> Result<Configuration, EnrolmentError> {
    Ok(enrolment
        .context
        .cache
        .index
        .read(|view| build_and_report(enrolment, view, caller, current_group_ids))?)
}

fn build_and_report(
    enrolment: &EnrolmentState,
    view: &View<'_>,
    caller: &AuthenticatedPod,
    current_group_ids: &[u32],
) -> Result<Configuration, ConfigurationError> {
    let built = configuration::build_for_pod(view, &caller.request, current_group_ids)?;
    if let Some(error) = &built.policies_too_large {
        enrolment.pod_events.report_large_policies(
            &enrolment.context.events,
            caller,
            error.to_string(),
        );
    }
    Ok(built)
}

/// Waits until a pod's configuration differs from `revision`. While there is none, the pod
/// continues with its current one.
pub(super) async fn next_for_pod(
    enrolment: &EnrolmentState,
    mut caller: AuthenticatedPod,
    revision: &str,
    report: &MemberReport,
) -> Result<(WatchResponse, Reservation), EnrolmentError> {
    let context = &enrolment.context;
    enrolment.pod_events.report_missing_keys(&context.events, &caller, report);
    let group_ids = report.group_ids();
    let mut address_count = 0;
    loop {
        let reservation = reserve(address_count).await;
        let mut turn = None;
        if !caller.request.supports_peer_lists {
            turn = Some(BUILD_WITH_ADDRESSES.lock().await);
            tokio::task::yield_now().await;
        }
        let (built, reads) = context.cache.index.track(|view| {
            caller.request.reload(view);
            build_and_report(enrolment, view, &caller, &group_ids)
        });
        drop(turn);
        address_count = built.as_ref().map_or(0, |built| built.address_count);
        let may_send = reservation.is_some() || address_count < MIN_LARGE_CONFIGURATION;
        // Moving the result out of `built` frees it before the long wait.
        match built.map(|built| built.response) {
            Ok(response) if response.matches_revision(revision) => {}
            Ok(response) if may_send => return Ok((response, reservation)),
            Ok(_) => continue,
            Err(ConfigurationError::NotReady(_)) => {}
            Err(error) => {
                let rejection = error.into();
                log_and_count_request(enrolment, "watch", Some(&caller.key), Some(&rejection));
                return Err(rejection);
            }
        }
        drop(reservation);
        context.cache.index.changed(reads).await;
    }
}

pub(super) fn build_for_host(
    context: &Context,
    host: &AuthenticatedHost,
) -> Result<Configuration, EnrolmentError> {
    let built = context.cache.index.read(|view| configuration::build_for_host(view, &host.name));
    Ok(built.map_err(ConfigurationError::from)?)
}

/// Waits until a host's configuration differs from `revision`.
pub(super) async fn next_for_host(
    context: &Context,
    host: &AuthenticatedHost,
    revision: &str,
) -> Result<WatchResponse, EnrolmentError> {
    loop {
        host.member(context)?;
        let (built, reads) =
            context.cache.index.track(|view| configuration::build_for_host(view, &host.name));
        if let Ok(response) = built.map(|built| built.response)
            && !response.matches_revision(revision)
        {
            return Ok(response);
        }
        context.cache.index.changed(reads).await;
    }
}
