//! Types for the problems that the `diagnose` command reports.

use serde::Serialize;

/// The urgency of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Severity {
    /// A problem that causes dropped or unencrypted traffic, now or in the near future.
    Error,
    /// A problem that is less severe than an error.
    Warning,
    /// An observation that may be intended. It does not affect the exit code.
    Note,
}

/// A problem and its remedy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Finding {
    pub severity: Severity,
    /// The affected object, as `KIND/NAME`.
    pub object: String,
    /// A stable identifier of the cause.
    pub reason: String,
    pub message: String,
    pub remedy: String,
}

impl Finding {
    pub fn is_problem(&self) -> bool {
        self.severity != Severity::Note
    }
}

/// A helper that records the problems found in one Kubernetes object.
pub(crate) struct FindingRecorder<'a> {
    object: String,
    findings: &'a mut Vec<Finding>,
}

impl<'a> FindingRecorder<'a> {
    pub(crate) fn new(kind: &str, name: &str, findings: &'a mut Vec<Finding>) -> Self {
        Self { object: format!("{kind}/{name}"), findings }
    }

    pub(crate) fn add(&mut self, severity: Severity, reason: &str, message: &str, remedy: &str) {
        self.findings.push(Finding {
            severity,
            object: self.object.clone(),
            reason: reason.to_owned(),
            message: message.to_owned(),
            remedy: remedy.to_owned(),
        });
    }

    pub(crate) fn add_error(&mut self, reason: &str, message: &str, remedy: &str) {
        self.add(Severity::Error, reason, message, remedy);
    }

    pub(crate) fn add_warning(&mut self, reason: &str, message: &str, remedy: &str) {
        self.add(Severity::Warning, reason, message, remedy);
    }

    /// Records that checks were skipped because `input` could not be parsed.
    pub(crate) fn add_parse_failure(&mut self, input: &str, error: &serde_json::Error) {
        let message =
            format!("cannot parse {input}, so the checks that need it were skipped: {error}");
        let remedy = "use the same release of this plugin as of the operator and the members; see `kubectl getvpn version`";
        self.add_warning("ParseFailed", &message, remedy);
    }
}
