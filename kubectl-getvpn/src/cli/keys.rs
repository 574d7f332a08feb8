//! Arguments of the commands that manage a group's keys.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::cluster::object_reference;

/// The arguments `[GROUP] MEMBER`.
// With `allow_missing_positional`, clap would refuse a flag between the two.
#[derive(Args, Debug)]
pub struct MemberName {
    /// Group name; leave it out for the only group that the namespace has or uses
    #[arg(value_name = "GROUP")]
    first: String,
    /// A host's name, or an identity or registration ID from `members -o wide`. If the member is not
    /// registered, include the identity type, such as `FQDN:`
    #[arg(value_name = "MEMBER")]
    second: Option<String>,
}

impl MemberName {
    /// Parses the group's name. Clap cannot, because the first argument may be the member.
    pub(crate) fn parse_group(&mut self) -> Result<(), String> {
        if let Some(group) = self.group() {
            *group = object_reference::parse_group(group)?;
        }
        Ok(())
    }

    pub(crate) fn group(&mut self) -> Option<&mut String> {
        self.second.is_some().then_some(&mut self.first)
    }

    pub(crate) fn member(self) -> String {
        self.second.unwrap_or(self.first)
    }
}

/// Subcommands of `rsa`.
#[derive(Debug, Subcommand)]
pub enum RsaCommand {
    /// Show the signing key's label, algorithm and fingerprint
    Show {
        /// Group name; by default the only group that the namespace has or uses
        #[arg(value_parser = object_reference::parse_group)]
        group: Option<String>,
    },
    /// Export the signing key, encrypted with a passphrase. Reads the passphrase from a prompt or
    /// standard input
    #[command(after_help = "Example:\n  kubectl getvpn rsa export -n shop > signing-key.pem")]
    Export {
        /// Group name; by default the only group that the namespace has or uses
        #[arg(value_parser = object_reference::parse_group)]
        group: Option<String>,
    },
    /// Rotate the signing key. The old key is used until every member has the new key, and is then
    /// deleted
    #[command(after_help = "Example:\n  kubectl getvpn rsa rotate -n shop")]
    Rotate {
        /// Group name; by default the only group that the namespace has or uses
        #[arg(value_parser = object_reference::parse_group)]
        group: Option<String>,
        /// Label of the new key; by default the current label with its number incremented
        #[arg(long)]
        label: Option<String>,
    },
    /// Import a signing key from a file. Reads the passphrase from a prompt or standard input
    #[command(
        after_help = "Example:\n  kubectl getvpn rsa import -n shop --file signing-key.pem --label imported"
    )]
    Import {
        /// Group name; by default the only group that the namespace has or uses
        #[arg(value_parser = object_reference::parse_group)]
        group: Option<String>,
        /// PEM file of an encrypted PKCS#8 key
        #[arg(short, long)]
        file: PathBuf,
        /// Label of the key
        #[arg(long)]
        label: String,
        /// Allow replacing an existing signing key of the group
        #[arg(long)]
        overwrite: bool,
    },
}

impl RsaCommand {
    pub(crate) fn group_name(&mut self) -> Option<&mut String> {
        let (Self::Show { group }
        | Self::Export { group }
        | Self::Rotate { group, .. }
        | Self::Import { group, .. }) = self;
        group.as_mut()
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Evict {
        #[arg(short)]
        namespace: String,
        #[command(flatten)]
        name: MemberName,
    }

    #[test]
    fn the_group_is_optional_and_flags_can_stand_anywhere() {
        for (line, group) in [
            ("evict wan -n shop db", Some("wan")),
            ("evict -n shop getvpngroup/wan db", Some("wan")),
            ("evict wan db -n shop", Some("wan")),
            ("evict db -n shop", None),
            ("evict -n shop db", None),
        ] {
            let Evict { namespace, mut name } = Evict::try_parse_from(line.split(' ')).expect(line);
            name.parse_group().expect(line);
            assert_eq!(name.group().map(|group| group.as_str()), group, "{line}");
            assert_eq!([namespace, name.member()], ["shop", "db"], "{line}");
        }
    }
}
