//! Names the steps of a migration for people.

use crds::v1alpha1::MigrationStep;

pub fn describe(step: MigrationStep) -> &'static str {
    match step {
        MigrationStep::InboundOnly => "step 1 of 3: accepting encrypted",
        MigrationStep::InboundOptional => "step 2 of 3: sending encrypted",
        _ => "step 3 of 3: refusing plaintext",
    }
}

/// Replaces the step at the start of a `Migrated` condition's message with its description.
pub fn describe_in(message: &str) -> String {
    let described = message.split_once(": ").and_then(|(step, rest)| {
        let step = serde_json::from_value(step.into()).ok()?;
        Some(format!("{}; {rest}", describe(step)))
    });
    described.unwrap_or_else(|| message.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leading_step_is_described() {
        assert_eq!(
            describe_in("InboundOptional: waiting for: `web`"),
            "step 2 of 3: sending encrypted; waiting for: `web`"
        );
        assert_eq!(describe_in("pods: 2"), "pods: 2");
    }
}
