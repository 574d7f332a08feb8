//! Which writes of a status must fail if they are based on an outdated object.

use serde_json::Value;

/// Returns whether replacing the status `current` with `next` needs a `resourceVersion`.
///
/// The status is the only record of a migration's step, of the namespaces that have encrypted, and
/// of evictions that the key servers have lost. A stale write must not undo those.
pub fn needs_precondition(current: &Value, next: &Value) -> bool {
    let changes = |field: &str| current[field] != next[field];
    ["migration", "leaving", "links", "evicted"].into_iter().any(changes)
        || ["host", "links", "encryptedNamespaces"].into_iter().any(|field| !next[field].is_null())
        || !next["migration"]["from"].is_null()
}
