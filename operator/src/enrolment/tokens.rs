//! Pre-checks, concurrency limit and cache for TokenReviews.
//!
//! Any client can send a token, and each review puts load on the API server. Tokens that cannot
//! belong to a pod are therefore rejected locally, and only a few reviews run at a time.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crds::pod::TOKEN_AUDIENCE;
use k8s_openapi::ByteString;
use k8s_openapi::api::authentication::v1::UserInfo;
use runtime::lock;
use runtime::tls::fingerprint;
use serde_json::Value;
use tokio::sync::Semaphore;

use super::Refused;

/// Maximum number of concurrent TokenReviews per replica.
const AT_ONCE: usize = 16;
/// Timeout of a TokenReview, including queueing. It is shorter than the member's request timeout.
const PATIENCE: Duration = Duration::from_secs(10);
/// Tolerance in the token expiry check, in case the operator's clock is ahead of the API server's.
const LEEWAY: Duration = Duration::from_secs(600);

/// Time for which the TokenReview result of a node agent is cached. An agent sends the same token
/// for all pods on its node.
const CACHE_TTL: Duration = Duration::from_secs(60);

/// Cache of TokenReview results, keyed by the token's SHA-256 hash. Clones share the cache.
#[derive(Clone, Default)]
pub struct ReviewCache(Arc<Mutex<HashMap<String, (UserInfo, Instant)>>>);

impl ReviewCache {
    pub(super) fn get(&self, token: &str, now: Instant) -> Option<UserInfo> {
        let hash = fingerprint(token.as_bytes());
        let (user, expires) = lock(&self.0).get(&hash)?.clone();
        (now < expires).then_some(user)
    }

    pub(super) fn insert(&self, token: &str, user: UserInfo, now: Instant) {
        let mut users = lock(&self.0);
        users.retain(|_, (_, expires)| now < *expires);
        users.insert(fingerprint(token.as_bytes()), (user, now + CACHE_TTL));
    }
}

/// Limits the number of concurrent TokenReviews. Clones share the limit.
#[derive(Clone, Debug)]
pub struct Judgements(Arc<Semaphore>);

impl Default for Judgements {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(AT_ONCE)))
    }
}

impl Judgements {
    /// Runs `review` once a permit is available. Fails with a retryable error after
    /// `REVIEW_TIMEOUT`.
    pub(super) async fn in_turn<T>(
        &self,
        judgement: impl Future<Output = T>,
    ) -> Result<T, Refused> {
        let turn = async {
            let _place = self.0.acquire().await;
            judgement.await
        };
        tokio::time::timeout(PATIENCE, turn).await.map_err(|_| {
            Refused::not_ready(
                "TokenReview timed out: the API server is slow or too many reviews are queued; retry later",
            )
        })
    }
}

/// Rejects a token that is not a JWT (RFC 7519), has the wrong audience, or has expired at `now`
/// (time since the Unix epoch). The claims are not verified, so a token that passes still needs a
/// TokenReview.
pub(super) fn check(token: &str, now: Duration) -> Result<(), String> {
    let claims = claims(token).ok_or("the token is not a service account token")?;
    let audience = &claims["aud"];
    let mut several = audience.as_array().into_iter().flatten();
    if audience != TOKEN_AUDIENCE && !several.any(|one| one == TOKEN_AUDIENCE) {
        return Err(format!(
            "the token is not for the audience `{TOKEN_AUDIENCE}`"
        ));
    }
    let end = claims["exp"]
        .as_f64()
        .ok_or("the token has no `exp` claim")?;
    if end + LEEWAY.as_secs_f64() < now.as_secs_f64() {
        return Err("the token has expired".to_owned());
    }
    Ok(())
}

/// Decodes the payload of a JWT without verifying its signature.
fn claims(token: &str) -> Option<Value> {
    let mut parts = token.split('.');
    let (_header, claims, _signature) = (parts.next()?, parts.next()?, parts.next()?);
    if parts.next().is_some() {
        return None;
    }
    // Convert base64url to padded standard base64 (RFC 4648), which `ByteString` expects.
    let standard = claims.replace('-', "+").replace('_', "/");
    let width = standard.len().next_multiple_of(4);
    let padded = Value::String(format!("{standard:=<width$}"));
    let ByteString(octets) = serde_json::from_value(padded).ok()?;
    serde_json::from_slice(&octets).ok()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::future::join_all;
    use serde_json::json;

    use super::*;

    /// Builds an unsigned JWT with the given claims.
    fn token(claims: &Value) -> String {
        let text = json!(ByteString(claims.to_string().into_bytes()));
        let standard = text.as_str().expect("text").trim_end_matches('=');
        let claims = standard.replace('+', "-").replace('/', "_");
        format!("e30.{claims}.AAAA")
    }

    #[test]
    fn only_what_can_be_a_token_for_us_is_shown_to_the_api_server() {
        let hour = Duration::from_secs(3600);
        let judge = |claims: Value| check(&token(&claims), hour).err().unwrap_or_default();
        // This payload encodes to `-` and `_`, the two characters in which base64url differs from
        // base64.
        let ours = json!({ "aud": [TOKEN_AUDIENCE], "exp": 3600, "sub": "???>>>" });
        assert!(token(&ours).contains('-') && token(&ours).contains('_'));
        assert_eq!(judge(ours), "");
        assert_eq!(judge(json!({ "aud": TOKEN_AUDIENCE, "exp": 3600 })), "");
        let others = judge(json!({ "aud": ["https://kubernetes.default.svc"], "exp": 3600 }));
        assert!(others.contains("audience"), "{others}");
        let old = judge(json!({ "aud": [TOKEN_AUDIENCE], "exp": 2900 }));
        assert_eq!(old, "the token has expired");
        for nonsense in [
            "",
            "nonsense",
            "a.b.c",
            "e30.e30",
            "e30.e30.e30.e30",
            "e30.é.e30",
        ] {
            let said = check(nonsense, hour).expect_err(nonsense);
            assert!(said.contains("not a service account token"), "{said}");
        }
    }

    #[tokio::test]
    async fn few_tokens_are_judged_at_a_time_and_all_in_their_turn() {
        let judgements = Judgements::default();
        let (under_way, most) = (Cell::new(0), Cell::new(0));
        let judge = |_| {
            judgements.in_turn(async {
                under_way.set(under_way.get() + 1);
                most.set(most.get().max(under_way.get()));
                tokio::task::yield_now().await;
                under_way.set(under_way.get() - 1);
            })
        };
        let all = (0..3 * AT_ONCE).map(judge);
        assert!(join_all(all).await.iter().all(Result::is_ok));
        assert_eq!(most.get(), AT_ONCE);
    }

    #[test]
    fn a_review_is_reused_for_the_same_token_for_a_minute() {
        let (cache, now) = (ReviewCache::default(), Instant::now());
        cache.insert("agent", UserInfo::default(), now);
        let is_cached = |token, seconds| {
            cache
                .get(token, now + Duration::from_secs(seconds))
                .is_some()
        };
        assert!(is_cached("agent", 59));
        assert!(!is_cached("agent", 60));
        assert!(!is_cached("other", 0));
    }
}
