//! The annotation that shares a Service with linked clusters.

use std::fmt;

use crds::services::ServiceProtocol;
use k8s_openapi::api::core::v1::Service;

use crate::objects::labels;

/// Annotation of a Service: `All`, `PreferLocal` or `None`.
pub const SITES_ANNOTATION: &str = "getvpn.dev/sites";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sites {
    All,
    PreferLocal,
}

impl Sites {
    /// Returns whether the annotation says on purpose that the Service is not shared.
    pub(crate) fn is_disabled(service: &Service) -> bool {
        let value = labels::annotation(&service.metadata, SITES_ANNOTATION).map(str::trim);
        value.is_some_and(|value| value.is_empty() || value.eq_ignore_ascii_case("None"))
    }

    pub(crate) fn parse(service: &Service) -> Option<Self> {
        let value = labels::annotation(&service.metadata, SITES_ANNOTATION)?.trim();
        let mut all = [("All", Self::All), ("PreferLocal", Self::PreferLocal)].into_iter();
        all.find_map(|(name, sites)| name.eq_ignore_ascii_case(value).then_some(sites))
    }
}

/// What identifies a Service port in all sites.
#[derive(Clone, Debug)]
pub struct SharedPort {
    /// `NAMESPACE/NAME`.
    pub service: String,
    pub protocol: ServiceProtocol,
    pub port: u16,
}

impl fmt::Display for SharedPort {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = format!("{:?}", self.protocol).to_uppercase();
        write!(formatter, "{}:{}/{protocol}", self.service, self.port)
    }
}
