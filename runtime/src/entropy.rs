//! Random bytes, read from the kernel on every call.
//!
//! The process keeps no random number generator state. A fork or VM restore therefore cannot repeat
//! random values.

/// Fills `out` from the kernel's random number generator.
///
/// # Panics
/// Panics if `getrandom` fails, which happens only if the system call is forbidden. A process that
/// cannot generate keys must not continue.
pub fn fill(out: &mut [u8]) {
    getrandom::fill(out).expect("the kernel's random number generator must be readable");
}

/// Returns `N` random bytes.
pub fn bytes<const N: usize>() -> [u8; N] {
    let mut out = [0; N];
    fill(&mut out);
    out
}

#[cfg(test)]
mod tests {
    #[test]
    fn successive_calls_return_different_bytes() {
        assert_ne!(super::bytes::<32>(), super::bytes::<32>());
    }
}
