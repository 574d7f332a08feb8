//! Decides how to poll the operator of a linked site, and what to make of its responses.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crds::link::Scope;
use crds::v1alpha1::LinkStatus;

use super::REASON_REFUSED;
use super::site_state::{Contact, Failure, POD_PORT, SiteRequest, SiteResponse, SiteState};

/// Time without a response after which a site's endpoints become the last resort.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(10);

/// One request, and where to send it.
#[derive(Debug)]
pub struct Poll {
    /// The other operator's pods. Reaching one shows that the pod networks are routed.
    pub pods: Vec<SocketAddr>,
    /// Used if no pod accepts a connection. Each is `IP:PORT` or `HOST:PORT`.
    pub addresses: Vec<String>,
    pub request: SiteRequest,
}

#[derive(Debug)]
pub struct Reply {
    /// Whether it came from one of [`Poll::pods`].
    pub is_from_pod: bool,
    /// `None` if the state has not changed.
    pub response: Option<SiteResponse>,
}

#[derive(Debug)]
pub struct Poller {
    contact: Contact,
    revision: String,
    /// The networks to which the state was limited.
    scope: Scope,
    responded_at: Instant,
    routed_at: Instant,
    /// Set for every other attempt while they fail, because another pod can have the address by now.
    skips_pods: bool,
}

impl Poller {
    pub fn new(now: Instant) -> Self {
        Self {
            contact: Contact::default(),
            revision: String::new(),
            scope: Scope::default(),
            responded_at: now,
            routed_at: now,
            skips_pods: false,
        }
    }

    pub fn next_poll(&mut self, link: &LinkStatus) -> Poll {
        let scope = super::scope(link);
        if scope != self.scope {
            // The other site must repeat what lay outside the earlier networks.
            self.revision.clear();
            if let Some(state) = &mut self.contact.state {
                Arc::make_mut(state).remove_foreign_items(&scope);
            }
            self.scope = scope;
        }
        let state = self.contact.state.iter().filter(|_| !self.skips_pods);
        let pods = state.flat_map(|state| &state.operators);
        Poll {
            pods: pods.map(|address| SocketAddr::new(*address, POD_PORT)).collect(),
            addresses: link.link.addresses.clone(),
            request: SiteRequest {
                from: link.site.name.clone(),
                to: link.link.name.clone(),
                revision: self.revision.clone(),
            },
        }
    }

    /// Returns the contact, once there is something to say. `remove_invalid_cas` returns whether it
    /// has removed any.
    pub fn handle_result(
        &mut self,
        link: &LinkStatus,
        result: Result<Reply, Failure>,
        remove_invalid_cas: impl FnOnce(&mut SiteState) -> bool,
        now: Instant,
    ) -> Option<&Contact> {
        let reply = match result {
            Ok(reply) => reply,
            Err(failure) => return self.handle_failure(failure, now),
        };
        self.responded_at = now;
        self.skips_pods = false;
        self.contact.failure = None;
        self.contact.declared_ca_bundle.clone_from(&link.link.ca_bundle);
        if let Some(SiteResponse { revision, mut state }) = reply.response {
            self.revision = revision;
            self.contact.had_foreign_items = state.as_mut().is_some_and(|state| {
                let had_foreign_addresses = state.remove_foreign_items(&self.scope);
                remove_invalid_cas(state) || had_foreign_addresses
            });
            self.contact.state = state.map(Arc::new);
        }
        // The pods of the other operator come and go, so one failure shows nothing.
        let has_pods = self.contact.state.as_ref().map(|state| !state.operators.is_empty());
        if reply.is_from_pod || has_pods == Some(false) {
            self.contact.is_routed = Some(true);
        }
        if reply.is_from_pod || has_pods != Some(true) || link.reason == REASON_REFUSED {
            self.routed_at = now;
        } else if now > self.routed_at + CONTACT_TIMEOUT {
            self.contact.is_routed = Some(false);
        }
        Some(&self.contact)
    }

    fn handle_failure(&mut self, failure: Failure, now: Instant) -> Option<&Contact> {
        self.routed_at = now;
        self.skips_pods = !self.skips_pods;
        if now <= self.responded_at + CONTACT_TIMEOUT {
            return None;
        }
        // Only an attempt without the pods shows what is at the declared addresses.
        if !self.skips_pods || self.contact.failure.is_none() {
            self.contact.failure = Some(failure);
        }
        Some(&self.contact)
    }
}
