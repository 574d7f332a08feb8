//! Stateless cookies that verify an initiator's source address (RFC 7296 §2.6).
//!
//! A cookie consists of a version byte and a MAC. The MAC covers the initiator's nonce, address and
//! SPI. The MAC key is a local secret that is rotated periodically. Cookies made with the previous
//! secret are still accepted.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::crypto::prf::Prf;
use crate::wire::IkeSpi;
use crate::{Entropy, Secret};

/// Length of a cookie secret in bytes.
const COOKIE_SECRET_LENGTH: usize = 32;

struct CookieSecret {
    version: u8,
    secret: Secret,
}

/// Generator and verifier of IKE cookies.
pub(crate) struct CookieGenerator {
    current: CookieSecret,
    previous: Option<CookieSecret>,
    lifetime: Duration,
    next_rotation: Instant,
}

impl CookieGenerator {
    /// Creates a cookie generator with a random secret. `lifetime` is the interval between secret
    /// rotations.
    pub(crate) fn new(now: Instant, lifetime: Duration, entropy: &mut dyn Entropy) -> Self {
        let current =
            CookieSecret { version: 0, secret: Secret::random(COOKIE_SECRET_LENGTH, entropy) };
        Self { current, previous: None, lifetime, next_rotation: now + lifetime }
    }

    /// Rotates the secret if it has expired. Cheap to call often.
    pub(crate) fn rotate_secret_if_expired(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if now < self.next_rotation {
            return;
        }
        let stale = now >= self.next_rotation + self.lifetime;
        let version = self.current.version.wrapping_add(1);
        let fresh = CookieSecret { version, secret: Secret::random(COOKIE_SECRET_LENGTH, entropy) };
        let previous = std::mem::replace(&mut self.current, fresh);
        self.previous = (!stale).then_some(previous);
        self.next_rotation = now + self.lifetime;
    }

    /// Generates the cookie for an initiator.
    pub(crate) fn generate(&self, nonce: &[u8], remote: SocketAddr, initiator: IkeSpi) -> Vec<u8> {
        compute_cookie(&self.current, nonce, remote, initiator)
    }

    /// Returns whether `cookie` is valid for this initiator.
    pub(crate) fn verify(
        &self,
        cookie: &[u8],
        nonce: &[u8],
        remote: SocketAddr,
        initiator: IkeSpi,
    ) -> bool {
        [Some(&self.current), self.previous.as_ref()]
            .into_iter()
            .flatten()
            .filter(|generation| cookie.first() == Some(&generation.version))
            .any(|generation| {
                Secret::new(compute_cookie(generation, nonce, remote, initiator))
                    .constant_time_eq(cookie)
            })
    }
}

fn compute_cookie(
    generation: &CookieSecret,
    nonce: &[u8],
    remote: SocketAddr,
    initiator: IkeSpi,
) -> Vec<u8> {
    let port = remote.port().to_be_bytes();
    let address = match remote.ip().to_canonical() {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    };
    let secret = generation.secret.as_bytes();
    let mac = Prf::HmacSha256.compute(secret, &[&address, &port, &initiator.0, nonce]);
    let mut cookie = vec![generation.version];
    cookie.extend_from_slice(mac.as_bytes());
    cookie
}

#[cfg(test)]
mod tests {
    use super::*;

    struct CountingEntropy(u8);

    impl Entropy for CountingEntropy {
        fn fill(&mut self, out: &mut [u8]) {
            self.0 = self.0.wrapping_add(1);
            out.fill(self.0);
        }
    }

    const INITIATOR: IkeSpi = IkeSpi([7; 8]);
    const LIFETIME: Duration = Duration::from_secs(60);

    fn remote(last: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, last], 848))
    }

    #[test]
    fn cookie_is_bound_to_nonce_address_and_spi() {
        let cookies = CookieGenerator::new(Instant::now(), LIFETIME, &mut CountingEntropy(0));
        let cookie = cookies.generate(&[1; 32], remote(1), INITIATOR);
        assert!(cookie.len() <= 64);
        assert!(cookies.verify(&cookie, &[1; 32], remote(1), INITIATOR));
        assert!(!cookies.verify(&cookie, &[2; 32], remote(1), INITIATOR));
        assert!(!cookies.verify(&cookie, &[1; 32], remote(2), INITIATOR));
        assert!(!cookies.verify(&cookie, &[1; 32], remote(1), IkeSpi([8; 8])));
        assert!(!cookies.verify(&[], &[1; 32], remote(1), INITIATOR));
        assert!(!cookies.verify(&cookie[..32], &[1; 32], remote(1), INITIATOR));
    }

    #[test]
    fn cookie_expires_after_two_rotations() {
        let mut entropy = CountingEntropy(0);
        let start = Instant::now();
        let mut cookies = CookieGenerator::new(start, LIFETIME, &mut entropy);
        let cookie = cookies.generate(&[1; 32], remote(1), INITIATOR);
        cookies.rotate_secret_if_expired(start + LIFETIME, &mut entropy);
        assert!(cookies.verify(&cookie, &[1; 32], remote(1), INITIATOR));
        cookies.rotate_secret_if_expired(start + LIFETIME * 2, &mut entropy);
        assert!(!cookies.verify(&cookie, &[1; 32], remote(1), INITIATOR));
    }
}
