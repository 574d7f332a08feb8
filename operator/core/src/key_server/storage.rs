//! Expands the key servers' persistent volumes.
//!
//! The operator first resizes the PersistentVolumeClaims. It then recreates the StatefulSet,
//! because `volumeClaimTemplates` is immutable. The pods keep running.

use super::observed_state::ObservedStatefulSet;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedVolumeClaim {
    pub name: String,
    pub requested: String,
    /// The claim's actual capacity, or `None` while the claim is unbound.
    pub capacity: Option<String>,
}

/// The next step in expanding the key servers' volumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeExpansionStep {
    /// All claims and the StatefulSet's claim template request at least the desired size.
    Done,
    /// Volume expansion must wait. A PersistentVolumeClaim is still unbound, or the StatefulSet is
    /// still being deleted.
    Wait,
    /// The PersistentVolumeClaims with these names must be expanded.
    Expand(Vec<String>),
    /// The StatefulSet must be deleted, orphaning its pods, and then recreated.
    Recreate,
}

pub fn next_expansion_step(
    size: &str,
    claims: &[ObservedVolumeClaim],
    set: Option<&ObservedStatefulSet>,
) -> VolumeExpansionStep {
    let needs_expansion =
        |current: &str| match (parse_milli_quantity(size), parse_milli_quantity(current)) {
            (Some(size), Some(current)) => size > current,
            _ => false,
        };
    let (undersized, unbound): (Vec<&ObservedVolumeClaim>, Vec<&ObservedVolumeClaim>) = claims
        .iter()
        .filter(|claim| needs_expansion(&claim.requested))
        .partition(|claim| claim.capacity.is_some());
    if !undersized.is_empty() {
        let names = undersized.iter().map(|claim| claim.name.clone());
        return VolumeExpansionStep::Expand(names.collect());
    }
    if !unbound.is_empty() {
        // Wait until the PersistentVolumeClaims are bound. The API server does not allow resizing
        // an unbound claim.
        return VolumeExpansionStep::Wait;
    }
    match set {
        Some(set) if set.storage_size.as_deref().is_some_and(needs_expansion) => {
            if set.deleting {
                VolumeExpansionStep::Wait
            } else {
                VolumeExpansionStep::Recreate
            }
        }
        _ => VolumeExpansionStep::Done,
    }
}

/// Returns the names of the claims whose capacity is still below `size`.
pub fn find_undersized_claims<'a>(
    size: &'a str,
    claims: &'a [ObservedVolumeClaim],
) -> impl Iterator<Item = &'a str> {
    claims
        .iter()
        .filter(move |claim| {
            let capacity = claim.capacity.as_deref().and_then(parse_milli_quantity);
            capacity.is_some() && capacity < parse_milli_quantity(size)
        })
        .map(|claim| claim.name.as_str())
}

/// Parses a Kubernetes quantity into milli-units, rounding up. Returns `None` if `text` is invalid.
fn parse_milli_quantity(text: &str) -> Option<u128> {
    let end =
        text.find(|letter: char| !letter.is_ascii_digit() && letter != '.').unwrap_or(text.len());
    let (digits, suffix) = text.split_at_checked(end)?;
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let thousandths: u128 = match suffix {
        "" => 1000,
        "m" => 1,
        "k" => 1_000 * 1000,
        "M" => 1_000_000 * 1000,
        "G" => 1_000_000_000 * 1000,
        "T" => 1_000_000_000_000 * 1000,
        "P" => 1_000_000_000_000_000 * 1000,
        "E" => 1_000_000_000_000_000_000 * 1000,
        "Ki" => (1 << 10) * 1000,
        "Mi" => (1 << 20) * 1000,
        "Gi" => (1 << 30) * 1000,
        "Ti" => (1 << 40) * 1000,
        "Pi" => (1 << 50) * 1000,
        "Ei" => (1 << 60) * 1000,
        _ => {
            let exponent: u32 = suffix.strip_prefix(['e', 'E'])?.parse().ok()?;
            10_u128.checked_pow(exponent)?.checked_mul(1000)?
        }
    };
    let mut total = whole.parse::<u128>().ok()?.checked_mul(thousandths)?;
    if !fraction.is_empty() {
        let scale = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
        let part = fraction.parse::<u128>().ok()?.checked_mul(thousandths)?;
        total = total.checked_add(part.div_ceil(scale))?;
    }
    Some(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(name: &str, requested: &str, capacity: &str) -> ObservedVolumeClaim {
        ObservedVolumeClaim {
            name: name.to_owned(),
            requested: requested.to_owned(),
            capacity: Some(capacity.to_owned()),
        }
    }

    fn stateful_set(size: &str) -> ObservedStatefulSet {
        ObservedStatefulSet {
            storage_size: Some(size.to_owned()),
            ..ObservedStatefulSet::default()
        }
    }

    #[test]
    fn expands_claims_before_recreating_stateful_set() {
        let small = [claim("a", "1Gi", "1Gi"), claim("b", "2Gi", "1Gi")];
        assert_eq!(
            next_expansion_step("2Gi", &small, Some(&stateful_set("1Gi"))),
            VolumeExpansionStep::Expand(vec!["a".to_owned()])
        );
        let grown = [claim("a", "2Gi", "1Gi"), claim("b", "2Gi", "2Gi")];
        assert_eq!(
            next_expansion_step("2Gi", &grown, Some(&stateful_set("1Gi"))),
            VolumeExpansionStep::Recreate
        );
        assert_eq!(find_undersized_claims("2Gi", &grown).collect::<Vec<_>>(), ["a"]);
        assert_eq!(
            next_expansion_step("2Gi", &grown, Some(&stateful_set("2Gi"))),
            VolumeExpansionStep::Done
        );
        assert_eq!(next_expansion_step("2Gi", &[], None), VolumeExpansionStep::Done);
    }

    #[test]
    fn waits_for_unbound_claim_while_expanding_others() {
        let unbound = ObservedVolumeClaim { capacity: None, ..claim("b", "1Gi", "1Gi") };
        let small = [claim("a", "1Gi", "1Gi"), unbound.clone()];
        assert_eq!(
            next_expansion_step("2Gi", &small, Some(&stateful_set("1Gi"))),
            VolumeExpansionStep::Expand(vec!["a".to_owned()])
        );
        let grown = [claim("a", "2Gi", "2Gi"), unbound];
        assert_eq!(
            next_expansion_step("2Gi", &grown, Some(&stateful_set("1Gi"))),
            VolumeExpansionStep::Wait
        );
    }

    #[test]
    fn waits_while_stateful_set_is_deleted() {
        let terminating = ObservedStatefulSet { deleting: true, ..stateful_set("1Gi") };
        assert_eq!(next_expansion_step("2Gi", &[], Some(&terminating)), VolumeExpansionStep::Wait);
    }

    #[test]
    fn expands_retained_claims_when_template_is_current() {
        let kept = [claim("a", "1Gi", "1Gi"), claim("b", "2Gi", "2Gi")];
        assert_eq!(
            next_expansion_step("2Gi", &kept, Some(&stateful_set("2Gi"))),
            VolumeExpansionStep::Expand(vec!["a".to_owned()])
        );
    }

    #[test]
    fn ignores_equal_and_smaller_sizes() {
        let claims = [claim("a", "1024Mi", "1Gi")];
        for size in ["1Gi", "1073741824", "0.5Gi", "nonsense"] {
            assert_eq!(
                next_expansion_step(size, &claims, Some(&stateful_set("1Gi"))),
                VolumeExpansionStep::Done,
                "{size}"
            );
        }
    }

    #[test]
    fn parses_kubernetes_quantities() {
        for (text, expected) in [
            ("1", Some(1000)),
            ("1.5k", Some(1_500_000)),
            ("100m", Some(100)),
            ("2Ki", Some(2_048_000)),
            ("1e3", Some(1_000_000)),
            ("1E", Some(1_000_000_000_000_000_000_000)),
            ("0.0001", Some(1)),
            ("", None),
            ("Gi", None),
            ("1Xi", None),
            ("-1", None),
        ] {
            assert_eq!(parse_milli_quantity(text), expected, "{text}");
        }
    }
}
