//! The names of the condition and the problems of `outgoingPlaintext`.

/// Condition type: every pod sends plaintext only under an exception.
pub const CONDITION_PLAINTEXT_FORBIDDEN: &str = "PlaintextForbidden";
/// The limit waits for flows that it would drop.
pub const REASON_PLAINTEXT_IN_USE: &str = "PlaintextInUse";
pub const REASON_MEMBER_TOO_OLD: &str = "MemberTooOld";
/// The limit waits for something that needs no decision.
pub const REASON_REHEARSING: &str = "Rehearsing";
