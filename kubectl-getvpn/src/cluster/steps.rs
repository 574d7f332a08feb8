//! Names the steps of a migration for people.

use crds::v1alpha1::{MigrationStatus, MigrationStep};

pub fn describe(step: MigrationStep) -> &'static str {
    match step {
        MigrationStep::InboundOnly => "step 1 of 3: accepting encrypted",
        MigrationStep::InboundOptional => "step 2 of 3: sending encrypted",
        _ => "step 3 of 3: refusing plaintext",
    }
}

/// Describes the step of a running migration, and what it waits for.
pub fn describe_progress(status: &MigrationStatus) -> String {
    format!("{}; {}", describe(status.step), operator_core::migration::describe_wait(status))
}
