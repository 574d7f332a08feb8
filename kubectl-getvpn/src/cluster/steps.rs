//! Names the steps of a migration for people.

use crds::v1alpha1::MigrationStep;

/// `is_removal` says that the steps are taken in reverse.
pub fn describe(step: MigrationStep, is_removal: bool) -> &'static str {
    match (step, is_removal) {
        (MigrationStep::InboundOnly, false) => "step 1 of 3: accepting encrypted",
        (MigrationStep::InboundOptional, false) => "step 2 of 3: sending encrypted",
        (_, false) => "step 3 of 3: refusing plaintext",
        (MigrationStep::InboundOnly, true) => "step 2 of 2: sending plaintext",
        (MigrationStep::InboundOptional, true) => "step 1 of 2: accepting plaintext",
        (_, true) => "about to accept plaintext",
    }
}
