//! The subcommands for a gateway or VM that joins a cluster's group.

use std::io::{IsTerminal, stdin};

use crds::enrolment::NodeLimitation;
use gm_sidecar_member::host::JoinArguments;
use gm_sidecar_member::host::{self, HostError};
use gm_sidecar_member::requirements::{self, Role};
use runtime::{exit, systemd_notify, text};

use super::{
    ExitError, build_tokio_runtime, check, classify_error, enrol_and_run, print_output,
    to_preflight_error,
};

impl From<HostError> for ExitError {
    fn from(error: HostError) -> Self {
        match error {
            HostError::Refused(_) => Self::usage_error(error),
            HostError::NotReady(_) => Self(exit::CHECKS_FAILED, error.to_string()),
            HostError::Run(error) => classify_error(error),
            _ => Self::runtime_error(error),
        }
    }
}

pub(super) fn join(arguments: &JoinArguments) -> Result<(), ExitError> {
    let text = match &arguments.token_file {
        Some(path) => text::read(path).map_err(|error| format!("{}: {error}", path.display())),
        None if stdin().is_terminal() => Ok(Default::default()),
        None => text::read_from(stdin()).map_err(|error| format!("standard input: {error}")),
    };
    let token = host::parse_token(&text.map_err(to_preflight_error)?)?;
    check::require_net_admin().map_err(to_preflight_error)?;
    let role = if token.is_gateway { Role::Gateway } else { Role::Host };
    let limitations = requirements::try_features(role).map_err(to_preflight_error)?;
    if limitations.contains(&NodeLimitation::NoConnectionListing) {
        runtime::print_error!(
            "warning: the kernel lacks CONFIG_INET_DIAG or CONFIG_NF_CT_NETLINK, so open connections to members may break"
        );
    }
    let result = build_tokio_runtime()?.block_on(host::join(token, arguments))?;
    print_output(format_args!("{result}\n"))
}

pub(super) fn leave() -> Result<(), ExitError> {
    build_tokio_runtime()?.block_on(host::leave())?;
    print_output(format_args!(
        "This host encrypts nothing now. Members drop its traffic for as long as its GroupMember exists.\n"
    ))
}

pub(super) fn run() -> Result<(), ExitError> {
    if build_tokio_runtime()?.block_on(host::clean_up_if_removed())? {
        return Ok(());
    }
    let (environment, rules) = build_tokio_runtime()?.block_on(host::install_initial_firewall())?;
    host::update_units();
    // At boot, the network starts after this unit, and enrolling may need the network.
    systemd_notify::notify_started();
    enrol_and_run(environment, rules, None)?;
    build_tokio_runtime()?.block_on(host::clean_up_if_removed())?;
    Ok(())
}
