//! Whether the agent ends because getvpn is uninstalled, and not to make room for the next one.

use std::error::Error;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crds::node_member::SERVICE_ACCOUNT;
use runtime::tls;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use rustls_pki_types::ServerName;
use serde_json::Value;

/// Where every pod finds what it needs to ask the API server.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// For how long the answer may be unclear: the parts of an installation go one after the other.
const PATIENCE: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(500);
const CONNECT: Duration = Duration::from_secs(3);

/// What the API server says about the agents' DaemonSet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Said {
    There,
    Gone,
    /// Our token is refused: its account is gone, or only this pod, and then another agent comes.
    Unknown,
    /// It may say something else in a moment.
    Unclear,
}

/// Asks the API server about the agents' DaemonSet. Whatever is unclear counts as there: without the plugin pods would start
/// without their members.
pub(super) fn is_removed(is_replaced: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + PATIENCE;
    while !is_replaced() {
        match ask().as_deref().map(judge) {
            Ok(Said::There) => return false,
            Ok(Said::Gone) => return !is_replaced(),
            Ok(_) if Instant::now() < deadline => std::thread::sleep(PAUSE),
            Ok(said) => return said == Said::Unknown && !is_replaced(),
            Err(error) => {
                tracing::warn!(
                    error = error.to_string(),
                    "cannot ask the API server whether getvpn is uninstalled"
                );
                return false;
            }
        }
    }
    false
}

fn judge(answer: &str) -> Said {
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
    let object = serde_json::from_str::<Value>(body);
    match (head.split_ascii_whitespace().nth(1), object) {
        (Some("404"), _) => Said::Gone,
        (Some("401"), _) => Said::Unknown,
        (Some("200"), Ok(it)) if it["metadata"]["deletionTimestamp"].is_null() => Said::There,
        (Some("200"), Ok(_)) => Said::Gone,
        // The role goes before the account.
        _ => Said::Unclear,
    }
}

fn ask() -> Result<String, Box<dyn Error>> {
    let file = |name: &str| {
        let path = format!("{ACCOUNT}/{name}");
        std::fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))
    };
    let variable = |name: &str| std::env::var(name).map_err(|_| format!("{name} is not set"));
    let host = variable("KUBERNETES_SERVICE_HOST")?;
    let port = variable("KUBERNETES_SERVICE_PORT")?;
    let roots = tls::trust(&Path::new(ACCOUNT).join("ca.crt"))?;
    let config = ClientConfig::builder_with_provider(tls::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let connection = ClientConnection::new(Arc::new(config), ServerName::try_from(host.clone())?)?;
    let address = if host.contains(':') {
        format!("[{host}]:{port}").parse()?
    } else {
        format!("{host}:{port}").parse()?
    };
    let stream = TcpStream::connect_timeout(&address, CONNECT)?;
    stream.set_read_timeout(Some(CONNECT))?;
    let mut stream = StreamOwned::new(connection, stream);
    let (token, namespace) = (file("token")?, file("namespace")?);
    write!(
        stream,
        "GET /apis/apps/v1/namespaces/{namespace}/daemonsets/{SERVICE_ACCOUNT} HTTP/1.0\r\nHost: {address}\r\nAuthorization: Bearer {}\r\nAccept: application/json\r\n\r\n",
        token.trim()
    )?;
    let mut answer = Vec::new();
    match stream.read_to_end(&mut answer) {
        // Some close without a farewell.
        Err(error) if error.kind() != std::io::ErrorKind::UnexpectedEof => Err(error.into()),
        _ => Ok(String::from_utf8_lossy(&answer).into_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clear_answer_removes_the_plugin() {
        let said =
            |status: &str, body: &str| judge(&format!("HTTP/1.0 {status} x\r\nA: b\r\n\r\n{body}"));
        assert_eq!(said("404", "{}"), Said::Gone);
        assert_eq!(said("401", ""), Said::Unknown);
        assert_eq!(said("200", r#"{"metadata":{"name":"a"}}"#), Said::There);
        let going = r#"{"metadata":{"deletionTimestamp":"2030-01-01T00:00:00Z"}}"#;
        assert_eq!(said("200", going), Said::Gone);
        for unclear in [
            said("403", ""),
            said("503", ""),
            said("200", "<html>"),
            judge(""),
        ] {
            assert_eq!(unclear, Said::Unclear);
        }
    }
}
