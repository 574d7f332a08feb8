//! Rules and their statements.

use std::fmt::{self, Display};

use super::expression::{Expr, Symbol, Value, write_joined};
use crate::Reason;

/// Statements, which the kernel runs in order until one does not match or gives a verdict.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rule(pub Vec<Statement>);

/// Builds a [`Rule`] from statements, optional statements and other rules.
#[macro_export]
macro_rules! rule {
    ($($part:expr),+ $(,)?) => {{
        let mut rule = $crate::nft::Rule::default();
        $(rule.0.extend($part);)+
        rule
    }};
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Statement {
    Match(Expr, Operator, Value),
    /// Matches if any of these bits is set.
    HasAny(Expr, Vec<Symbol>),
    Assign(Expr, Expr),
    /// Counts the packet in a named counter.
    Count(String),
    /// Changes an element of a set. It does not match if the set is full.
    Element {
        operation: SetOperation,
        set: String,
        key: Expr,
    },
    NoTrack,
    Accept,
    Return,
    Jump(String),
    Goto(String),
    /// Goes to the chain that counts, records and then discards the packet.
    Refuse(Refusal),
    /// Only the chain of a [`Refusal`] has this verdict, or the next two.
    Drop,
    RejectWithReset,
    RejectWithIcmp,
    /// Sends the frame to this device instead, with a destination MAC address of zero.
    Divert(String),
    /// Text for NAT and other rules that the tracer does not know. It must not drop a packet.
    Raw(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    Equal,
    NotEqual,
    AtMost,
    AtLeast,
    Above,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetOperation {
    Add,
    /// Adds the element, or restarts its timeout.
    Update,
    /// Also counts the packet in the element.
    Count,
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Refusal {
    pub reason: Reason,
    /// The group whose policy the packet violates.
    pub group_id: Option<u32>,
    /// Whether the sender gets a TCP reset or an ICMP error.
    pub responds: bool,
}

impl Refusal {
    /// Returns the reason's label, followed by any group ID.
    pub(crate) fn name(self) -> String {
        match self.group_id {
            Some(id) => format!("{}_{id}", self.reason.label()),
            None => self.reason.label().to_owned(),
        }
    }

    pub(crate) fn chain(self) -> String {
        format!("{}_{}", if self.responds { "reject" } else { "drop" }, self.name())
    }
}

pub fn jump(chain: impl Into<String>) -> Statement {
    Statement::Jump(chain.into())
}

pub fn goto(chain: impl Into<String>) -> Statement {
    Statement::Goto(chain.into())
}

pub fn count(counter: impl Into<String>) -> Statement {
    Statement::Count(counter.into())
}

pub fn raw(text: impl Into<String>) -> Statement {
    Statement::Raw(text.into())
}

impl Expr {
    /// Matches a value, or any value of a network, range or set.
    pub fn is(self, value: impl Into<Value>) -> Statement {
        Statement::Match(self, Operator::Equal, value.into())
    }

    pub fn is_not(self, value: impl Into<Value>) -> Statement {
        Statement::Match(self, Operator::NotEqual, value.into())
    }

    pub fn at_most(self, value: impl Into<Value>) -> Statement {
        Statement::Match(self, Operator::AtMost, value.into())
    }

    pub fn at_least(self, value: impl Into<Value>) -> Statement {
        Statement::Match(self, Operator::AtLeast, value.into())
    }

    pub fn above(self, value: impl Into<Value>) -> Statement {
        Statement::Match(self, Operator::Above, value.into())
    }

    pub fn has_any(self, flags: impl Into<Vec<Symbol>>) -> Statement {
        Statement::HasAny(self, flags.into())
    }

    pub fn set(self, value: impl Into<Self>) -> Statement {
        Statement::Assign(self, value.into())
    }
}

impl SetOperation {
    pub fn on(self, set: String, key: Expr) -> Statement {
        Statement::Element { operation: self, set, key }
    }
}

impl IntoIterator for Statement {
    type Item = Self;
    type IntoIter = std::iter::Once<Self>;

    fn into_iter(self) -> Self::IntoIter {
        std::iter::once(self)
    }
}

impl IntoIterator for Rule {
    type Item = Statement;
    type IntoIter = std::vec::IntoIter<Statement>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl Display for Rule {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_joined(formatter, &self.0, " ")
    }
}

impl Display for Statement {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Match(left, operator, right) => {
                let operator = match operator {
                    // Without it, `nft` would test masked flags for any common bit.
                    Operator::Equal if matches!(left, Expr::And(..)) => " == ",
                    Operator::Equal => " ",
                    Operator::NotEqual => " != ",
                    Operator::AtMost => " <= ",
                    Operator::AtLeast => " >= ",
                    Operator::Above => " > ",
                };
                write!(formatter, "{left}{operator}{right}")
            }
            Self::HasAny(left, flags) => {
                write!(formatter, "{left} ")?;
                write_joined(formatter, flags.iter().map(|flag| flag.0), ",")
            }
            Self::Assign(target, value) => write!(formatter, "{target} set {value}"),
            Self::Count(counter) => write!(formatter, "counter name {counter}"),
            Self::Element { operation, set, key } => match operation {
                SetOperation::Add => write!(formatter, "add @{set} {{ {key} }}"),
                SetOperation::Update => write!(formatter, "update @{set} {{ {key} }}"),
                SetOperation::Count => write!(formatter, "update @{set} {{ {key} counter }}"),
                SetOperation::Delete => write!(formatter, "delete @{set} {{ {key} }}"),
            },
            Self::NoTrack => formatter.write_str("notrack"),
            Self::Accept => formatter.write_str("accept"),
            Self::Return => formatter.write_str("return"),
            Self::Jump(chain) => write!(formatter, "jump {chain}"),
            Self::Goto(chain) => write!(formatter, "goto {chain}"),
            Self::Refuse(refusal) => write!(formatter, "goto {}", refusal.chain()),
            Self::Drop => formatter.write_str("drop"),
            Self::RejectWithReset => formatter.write_str("reject with tcp reset"),
            Self::RejectWithIcmp => formatter.write_str("reject"),
            Self::Divert(device) => {
                write!(formatter, "ether daddr set 00:00:00:00:00:00 fwd to \"{device}\"")
            }
            Self::Raw(text) => formatter.write_str(text),
        }
    }
}
