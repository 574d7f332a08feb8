//! Parses a configuration's statement tree into a [`Device`].

mod access_list;
mod group;
mod ike;
mod ipsec;
mod member;

use super::Source;
use super::device::Device;
use super::note::{Notes, Weight};
use super::running;
use super::statement::Statement;

/// Parser state: the device being built and the import notes.
pub(super) struct Reader<'a> {
    device: Device,
    notes: &'a mut Notes,
    /// Whether the routers are kept as GDOI members (`--keep-routers`).
    for_routers: bool,
}

impl Reader<'_> {
    fn note(&mut self, statement: &Statement, weight: Weight, why: &str) {
        let message = format!("`{}`: {why}", statement.text());
        self.notes
            .add(self.device.source, statement.line, weight, message);
    }

    fn lost(&mut self, statement: &Statement, why: &str) {
        self.note(statement, Weight::Lost, why);
    }

    fn hint(&mut self, statement: &Statement, why: &str) {
        self.note(statement, Weight::Hint, why);
    }

    fn changed(&mut self, statement: &Statement, why: &str) {
        self.note(statement, Weight::Changed, why);
    }

    fn not_understood(&mut self, statement: &Statement) {
        self.lost(statement, "unrecognised command");
    }
}

/// Parses each source into a device, skipping commands that are unrelated to GET VPN.
pub(super) fn devices(sources: &[Source<'_>], for_routers: bool, notes: &mut Notes) -> Vec<Device> {
    let read = sources.iter().map(|source| {
        let device = Device {
            source: notes.open(source.name),
            ..Device::default()
        };
        let mut reader = Reader {
            device,
            notes,
            for_routers,
        };
        for statement in running::configuration(source.text) {
            reader.command(&statement);
        }
        let mut device = reader.device;
        device.ike.policies.sort_by_key(|policy| policy.number);
        device
    });
    read.collect()
}

impl Reader<'_> {
    fn command(&mut self, statement: &Statement) {
        let word = |index| statement.word(index).to_ascii_lowercase();
        let (first, second, third) = (word(0), word(1), word(2));
        match (first.as_str(), second.as_str(), third.as_str()) {
            ("hostname", name, _) if !name.is_empty() => {
                self.device.hostname = Some(statement.word(1).to_owned());
            }
            ("crypto", "gdoi" | "gkm", "group") => self.group(statement),
            ("crypto", "isakmp", _) => self.isakmp(statement),
            ("crypto", "ikev2", "proposal") => self.ikev2_proposal(statement),
            ("crypto", "ikev2", "profile") => self.ikev2_profile(statement),
            ("crypto", "ikev2", "keyring") => self.ikev2_keyring(statement),
            ("crypto", "identity", _) => self.crypto_identity(statement),
            ("crypto", "ipsec", "transform-set") => self.transform_set(statement),
            ("crypto", "ipsec", "profile") => self.ipsec_profile(statement),
            ("crypto", "ipsec", "security-association") => self.ipsec_global(statement),
            ("crypto", "map", _) => self.crypto_map(statement),
            ("ip" | "ipv6", "access-list", _) => self.access_list(statement),
            ("object-group", "service", _) => self.service_group(statement),
            ("object-group", ..) => self.object_group(statement),
            ("interface", _, _) => self.interface(statement),
            _ => self.lost(
                statement,
                "the command is outside its configuration mode, so IOS would reject it",
            ),
        }
    }
}
