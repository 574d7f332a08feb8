//! A table with the contents of its sets, and the evaluation of its chains.

use std::collections::BTreeMap;
use std::sync::Arc;

use gm_core::ip::flow::address_to_u128;

use super::packet::{Packet, Tracking, Unknown, to_number};
use super::sets::Sets;
use super::{Fate, Outcome, TraceError};
use crate::layout::TableId;
use crate::nft::{
    Chain, ChainType, Devices, Expr, Hook, HookPoint, Meta, Operator, Rule, Statement, Table, Value,
};
use crate::{Elements, Reason, Ruleset};

#[derive(Clone, Default)]
pub(super) struct InstalledTable {
    table: Arc<Table>,
    /// The index of each chain.
    chains: Arc<BTreeMap<String, usize>>,
    pub(super) sets: Sets,
}

/// How a rule or a chain ends, unless the packet's way ends there.
enum Verdict {
    Continue,
    Return,
    Accept,
}

/// The run of one base chain.
struct Evaluation<'a, 'p> {
    table: &'a Table,
    chains: &'a BTreeMap<String, usize>,
    sets: &'a mut Sets,
    packet: &'a mut Packet<'p>,
    /// Set once the packet is in the chain of a refusal.
    reason: Option<Reason>,
}

impl InstalledTable {
    pub(super) fn new(id: TableId, ruleset: &Ruleset) -> Self {
        let mut installed = Self::default();
        installed.replace(ruleset.rules.build(id));
        installed.sets.apply(&ruleset.diff_elements(id, &Elements::default()));
        installed
    }

    pub(super) fn update(&mut self, id: TableId, old: &Ruleset, new: &Ruleset) {
        if old.rules != new.rules {
            if new.rules.sets_to_flush(id).is_none() {
                *self = Self::new(id, new);
                return;
            }
            self.replace(new.rules.build(id));
        }
        self.sets.apply(&new.diff_elements(id, &old.elements));
    }

    pub(super) fn change(&mut self, change: impl FnOnce(&mut Table)) {
        let mut table = Table::clone(&self.table);
        change(&mut table);
        self.replace(table);
    }

    fn replace(&mut self, table: Table) {
        let names = table.chains.iter().map(|chain| chain.name.clone());
        self.chains = Arc::new(names.zip(0..).collect());
        self.sets.declare(&table.sets);
        self.table = Arc::new(table);
    }

    /// Returns the index, hook and priority of each base chain that does no NAT.
    pub(super) fn filter_hooks(&self) -> impl Iterator<Item = (usize, HookPoint, i32)> {
        self.table.chains.iter().enumerate().filter_map(|(index, chain)| match chain.hook? {
            Hook(ChainType::Nat, ..) => None,
            Hook(_, point, priority) => Some((index, point, priority)),
        })
    }

    pub(super) fn run_base_chain(
        &mut self,
        index: usize,
        point: HookPoint,
        packet: &mut Packet<'_>,
    ) -> Result<(), Outcome> {
        let Self { table, chains, sets } = self;
        let chain = &table.chains[index];
        let device = if point == HookPoint::Ingress { packet.input } else { packet.output };
        let is_attached = match &chain.devices {
            Devices::Any => true,
            Devices::One(name) => device == Some(name),
            Devices::Several(names) => names.iter().any(|name| device == Some(name)),
        };
        if is_attached {
            Evaluation { table, chains, sets, packet, reason: None }.run_chain(chain)?;
        }
        Ok(())
    }
}

impl Evaluation<'_, '_> {
    fn run_chain(&mut self, chain: &Chain) -> Result<Verdict, Outcome> {
        for rule in &chain.rules {
            match self.run_rule(chain, rule)? {
                Verdict::Continue => {}
                Verdict::Return => break,
                Verdict::Accept => return Ok(Verdict::Accept),
            }
        }
        Ok(Verdict::Continue)
    }

    fn run_rule(&mut self, chain: &Chain, rule: &Rule) -> Result<Verdict, Outcome> {
        let unknown = || {
            Outcome::Error(TraceError::UnknownRule {
                chain: chain.name.clone(),
                rule: rule.to_string(),
            })
        };
        for statement in &rule.0 {
            let (target, returns) = match statement {
                Statement::Accept => return Ok(Verdict::Accept),
                Statement::Return => return Ok(Verdict::Return),
                Statement::Jump(target) => (self.chains.get(target), true),
                Statement::Goto(target) => (self.chains.get(target), false),
                Statement::Refuse(refusal) => {
                    self.reason = Some(refusal.reason);
                    (self.chains.get(&refusal.chain()), false)
                }
                Statement::Drop => {
                    return Err(Outcome::Final(Fate::Dropped(self.reason.ok_or_else(unknown)?)));
                }
                Statement::RejectWithReset | Statement::RejectWithIcmp => {
                    return Err(Outcome::Final(Fate::Rejected(self.reason.ok_or_else(unknown)?)));
                }
                Statement::Divert(device)
                    if self.packet.rules.is_some_and(|rules| rules.firewall.device == *device) =>
                {
                    return Err(Outcome::Final(Fate::Encrypted));
                }
                _ if self.run_statement(statement).map_err(|Unknown| unknown())? => continue,
                _ => break,
            };
            let table = self.table;
            return match self.run_chain(&table.chains[*target.ok_or_else(unknown)?])? {
                Verdict::Continue if !returns => Ok(Verdict::Return),
                verdict => Ok(verdict),
            };
        }
        Ok(Verdict::Continue)
    }

    /// Runs a statement that is no verdict. Returns whether its rule goes on.
    fn run_statement(&mut self, statement: &Statement) -> Result<bool, Unknown> {
        let packet = &mut *self.packet;
        match statement {
            Statement::Match(left, operator, right) => self.compare(left, *operator, right),
            Statement::HasAny(left, flags) => {
                let has_flag =
                    |value: u128| flags.iter().any(|flag| value & u128::from(flag.1) != 0);
                Ok(packet.load(left)?.is_some_and(has_flag))
            }
            Statement::Assign(target, value) => match packet.load(value)? {
                Some(value) => packet.store(target, value),
                None => Ok(false),
            },
            Statement::Count(counter) if self.table.counters.contains(counter) => Ok(true),
            Statement::Element { operation, set, key } => {
                let mut bytes = Vec::new();
                Ok(packet.load_key(key, &mut bytes)?
                    && self.sets.change(
                        set,
                        *operation,
                        bytes,
                        packet.header.total_length,
                        packet.now,
                    )?)
            }
            Statement::NoTrack => {
                packet.tracking = Tracking::Untracked;
                Ok(true)
            }
            _ => Err(Unknown),
        }
    }

    fn compare(&self, left: &Expr, operator: Operator, right: &Value) -> Result<bool, Unknown> {
        let packet = &*self.packet;
        let is_equal = match (left, right) {
            (_, Value::Set(name)) => {
                let mut key = Vec::new();
                if !packet.load_key(left, &mut key)? {
                    return Ok(false);
                }
                self.sets.contains(name, &key, packet.now)?
            }
            (Expr::Meta(Meta::InterfaceName(side)), _) => {
                has_name(right, packet.interface(*side).unwrap_or_default())?
            }
            _ => {
                let Some(value) = packet.load(left)? else {
                    return Ok(false);
                };
                match operator {
                    Operator::Equal | Operator::NotEqual => has_number(right, value)?,
                    Operator::AtMost => return Ok(value <= to_number(right)?),
                    Operator::AtLeast => return Ok(value >= to_number(right)?),
                    Operator::Above => return Ok(value > to_number(right)?),
                }
            }
        };
        match operator {
            Operator::Equal => Ok(is_equal),
            Operator::NotEqual => Ok(!is_equal),
            _ => Err(Unknown),
        }
    }
}

fn has_name(value: &Value, name: &str) -> Result<bool, Unknown> {
    match value {
        Value::Interface(other) => Ok(other == name),
        Value::List(values) => any(values, |value| has_name(value, name)),
        _ => Err(Unknown),
    }
}

fn has_number(value: &Value, number: u128) -> Result<bool, Unknown> {
    match value {
        Value::Network(network) => Ok((address_to_u128(network.network())
            ..=address_to_u128(network.broadcast()))
            .contains(&number)),
        Value::Range(ends) => Ok((to_number(&ends[0])?..=to_number(&ends[1])?).contains(&number)),
        Value::List(values) => any(values, |value| has_number(value, number)),
        _ => Ok(to_number(value)? == number),
    }
}

fn any(values: &[Value], test: impl Fn(&Value) -> Result<bool, Unknown>) -> Result<bool, Unknown> {
    values.iter().try_fold(false, |is_found, value| Ok(is_found || test(value)?))
}
