//! The token with which a member authenticates to the operator. The kubelet renews that of a pod.
//! A host saves a successor, and offers it with each request until the operator has accepted it.
//! It keeps the tokens that it has replaced, because a restored cluster knows only one of those.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;
use std::{fs, io};

use crds::host::{EXPECTED_TOKEN, HostName, NEXT_TOKEN};
use crds::pod::TOKEN_FILE;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use runtime::tls::fingerprint;
use runtime::{clock, lock};
use zeroize::Zeroizing;

const NEXT_TOKEN_FILE: &str = "token.next";
/// One line for each replaced token, newest first: the Unix time of its replacement, and the token.
const PREVIOUS_TOKENS_FILE: &str = "token.previous";
/// A week, and a day to restore the snapshot.
const PREVIOUS_TOKEN_LIFETIME: Duration = Duration::from_secs(8 * 24 * 3600);
const MAX_PREVIOUS_TOKENS: usize = 10_000;

/// Returns a new bearer token for `host`.
pub(crate) fn generate(host: &HostName) -> Zeroizing<String> {
    let secret = Zeroizing::new(runtime::entropy::bytes::<32>());
    Zeroizing::new(host.to_bearer_token(&Zeroizing::new(hex::encode(&secret[..]))))
}

pub(super) struct BearerToken {
    current: PathBuf,
    next: PathBuf,
    previous: PathBuf,
    /// How the next request authenticates.
    attempt: Mutex<Attempt>,
}

/// The tokens that a request has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attempt {
    Current,
    /// The current token, with the successor as its replacement.
    Offer,
    /// The successor. The operator may have accepted it in a response that was lost, and then have
    /// been rolled back to a release that ignores the offer.
    Successor,
    /// The previous token at this position, with the current one as its replacement.
    Previous(usize),
}

impl BearerToken {
    pub(super) fn new(directory: &Path) -> Self {
        Self {
            current: directory.join(TOKEN_FILE),
            next: directory.join(NEXT_TOKEN_FILE),
            previous: directory.join(PREVIOUS_TOKENS_FILE),
            attempt: Mutex::new(Attempt::Current),
        }
    }

    /// Saves a successor of a host's token, unless one is waiting.
    pub(super) fn prepare_successor(&self) -> io::Result<()> {
        if let Some(host) = HostName::from_bearer_token(&read(&self.current)?)
            && !self.next.exists()
        {
            crate::replace_file(&self.next, generate(&host).as_bytes())?;
            // The operator forgets the current token, so the successor must survive a power cut.
            fs::File::open(self.next.with_file_name("."))?.sync_all()?;
        }
        Ok(())
    }

    pub(super) fn build_headers(&self) -> io::Result<(HeaderMap, Attempt)> {
        let attempt = lock(&self.attempt);
        let next = read(&self.next).ok();
        let current = read(&self.current)?;
        let previous = match *attempt {
            Attempt::Previous(position) => self.read_previous().into_iter().nth(position),
            _ => None,
        };
        let (sent, bearer, replacement) = match (*attempt, previous, next) {
            (sent, Some((_, previous)), _) => (sent, previous, Some(current)),
            (Attempt::Successor, _, Some(next)) => (Attempt::Successor, next, None),
            (_, _, Some(next)) => (Attempt::Offer, current, Some(next)),
            (_, _, None) => (Attempt::Current, current, None),
        };
        let mut headers = HeaderMap::new();
        headers.insert(AUTHORIZATION, to_header_value("Bearer ", &bearer)?);
        if let Some(replacement) = replacement {
            headers.insert(NEXT_TOKEN, to_header_value("", &replacement)?);
        }
        Ok((headers, sent))
    }

    pub(super) fn handle_response<B>(
        &self,
        sent: Attempt,
        response: &Response<B>,
    ) -> io::Result<()> {
        let mut attempt = lock(&self.attempt);
        if response.status() == StatusCode::UNAUTHORIZED {
            *attempt = self.choose_after_refusal(sent, response.headers());
            return Ok(());
        }
        let is_successor_bound = match sent {
            Attempt::Offer => response.headers().contains_key(NEXT_TOKEN),
            Attempt::Successor => response.status().is_success(),
            Attempt::Current | Attempt::Previous(_) => false,
        };
        if is_successor_bound && self.next.exists() {
            self.remember_current()?;
            fs::rename(&self.next, &self.current)?;
        }
        if is_successor_bound || (*attempt == sent && response.status().is_success()) {
            *attempt = Attempt::Current;
        }
        Ok(())
    }

    /// An older operator does not say which token it expects, so each gets its turn.
    fn choose_after_refusal(&self, refused: Attempt, headers: &HeaderMap) -> Attempt {
        let previous = self.read_previous();
        if let Some(expected) = headers.get(EXPECTED_TOKEN) {
            let is_expected = |token: &str| {
                let hash = fingerprint(token.as_bytes());
                hash.as_bytes().starts_with(expected.as_bytes())
            };
            let position = previous.iter().position(|(_, token)| is_expected(token));
            return position.map_or(Attempt::Current, Attempt::Previous);
        }
        let position = match refused {
            Attempt::Offer => return Attempt::Successor,
            Attempt::Current | Attempt::Successor => 0,
            Attempt::Previous(position) => position + 1,
        };
        if position < previous.len() { Attempt::Previous(position) } else { Attempt::Current }
    }

    /// Skips what it cannot read, because only a restore of the cluster needs these tokens.
    fn read_previous(&self) -> Vec<(u64, Zeroizing<String>)> {
        let text = read(&self.previous).unwrap_or_default();
        let parse = |line: &str| {
            let (time, token) = line.split_once(' ')?;
            Some((time.parse().ok()?, Zeroizing::new(token.to_owned())))
        };
        text.lines().filter_map(parse).collect()
    }

    /// Old tokens go only here, so a host that a restored cluster refuses loses none.
    fn remember_current(&self) -> io::Result<()> {
        let now = clock::since_epoch();
        let oldest = now.saturating_sub(PREVIOUS_TOKEN_LIFETIME).as_secs();
        let mut tokens = self.read_previous();
        tokens.retain(|(replaced_at, _)| *replaced_at >= oldest);
        tokens.insert(0, (now.as_secs(), read(&self.current)?));
        tokens.truncate(MAX_PREVIOUS_TOKENS);
        let mut parts = Zeroizing::new(Vec::new());
        for (replaced_at, token) in &tokens {
            parts.push(format!("{replaced_at} {}\n", **token));
        }
        let text = Zeroizing::new(parts.concat());
        crate::replace_file(&self.previous, text.as_bytes()).map(drop)
    }
}

fn read(path: &Path) -> io::Result<Zeroizing<String>> {
    let with_path =
        |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    let text = Zeroizing::new(fs::read_to_string(path).map_err(with_path)?);
    Ok(Zeroizing::new(text.trim().to_owned()))
}

fn to_header_value(prefix: &str, token: &str) -> io::Result<HeaderValue> {
    let mut value = HeaderValue::from_str(&Zeroizing::new(format!("{prefix}{token}")))
        .map_err(|_| io::Error::other("the token is not a valid HTTP header value"))?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: &str = "wan/db/0123abcd/first";

    fn with_successor(directory: &Path) -> (BearerToken, String) {
        fs::write(directory.join(TOKEN_FILE), FIRST).expect("written");
        let token = BearerToken::new(directory);
        token.prepare_successor().expect("saved");
        let next = read(&token.next).expect("a successor").to_string();
        assert!(next.starts_with("wan/db/0123abcd/") && next != FIRST);
        (token, next)
    }

    /// Exchanges one request with an operator that ignores offers, and returns whether it succeeds.
    fn call_released_operator(token: &BearerToken, bound: &str) -> bool {
        let (headers, sent) = token.build_headers().expect("headers");
        let mut response = Response::new(());
        if headers[AUTHORIZATION] != format!("Bearer {bound}") {
            *response.status_mut() = StatusCode::UNAUTHORIZED;
        }
        token.handle_response(sent, &response).expect("handled");
        response.status().is_success()
    }

    #[test]
    fn the_token_stays_until_an_operator_accepts_its_successor() {
        let directory = tempfile::tempdir().expect("a directory");
        let (token, next) = with_successor(directory.path());
        assert!(call_released_operator(&token, FIRST));
        token.prepare_successor().expect("kept");
        let (headers, sent) = token.build_headers().expect("headers");
        assert_eq!(headers[AUTHORIZATION], format!("Bearer {FIRST}"));
        assert_eq!(headers[NEXT_TOKEN], next);

        let accepted = Response::builder().header(NEXT_TOKEN, "true").body(());
        token.handle_response(sent, &accepted.expect("a response")).expect("handled");
        assert_eq!(*read(&token.current).expect("a token"), next);
        assert!(!token.next.exists());
    }

    #[test]
    fn a_host_recovers_from_a_lost_response_and_a_rollback() {
        let directory = tempfile::tempdir().expect("a directory");
        let (token, next) = with_successor(directory.path());
        let outcomes = ["neither", "neither", FIRST, &next, &next]
            .map(|bound| call_released_operator(&token, bound));
        assert_eq!(outcomes, [false, false, true, false, true]);
        assert_eq!(*read(&token.current).expect("a token"), next);
    }

    /// Exchanges one request with an operator that accepts offers, and returns whether it succeeds.
    fn call_operator(token: &BearerToken, bound: &mut String, names_token: bool) -> bool {
        let (headers, sent) = token.build_headers().expect("headers");
        let mut response = Response::builder();
        let offered = headers.get(NEXT_TOKEN);
        let offered = offered.map(|token| token.to_str().expect("text"));
        if headers[AUTHORIZATION] != format!("Bearer {bound}") && offered != Some(bound) {
            response = response.status(StatusCode::UNAUTHORIZED);
            if names_token {
                response = response.header(EXPECTED_TOKEN, &fingerprint(bound.as_bytes())[..16]);
            }
        } else if let Some(offered) = offered {
            offered.clone_into(bound);
            response = response.header(NEXT_TOKEN, "true");
        }
        let response = response.body(()).expect("a response");
        token.handle_response(sent, &response).expect("handled");
        response.status().is_success()
    }

    #[test]
    fn a_restored_operator_gets_the_current_token_in_place_of_the_one_it_knows() {
        for (names_token, expected_refusals) in [(true, 1), (false, 6)] {
            let directory = tempfile::tempdir().expect("a directory");
            let (token, _) = with_successor(directory.path());
            let mut bound = FIRST.to_owned();
            for _ in 0..5 {
                assert!(call_operator(&token, &mut bound, names_token));
                token.prepare_successor().expect("saved");
            }
            let current = std::mem::replace(&mut bound, FIRST.to_owned());

            let token = BearerToken::new(directory.path());
            let refusals = (0..20).position(|_| call_operator(&token, &mut bound, names_token));
            assert_eq!((refusals, &bound), (Some(expected_refusals), &current));
            assert!(call_operator(&token, &mut bound, names_token));
            assert_ne!(bound, current);
            assert_eq!(*read(&token.current).expect("a token"), bound);
        }
    }

    #[test]
    fn a_replaced_token_is_kept_for_eight_days() {
        let directory = tempfile::tempdir().expect("a directory");
        let (token, _) = with_successor(directory.path());
        let days_ago = |days: u64| clock::since_epoch().as_secs() - days * 24 * 3600;
        let lines = format!("{} week\ndamaged\n{} older\n", days_ago(7), days_ago(9));
        fs::write(&token.previous, lines).expect("written");
        assert!(call_operator(&token, &mut FIRST.to_owned(), true));
        let kept = token.read_previous();
        let kept: Vec<_> = kept.iter().map(|(_, token)| token.as_str()).collect();
        assert_eq!(kept, [FIRST, "week"]);
    }
}
