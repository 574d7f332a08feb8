//! The token with which a member authenticates to the operator. The kubelet renews that of a pod.
//! A host saves a successor, and offers it with each request until the operator has accepted it.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use crds::host::{HostName, NEXT_TOKEN};
use crds::pod::TOKEN_FILE;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use zeroize::Zeroizing;

const NEXT_TOKEN_FILE: &str = "token.next";

/// Returns a new bearer token for `host`.
pub(crate) fn generate(host: &HostName) -> Zeroizing<String> {
    let secret = Zeroizing::new(runtime::entropy::bytes::<32>());
    Zeroizing::new(host.to_bearer_token(&Zeroizing::new(hex::encode(&secret[..]))))
}

pub(super) struct BearerToken {
    current: PathBuf,
    next: PathBuf,
    /// Whether to authenticate with the successor. The operator may have accepted it in a response
    /// that was lost, and then have been rolled back to a release that ignores the offer.
    tries_next: AtomicBool,
}

/// What a request has said about the successor.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Successor {
    None,
    Offered,
    Used,
}

impl BearerToken {
    pub(super) fn new(directory: &Path) -> Self {
        Self {
            current: directory.join(TOKEN_FILE),
            next: directory.join(NEXT_TOKEN_FILE),
            tries_next: AtomicBool::new(false),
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

    pub(super) fn build_headers(&self) -> io::Result<(HeaderMap, Successor)> {
        let next = read(&self.next).ok();
        let mut bearer = read(&self.current)?;
        let mut headers = HeaderMap::new();
        let mut successor = Successor::None;
        match next {
            Some(next) if self.tries_next.load(Ordering::Relaxed) => {
                (bearer, successor) = (next, Successor::Used);
            }
            Some(next) => {
                headers.insert(NEXT_TOKEN, to_header_value("", &next)?);
                successor = Successor::Offered;
            }
            None => {}
        }
        headers.insert(AUTHORIZATION, to_header_value("Bearer ", &bearer)?);
        Ok((headers, successor))
    }

    pub(super) fn handle_response<B>(
        &self,
        sent: Successor,
        response: &Response<B>,
    ) -> io::Result<()> {
        let is_accepted = match sent {
            Successor::None => return Ok(()),
            Successor::Offered => response.headers().contains_key(NEXT_TOKEN),
            Successor::Used => response.status().is_success(),
        };
        let is_refused = response.status() == StatusCode::UNAUTHORIZED;
        if is_accepted || is_refused {
            let tries_next = is_refused && sent == Successor::Offered;
            self.tries_next.store(tries_next, Ordering::Relaxed);
        }
        if is_accepted && self.next.exists() {
            fs::rename(&self.next, &self.current)?;
        }
        Ok(())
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
        (token.handle_response(sent, &accepted.expect("a response"))).expect("handled");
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
}
