//! Parses a configuration's statement tree into a [`Device`].

mod access_list;
mod group;
mod ike;
mod ipsec;
mod member;

use super::IosConfigFile;
use super::device::Device;
use super::note::{ImportNotes, Severity};
use super::running_config;
use super::statement::Statement;

/// Parser state: the device being built and the import notes.
pub(super) struct DeviceParser<'a> {
    device: Device,
    notes: &'a mut ImportNotes,
    /// Whether the existing Cisco routers will join the imported groups over GDOI
    /// (`--keep-routers`).
    keep_routers: bool,
}

impl DeviceParser<'_> {
    fn add_note(&mut self, statement: &Statement, severity: Severity, reason: &str) {
        let message = format!("`{}`: {reason}", statement.redacted_text());
        self.notes.add(self.device.source, statement.line, severity, message);
    }

    fn report_not_imported(&mut self, statement: &Statement, reason: &str) {
        self.add_note(statement, Severity::Lost, reason);
    }

    fn report_hint(&mut self, statement: &Statement, reason: &str) {
        self.add_note(statement, Severity::Hint, reason);
    }

    fn report_changed_behaviour(&mut self, statement: &Statement, reason: &str) {
        self.add_note(statement, Severity::Changed, reason);
    }

    fn report_unrecognised_command(&mut self, statement: &Statement) {
        self.report_not_imported(statement, "unrecognised command");
    }
}

/// Parses each IOS configuration file into a `Device`. Skips commands that are unrelated to GET
/// VPN.
pub(super) fn parse_devices(
    sources: &[IosConfigFile<'_>],
    keep_routers: bool,
    notes: &mut ImportNotes,
) -> Vec<Device> {
    let read = sources.iter().map(|source| {
        let device = Device { source: notes.add_source(source.name), ..Device::default() };
        let mut parser = DeviceParser { device, notes, keep_routers };
        for statement in running_config::parse_configuration(source.text) {
            parser.parse_command(&statement);
        }
        let mut device = parser.device;
        device.ike.policies.sort_by_key(|policy| policy.number);
        device
    });
    read.collect()
}

impl DeviceParser<'_> {
    fn parse_command(&mut self, statement: &Statement) {
        let word = |index| statement.word(index).to_ascii_lowercase();
        let first = word(0);
        let second = word(1);
        let third = word(2);
        match (first.as_str(), second.as_str(), third.as_str()) {
            ("hostname", name, _) if !name.is_empty() => {
                self.device.hostname = Some(statement.word(1).to_owned());
            }
            ("crypto", "gdoi" | "gkm", "group") => self.parse_group(statement),
            ("crypto", "isakmp", _) => self.parse_isakmp_command(statement),
            ("crypto", "ikev2", "proposal") => self.parse_ikev2_proposal(statement),
            ("crypto", "ikev2", "profile") => self.parse_ikev2_profile(statement),
            ("crypto", "ikev2", "keyring") => self.parse_ikev2_keyring(statement),
            ("crypto", "identity", _) => self.parse_crypto_identity(statement),
            ("crypto", "ipsec", "transform-set") => self.parse_transform_set(statement),
            ("crypto", "ipsec", "profile") => self.parse_ipsec_profile(statement),
            ("crypto", "ipsec", "security-association") => self.parse_global_sa_setting(statement),
            ("crypto", "map", _) => self.parse_crypto_map(statement),
            ("ip" | "ipv6", "access-list", _) => self.parse_access_list(statement),
            ("object-group", "service", _) => self.parse_service_group(statement),
            ("object-group", ..) => self.parse_network_group(statement),
            ("interface", _, _) => self.parse_interface(statement),
            _ => self.report_not_imported(
                statement,
                "the command is outside its configuration mode, so IOS would reject it",
            ),
        }
    }
}
