//! Decides which of a group's CAs issue and are trusted while one replaces another.
//!
//! Key servers trust a new CA within minutes, but a member learns of it only when it renews its
//! certificate. So members get certificates from the new CA first, and key servers last.

/// Time for the kubelet to update the key servers' Secret, and for them to reload it.
const PROPAGATION_SECONDS: u64 = 300;

/// When a group began to use a CA, and when that CA expires, in Unix seconds.
#[derive(Clone, Copy, Debug)]
pub struct CaPeriod {
    pub since: u64,
    pub not_after: u64,
    /// The end of its overlap, if the CA that replaced it is no longer listed. It issues nothing.
    pub trusted_until: Option<u64>,
}

/// Positions in a list of CAs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CaRoles {
    pub for_members: usize,
    pub for_key_servers: usize,
    /// The CAs to trust and to keep, oldest first. It is never empty.
    pub trusted: Vec<usize>,
}

/// Returns when the CA at `index` stops being trusted, or `None` for the newest.
pub fn overlap_end(cas: &[CaPeriod], index: usize, member_seconds: u64) -> Option<u64> {
    let last_use = cas.get(index + 1)?.since + member_seconds + 2 * PROPAGATION_SECONDS;
    let ca = cas[index];
    Some(ca.trusted_until.unwrap_or(last_use).min(ca.not_after))
}

/// `cas` is not empty, and starts with the oldest. Members renew after a third of their
/// certificate's lifetime, which is `member_seconds` unless the CA expires earlier.
pub fn assign_roles(cas: &[CaPeriod], member_seconds: u64, now: u64) -> CaRoles {
    let is_needed =
        |index: &usize| overlap_end(cas, *index, member_seconds).is_none_or(|end| now < end);
    // A switch waits for `delay`, or for one of `parts` of the time that the previous CA has left.
    let newest_after = |delay: u64, parts: u64| {
        let has_taken_over = |index: &usize| {
            let previous = cas[index - 1];
            let ca = cas[*index];
            let remaining = previous.not_after.saturating_sub(ca.since);
            previous.trusted_until.is_some() || now >= ca.since + delay.min(remaining / parts)
        };
        (1..cas.len()).rfind(has_taken_over).unwrap_or(0)
    };
    CaRoles {
        for_members: newest_after(PROPAGATION_SECONDS, 4),
        for_key_servers: newest_after(member_seconds, 2),
        trusted: (0..cas.len()).filter(is_needed).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEEK: u64 = 7 * 24 * 3600;
    const RENEWED: u64 = 10 * WEEK;

    /// Returns the roles `seconds` after a renewal, when the old CA had `remaining` seconds left.
    fn roles_after(seconds: u64, remaining: u64) -> (usize, usize, Vec<usize>) {
        let cas = [(0, RENEWED + remaining), (RENEWED, 2 * RENEWED)]
            .map(|(since, not_after)| CaPeriod { since, not_after, trusted_until: None });
        let roles = assign_roles(&cas, WEEK, RENEWED + seconds);
        (roles.for_members, roles.for_key_servers, roles.trusted)
    }

    #[test]
    fn a_new_ca_is_trusted_then_certifies_members_and_then_key_servers() {
        assert_eq!(roles_after(299, 4 * WEEK), (0, 0, vec![0, 1]));
        assert_eq!(roles_after(300, 4 * WEEK), (1, 0, vec![0, 1]));
        assert_eq!(roles_after(WEEK - 1, 4 * WEEK), (1, 0, vec![0, 1]));
        assert_eq!(roles_after(WEEK + 599, 4 * WEEK), (1, 1, vec![0, 1]));
        assert_eq!(roles_after(WEEK + 600, 4 * WEEK), (1, 1, vec![1]));
    }

    #[test]
    fn the_steps_end_before_the_old_ca_expires() {
        assert_eq!(roles_after(99, 400), (0, 0, vec![0, 1]));
        assert_eq!(roles_after(199, 400), (1, 0, vec![0, 1]));
        assert_eq!(roles_after(200, 400), (1, 1, vec![0, 1]));
        assert_eq!(roles_after(400, 400), (1, 1, vec![1]));
        assert_eq!(roles_after(0, 0), (1, 1, vec![1]));
        assert_eq!(roles_after(2 * RENEWED, 0), (1, 1, vec![1]));
    }
}
