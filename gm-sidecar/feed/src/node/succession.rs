//! Decides how long a terminated node agent keeps its members for its replacement.
//!
//! Kubernetes deletes an agent before its replacement is ready if a user asks for that, or if the
//! agent counts as unready during a rollout, as it does after its node was not ready.

use std::time::{Duration, Instant};

/// How long an agent waits without a sign of a replacement. After an outage of the API server, the
/// scheduler can need a minute to see the new pod, and the node may still have to pull its image.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// The previous agent, if there is one, is still in charge of the node.
    #[default]
    Successor,
    InCharge,
    /// A replacement is in charge, and takes the members over one by one.
    Replaced,
}

#[derive(Debug, Default)]
pub struct Succession {
    pub role: Role,
    expected_until: Option<Instant>,
}

impl Succession {
    /// Records that this agent was terminated, or that a replacement is preparing to take over.
    pub fn expect_replacement(&mut self, now: Instant) {
        self.expected_until = Some(now + REPLACEMENT_TIMEOUT);
    }

    pub fn should_drain(&self, now: Instant) -> bool {
        match self.role {
            Role::Successor => false,
            Role::InCharge => self.expected_until.is_some_and(|until| now < until),
            Role::Replaced => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_drains_while_a_replacement_shows_up() {
        let mut succession = Succession::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        succession.expect_replacement(start);
        assert!(!succession.should_drain(start), "the previous agent restarts its members");
        succession.role = Role::InCharge;
        assert!(succession.should_drain(at(119)) && !succession.should_drain(at(120)));
        succession.expect_replacement(at(20));
        assert!(succession.should_drain(at(139)) && !succession.should_drain(at(140)));
        succession.role = Role::Replaced;
        assert!(succession.should_drain(at(500)));
    }
}
