//! Tables, and their counters, sets and chains.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::time::Duration;

use gm_core::ip::Family;

use super::expression::Value;
use super::rule::Rule;
use super::{family_keywords, with_family};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableFamily {
    Inet,
    /// The family of per-device hooks, which some kernels lack.
    Netdev,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableName {
    pub family: TableFamily,
    pub name: String,
}

/// The contents of a table, without the elements that the member or its rules add later.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    pub counters: BTreeSet<String>,
    pub sets: Vec<Set>,
    pub chains: Vec<Chain>,
}

/// A set or a map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Set {
    pub name: String,
    pub is_map: bool,
    /// Such as `type ipv4_addr . inet_service`, or `typeof` and an expression.
    pub key_type: String,
    pub size: Option<usize>,
    pub flags: Option<&'static str>,
    pub timeout: Option<Duration>,
    /// Further declarations, each with its semicolon.
    pub options: Option<&'static str>,
    /// The elements with which it is created, in the syntax of `nft`.
    pub elements: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    pub name: String,
    /// `Some` for a base chain.
    pub hook: Option<Hook>,
    pub devices: Devices,
    pub rules: Vec<Rule>,
}

/// The type, hook and priority of a base chain. [`crate::layout`] has all of them.
///
/// The kernel runs all `nat` chains of a hook together, at -100 for DNAT and 100 for SNAT. Their
/// priorities only order them among each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hook(pub ChainType, pub HookPoint, pub i32);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChainType {
    Filter,
    Nat,
    /// A filter after which the kernel routes a changed packet again.
    Route,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HookPoint {
    Ingress,
    Prerouting,
    Input,
    Forward,
    Output,
    Postrouting,
    Egress,
}

/// The devices of an ingress or egress hook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Devices {
    Any,
    /// The form that an `inet` table needs.
    One(String),
    Several(Vec<String>),
}

impl TableName {
    pub fn inet(name: &str) -> Self {
        Self { family: TableFamily::Inet, name: name.to_owned() }
    }
}

impl Table {
    pub fn add_chain(&mut self, name: impl Into<String>, rules: impl Into<Vec<Rule>>) {
        let name = name.into();
        self.chains.push(Chain { name, hook: None, devices: Devices::Any, rules: rules.into() });
    }

    pub fn add_base_chain(&mut self, name: &str, hook: Hook, rules: impl Into<Vec<Rule>>) {
        self.add_device_chain(name, hook, Devices::Any, rules);
    }

    pub fn add_device_chain(
        &mut self,
        name: &str,
        hook: Hook,
        devices: Devices,
        rules: impl Into<Vec<Rule>>,
    ) {
        let name = name.to_owned();
        self.chains.push(Chain { name, hook: Some(hook), devices, rules: rules.into() });
    }

    pub fn find_chain(&self, name: &str) -> Option<&Chain> {
        self.chains.iter().find(|chain| chain.name == name)
    }

    pub fn find_set(&self, name: &str) -> Option<&Set> {
        self.sets.iter().find(|set| set.name == name)
    }
}

impl Set {
    pub fn new(name: impl Into<String>, key_type: impl Into<String>) -> Self {
        Self { name: name.into(), key_type: key_type.into(), ..Self::default() }
    }

    pub fn map(name: impl Into<String>, key_type: impl Into<String>) -> Self {
        Self { is_map: true, ..Self::new(name, key_type) }
    }

    /// Declares `<name>_ipv4` or `<name>_ipv6`, whose key is an address and then the types `rest`.
    pub fn of_addresses(name: &str, family: Family, rest: &[&str]) -> Self {
        let address = format!("type {}_addr", family_keywords(family).1);
        Self::new(with_family(name, family), [&[address.as_str()], rest].concat().join(" . "))
    }

    /// Lets rules add up to `size` elements, each of which expires after `timeout`.
    pub fn expiring(self, size: usize, timeout: Duration) -> Self {
        Self { size: Some(size), flags: Some("dynamic,timeout"), timeout: Some(timeout), ..self }
    }

    /// Returns whether all its elements come from the member's batches, and none from rules.
    pub fn is_filled_by_member(&self) -> bool {
        self.flags.is_none() && self.elements.is_empty()
    }

    pub(super) fn keyword(&self) -> &'static str {
        if self.is_map { "map" } else { "set" }
    }

    /// Displays the part of the declaration that follows the name.
    pub(super) fn body(&self) -> impl Display {
        fmt::from_fn(|formatter| {
            write!(formatter, "{{ {};", self.key_type)?;
            if let Some(size) = self.size {
                write!(formatter, " size {size};")?;
            }
            if let Some(flags) = self.flags {
                write!(formatter, " flags {flags};")?;
            }
            match self.timeout.map(|timeout| timeout.as_secs()) {
                Some(seconds) if seconds.is_multiple_of(24 * 3600) => {
                    write!(formatter, " timeout {}h;", seconds / 3600)?;
                }
                Some(seconds) => write!(formatter, " timeout {seconds}s;")?,
                None => {}
            }
            if let Some(options) = &self.options {
                write!(formatter, " {options}")?;
            }
            if !self.elements.is_empty() {
                write!(formatter, " elements = {{ {} }};", self.elements.join(", "))?;
            }
            formatter.write_str(" }")
        })
    }
}

impl Display for TableName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.family {
            TableFamily::Inet => write!(formatter, "inet {}", self.name),
            TableFamily::Netdev => write!(formatter, "netdev {}", self.name),
        }
    }
}

/// Displays what stands between the braces of `table`.
impl Display for Table {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for counter in &self.counters {
            writeln!(formatter, "\tcounter {counter} {{ }}")?;
        }
        self.sets.iter().try_for_each(|set| set.fmt(formatter))?;
        self.chains.iter().try_for_each(|chain| chain.fmt(formatter))
    }
}

impl Display for Set {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(formatter, "\t{} {} {}", self.keyword(), self.name, self.body())
    }
}

impl Display for Chain {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(formatter, "\tchain {} {{", self.name)?;
        if let Some(Hook(kind, point, priority)) = self.hook {
            let kind = format!("{kind:?} hook {point:?}").to_lowercase();
            let devices = match &self.devices {
                Devices::Any => String::new(),
                Devices::One(device) => format!(" device \"{device}\""),
                Devices::Several(devices) => {
                    format!(" devices = {}", Value::list(devices.iter().map(String::as_str)))
                }
            };
            writeln!(formatter, "\t\ttype {kind}{devices} priority {priority}; policy accept;")?;
        }
        for rule in &self.rules {
            writeln!(formatter, "\t\t{rule}")?;
        }
        formatter.write_str("\t}\n")
    }
}
