//! Pre-checks, concurrency limit and cache for TokenReviews.
//!
//! Any client can send a token, and each review puts load on the API server. Tokens that cannot
//! belong to a pod are therefore rejected locally, and only a few reviews run at a time.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, StatusCode, header};
use crds::pod::TOKEN_AUDIENCE;
use k8s_openapi::ByteString;
use k8s_openapi::api::authentication::v1::UserInfo;
use runtime::lock;
use runtime::tls::fingerprint;
use serde_json::Value;
use tokio::sync::Semaphore;

use super::EnrolmentError;

/// Maximum number of concurrent TokenReviews per replica.
const MAX_CONCURRENT_TOKEN_REVIEWS: usize = 16;
/// Timeout of a TokenReview, including queueing. It is shorter than the member's request timeout.
const TOKEN_REVIEW_TIMEOUT: Duration = Duration::from_secs(10);
/// Clock skew allowed between the operator and the API server when checking token expiry.
const CLOCK_SKEW_LEEWAY: Duration = Duration::from_secs(600);

/// Time for which the TokenReview result of a node agent is cached. An agent sends the same token
/// for all pods on its node.
const TOKEN_REVIEW_CACHE_TTL: Duration = Duration::from_secs(60);

/// Cache of TokenReview results, keyed by the token's SHA-256 hash. Clones share the cache.
#[derive(Clone, Default)]
pub struct TokenReviewCache(Arc<Mutex<HashMap<String, (UserInfo, Instant)>>>);

impl TokenReviewCache {
    pub(super) fn get(&self, token: &str, now: Instant) -> Option<UserInfo> {
        let hash = fingerprint(token.as_bytes());
        let (user, expires) = lock(&self.0).get(&hash)?.clone();
        (now < expires).then_some(user)
    }

    pub(super) fn insert(&self, token: &str, user: UserInfo, now: Instant) {
        let mut users = lock(&self.0);
        users.retain(|_, (_, expires)| now < *expires);
        users.insert(fingerprint(token.as_bytes()), (user, now + TOKEN_REVIEW_CACHE_TTL));
    }
}

/// Limits the number of concurrent TokenReviews. Clones share the limit.
#[derive(Clone, Debug)]
pub struct TokenReviewLimiter(Arc<Semaphore>);

impl Default for TokenReviewLimiter {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_CONCURRENT_TOKEN_REVIEWS)))
    }
}

impl TokenReviewLimiter {
    /// Runs a TokenReview within the concurrency limit. Fails with a retryable error after
    /// `TOKEN_REVIEW_TIMEOUT`.
    pub(super) async fn run_with_permit<T>(
        &self,
        review: impl Future<Output = T>,
    ) -> Result<T, EnrolmentError> {
        let limited = async {
            let _permit = self.0.acquire().await;
            review.await
        };
        tokio::time::timeout(TOKEN_REVIEW_TIMEOUT, limited).await.map_err(|_| {
            EnrolmentError::service_unavailable(
                "TokenReview timed out: the API server is slow or too many reviews are queued; retry later",
            )
        })
    }
}

/// Checks that a token is an unexpired JWT (RFC 7519) with the right audience. `now` is the time
/// since the Unix epoch.
///
/// This function does not verify the signature, so the caller must still run a TokenReview.
pub(super) fn precheck_token_claims(token: &str, now: Duration) -> Result<(), String> {
    let claims = decode_claims(token).ok_or("the token is not a service account token")?;
    let audience = &claims["aud"];
    let mut audiences = audience.as_array().into_iter().flatten();
    if audience != TOKEN_AUDIENCE && !audiences.any(|entry| entry == TOKEN_AUDIENCE) {
        return Err(format!("the token is not for the audience `{TOKEN_AUDIENCE}`"));
    }
    let expiry = claims["exp"]
        .as_f64()
        .ok_or("the service account token has no expiry time (`exp` claim)")?;
    if expiry + CLOCK_SKEW_LEEWAY.as_secs_f64() < now.as_secs_f64() {
        return Err("the token has expired".to_owned());
    }
    Ok(())
}

/// Decodes the payload of a JWT without verifying its signature.
fn decode_claims(token: &str) -> Option<Value> {
    let mut parts = token.split('.');
    let _header = parts.next()?;
    let claims = parts.next()?;
    let _signature = parts.next()?;
    if parts.next().is_some() {
        return None;
    }
    // Convert base64url to standard base64 with padding (RFC 4648). The `ByteString` decoder
    // accepts only that form.
    let standard = claims.replace('-', "+").replace('_', "/");
    let width = standard.len().next_multiple_of(4);
    let padded = Value::String(format!("{standard:=<width$}"));
    let ByteString(bytes) = serde_json::from_value(padded).ok()?;
    serde_json::from_slice(&bytes).ok()
}

pub(super) fn bearer_token(headers: &HeaderMap) -> Result<&str, EnrolmentError> {
    headers
        .get(header::AUTHORIZATION)
        .and_then(|value| value.to_str().ok())
        .and_then(|value| value.strip_prefix("Bearer "))
        .ok_or_else(|| invalid_token_error("the request has no `Authorization: Bearer TOKEN`"))
}

pub(super) fn invalid_token_error(message: impl Into<String>) -> EnrolmentError {
    EnrolmentError::new(StatusCode::UNAUTHORIZED, "TokenRejected", message)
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
    fn precheck_rejects_malformed_expired_and_wrong_audience_tokens() {
        let hour = Duration::from_secs(3600);
        let error_for =
            |claims: Value| precheck_token_claims(&token(&claims), hour).err().unwrap_or_default();
        // This payload encodes to `-` and `_`, the two characters in which base64url differs from
        // base64.
        let valid = json!({ "aud": [TOKEN_AUDIENCE], "exp": 3600, "sub": "???>>>" });
        assert!(token(&valid).contains('-') && token(&valid).contains('_'));
        assert_eq!(error_for(valid), "");
        assert_eq!(error_for(json!({ "aud": TOKEN_AUDIENCE, "exp": 3600 })), "");
        let wrong_audience =
            error_for(json!({ "aud": ["https://kubernetes.default.svc"], "exp": 3600 }));
        assert!(wrong_audience.contains("audience"), "{wrong_audience}");
        let expired = error_for(json!({ "aud": [TOKEN_AUDIENCE], "exp": 2900 }));
        assert_eq!(expired, "the token has expired");
        for malformed in ["", "nonsense", "a.b.c", "e30.e30", "e30.e30.e30.e30", "e30.é.e30"] {
            let error = precheck_token_claims(malformed, hour).expect_err(malformed);
            assert!(error.contains("not a service account token"), "{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn limiter_bounds_concurrency_and_completes_all_reviews() {
        let limiter = TokenReviewLimiter::default();
        let in_flight = Cell::new(0);
        let max_in_flight = Cell::new(0);
        let run_review = |_| {
            limiter.run_with_permit(async {
                in_flight.set(in_flight.get() + 1);
                max_in_flight.set(max_in_flight.get().max(in_flight.get()));
                tokio::task::yield_now().await;
                in_flight.set(in_flight.get() - 1);
            })
        };
        let all = (0..3 * MAX_CONCURRENT_TOKEN_REVIEWS).map(run_review);
        assert!(join_all(all).await.iter().all(Result::is_ok));
        assert_eq!(max_in_flight.get(), MAX_CONCURRENT_TOKEN_REVIEWS);
    }

    #[test]
    fn review_is_cached_per_token_for_one_minute() {
        let cache = TokenReviewCache::default();
        let now = Instant::now();
        cache.insert("agent", UserInfo::default(), now);
        let is_cached =
            |token, seconds| cache.get(token, now + Duration::from_secs(seconds)).is_some();
        assert!(is_cached("agent", 59));
        assert!(!is_cached("agent", 60));
        assert!(!is_cached("other", 0));
    }
}
