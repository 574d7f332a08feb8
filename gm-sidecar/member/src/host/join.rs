//! `gm-sidecar join`: exchanges a join token for credentials, and starts the member.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use clap::Args;
use crds::host::{JOIN, JoinRequest, JoinResponse, JoinToken};
use crds::member_config::{IkeConfig, check_interface};
use crds::pod::{ENDPOINT_FILE, SERVER_NAME_FILE, TOKEN_FILE, TRUST_FILE};
use gm_firewall::layout::Mark;

use super::{
    DIRECTORY, FORMAT, HostError, RECORD_FILE, Record, describe_running_member, remove_directory,
    service, stop_member,
};
use crate::control::client;
use crate::kernel::network::check_interfaces;
use crate::pod::host_mode::{JOINING_FILE, resolve_interfaces};
use crate::pod::operator::{OperatorClient, OperatorError};
use crate::pod::{OperatorTrust, bearer_token};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of attempts for each of the operator's addresses. A rejection is repeated too, because a
/// replica may not have seen the token yet.
const ATTEMPTS: usize = 2;

/// The error quotes nothing, because the text has a secret.
pub fn parse_token(text: &str) -> Result<JoinToken, HostError> {
    serde_json::from_str(text).map_err(|error| {
        let problem = if text.trim().is_empty() {
            "is empty".to_owned()
        } else {
            format!("is invalid at line {}, column {}", error.line(), error.column())
        };
        HostError::Refused(format!(
            "the join token {problem}; pass the output of `kubectl getvpn member add`"
        ))
    })
}

/// Arguments of `join`.
#[derive(Args, Clone, Debug)]
pub struct JoinArguments {
    /// Read the token from this file instead of standard input
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<std::path::PathBuf>,
    /// Do not install and start the systemd unit gm-host.service and its two helpers
    #[arg(long)]
    pub no_service: bool,
    /// Time to wait until the host's traffic is encrypted
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    pub timeout: u32,
}

/// Joins, and returns what to tell the user. It can be repeated with the same token.
pub async fn join(token: JoinToken, arguments: &JoinArguments) -> Result<String, HostError> {
    if !arguments.no_service && !service::has_systemd() {
        return Err(HostError::Refused(
            "this host has no systemd; add --no-service, and run `gm-sidecar host` as a service"
                .to_owned(),
        ));
    }
    let directory = Path::new(DIRECTORY);
    let request = JoinRequest { secret: token.secret.clone() };
    match Record::load(directory)?.map(|it| it.host) {
        Some(old) if old == token.host => {}
        Some(old) if (&old.namespace, &old.name) != (&token.host.namespace, &token.host.name) => {
            return Err(HostError::Refused(format!(
                "this host has joined as `{0}`; first run `kubectl getvpn member remove {0} -n {1}`, or `gm-sidecar leave`",
                old.name, old.namespace
            )));
        }
        old => {
            // The operator accepts one credential for each token, so it is saved before it is sent.
            let staged = directory.with_extension("new");
            stage(&staged, &token, check_host(&token).await?, old.is_none())?;
            bind(&staged, &request, ATTEMPTS * token.operator.len()).await?;
            stop_member()?;
            remove_directory(directory)?;
            fs::rename(&staged, directory).map_err(HostError::with_path(directory))?;
        }
    }
    let name = &token.host.name;
    if arguments.no_service {
        return Ok(format!(
            "Joined as `{name}`. Nothing is encrypted until `gm-sidecar host` runs."
        ));
    }
    service::install_and_start()?;
    let state =
        wait_until_ready(directory, &request, Duration::from_secs(arguments.timeout.into()))
            .await?;
    Ok(format!("Joined as `{name}`: {state}."))
}

/// Checks that the token is for this host, and returns the interfaces that have its addresses.
async fn check_host(token: &JoinToken) -> Result<Vec<String>, HostError> {
    let refuse = |error: &dyn ToString| HostError::Refused(error.to_string());
    let mut detected = Vec::new();
    for entry in nix::ifaddrs::getifaddrs().map_err(|it| refuse(&it))? {
        let address = entry.address.and_then(|it| {
            it.as_sockaddr_in()
                .map(|it| IpAddr::from(it.ip()))
                .or(it.as_sockaddr_in6().map(|it| it.ip().into()))
        });
        // An IPv4 address can have a label such as `eth0:1`.
        let name = entry.interface_name.split(':').next().unwrap_or_default().to_owned();
        if address.is_some_and(|it| token.addresses.contains(&it)) && !detected.contains(&name) {
            detected.push(name);
        }
    }
    if detected.is_empty() {
        let listed = token.addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        return Err(refuse(&format!(
            "the token is for the host with the address {listed}, which no interface has; members must reach a host without NAT"
        )));
    }
    detected.retain(|it| it != "lo");
    let mut interfaces = token.interfaces.clone();
    resolve_interfaces(&mut interfaces, &detected);
    for name in &interfaces {
        check_interface("", name).map_err(|it| refuse(&it.problem))?;
    }
    check_interfaces(&interfaces).await.map_err(|it| refuse(&it))?;
    for port in [IkeConfig::default().port, 4500] {
        if let Err(error) = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))
            && describe_running_member().is_none()
        {
            return Err(refuse(&format!(
                "cannot use UDP port {port}: {error}; find its process with `ss -lunp` and stop it"
            )));
        }
    }
    Ok(interfaces)
}

fn stage(
    directory: &Path,
    token: &JoinToken,
    interfaces: Vec<String>,
    is_first: bool,
) -> Result<(), HostError> {
    let write = |name, text: &str| {
        let path = directory.join(name);
        crate::replace_file(&path, text.as_bytes()).map(drop).map_err(HostError::with_path(&path))
    };
    if Record::load(directory)?.is_none_or(|it| it.host != token.host) {
        remove_directory(directory)?;
        crate::create_private_dir(directory).map_err(HostError::with_path(directory))?;
        write(TOKEN_FILE, &bearer_token::generate(&token.host))?;
    }
    if is_first {
        write(JOINING_FILE, "")?;
    }
    write(
        ENDPOINT_FILE,
        &token.operator.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"),
    )?;
    write(SERVER_NAME_FILE, &token.server_name)?;
    write(TRUST_FILE, &token.ca_bundle)?;
    let record = Record { format: FORMAT, host: token.host.clone(), interfaces };
    write(RECORD_FILE, &serde_json::to_string(&record).expect("all keys are strings"))
}

fn build_client(directory: &Path) -> OperatorClient {
    OperatorClient::new(directory, Mark::own(None).value, OperatorTrust::default())
}

async fn bind(
    directory: &Path,
    request: &JoinRequest,
    attempts: usize,
) -> Result<(), OperatorError> {
    let operator = build_client(directory);
    let post = || operator.post::<JoinResponse>(JOIN, request, Duration::ZERO);
    for _ in 1..attempts {
        if post().await.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    post().await.map(drop)
}

async fn wait_until_ready(
    directory: &Path,
    request: &JoinRequest,
    timeout: Duration,
) -> Result<String, HostError> {
    let operator = build_client(directory);
    let deadline = Instant::now() + timeout;
    let is_member_ready = || {
        super::control_socket().is_some_and(|it| client::fetch_status(&it).is_ok_and(|it| it.ready))
    };
    let mut last = String::new();
    loop {
        let state = match operator
            .post::<JoinResponse>(JOIN, request, Duration::ZERO)
            .await
            .map(Option::unwrap_or_default)
        {
            Ok(response) if response.ready && is_member_ready() => return Ok(response.message),
            Ok(response) if response.ready => "waiting for the member on this host".to_owned(),
            Ok(response) => response.message,
            Err(error) => error.to_string(),
        };
        if state != last && !state.is_empty() {
            runtime::print_error!("{state}");
            last = state;
        }
        if Instant::now() >= deadline {
            return Err(HostError::NotReady(last));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_token_is_not_quoted() {
        for text in ["", "\"hunter2\"", "{\"operator\":\"hunter2\"}", "{\"secret\":\"hunter2"] {
            let message = parse_token(text).err().expect("invalid").to_string();
            assert!(message.contains("member add") && !message.contains("hunter2"), "{message}");
        }
    }
}
