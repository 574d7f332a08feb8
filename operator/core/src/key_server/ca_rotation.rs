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
}

/// Positions in a list of CAs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CaRoles {
    pub for_members: usize,
    pub for_key_servers: usize,
    /// The CAs to trust and to keep, oldest first. It is never empty.
    pub trusted: Vec<usize>,
}

/// `cas` is not empty, and starts with the oldest. Members renew after a third of their
/// certificate's lifetime, which is `member_seconds` unless the CA expires earlier.
pub fn assign_roles(cas: &[CaPeriod], member_seconds: u64, now: u64) -> CaRoles {
    let is_needed = |index: &usize| {
        cas.get(index + 1).is_none_or(|next| {
            let last_use = next.since + member_seconds + 2 * PROPAGATION_SECONDS;
            now < last_use.min(cas[*index].not_after)
        })
    };
    let trusted = Vec::from_iter((0..cas.len()).filter(is_needed));
    // A switch waits for `delay`, or for one of `parts` of the time that the previous CA has left.
    let newest_after = |delay: u64, parts: u64| {
        let has_waited = |pair: &&[usize]| {
            let (previous, ca) = (cas[pair[0]], cas[pair[1]]);
            now >= ca.since + delay.min(previous.not_after.saturating_sub(ca.since) / parts)
        };
        (trusted.windows(2).rfind(has_waited)).map_or(trusted[0], |pair| pair[1])
    };
    CaRoles {
        for_members: newest_after(PROPAGATION_SECONDS, 4),
        for_key_servers: newest_after(member_seconds, 2),
        trusted,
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
            .map(|(since, not_after)| CaPeriod { since, not_after });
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
