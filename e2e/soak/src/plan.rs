//! The events of a run: how a seed chooses them, and their file format.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use serde::{Deserialize, Serialize};

use crate::application::{Node, Tier, Workload};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Event {
    /// Seconds after the first `protect`.
    pub(crate) at: u32,
    #[serde(flatten)]
    pub(crate) action: Action,
}

/// What happens. A change to the application applies to both copies.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) enum Action {
    Rollout {
        workload: Workload,
    },
    Scale {
        workload: Workload,
        replicas: u8,
        seconds: u32,
    },
    ForceDelete {
        workload: Workload,
    },
    Drain {
        node: Node,
        seconds: u32,
    },
    PowerOff {
        node: Node,
        seconds: u32,
    },
    Partition {
        node: Node,
        seconds: u32,
    },
    /// Sends SIGKILL. The kubelet or the API server starts again after `seconds`.
    Kill {
        process: Process,
        seconds: u32,
    },
    Suspend {
        process: Process,
        seconds: u32,
    },
    /// Scales the operator to zero.
    StopOperator {
        seconds: u32,
    },
    /// Restarts the operator and the node agents in a rolling update.
    RolloutGetvpn {},
    /// Drops all encrypted packets in the pod's own firewall.
    BlockEncryption {
        workload: Workload,
        seconds: u32,
    },
    Rekey {
        keys: Keys,
    },
    ChangeCipher {
        cipher: String,
        lifetime: u32,
    },
    ChangeNetworkPolicy {
        port: u16,
    },
    DenyOutsiders {
        seconds: u32,
    },
    /// Adds a label to the pods and removes the one that marks them as members.
    RelabelPods {
        workload: Workload,
    },
    UnlabelNamespace {
        tier: Tier,
        seconds: u32,
    },
    /// Runs `protect` until it succeeds, or interrupts it after `interrupt` seconds.
    Protect {
        interrupt: Option<u32>,
    },
    Unprotect {
        tiers: Vec<Tier>,
        interrupt: Option<u32>,
    },
    /// Upgrades from the last release, with which such a run starts.
    Upgrade {},
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Process {
    ApiServer,
    OperatorLeader,
    PrimaryKeyServer,
    AllKeyServers,
    Kubelet(Node),
    Agent(Node),
    Member(Workload),
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Keys {
    Next,
    All,
    KeyEncryptionKey,
}

/// Events in one lane never overlap, because they would undo each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    Nodes,
    ApiServer,
    Operator,
    KeyServers,
    Protection,
    Outsiders,
    Scale,
    Firewall,
}

impl Action {
    pub(crate) fn lane(&self) -> Option<Lane> {
        Some(match self {
            Self::Drain { .. } | Self::PowerOff { .. } | Self::Partition { .. } => Lane::Nodes,
            Self::Kill { process, .. } | Self::Suspend { process, .. } => match process {
                Process::ApiServer => Lane::ApiServer,
                Process::OperatorLeader => Lane::Operator,
                Process::PrimaryKeyServer | Process::AllKeyServers => Lane::KeyServers,
                Process::Kubelet(_) => Lane::Nodes,
                Process::Agent(_) | Process::Member(_) => return None,
            },
            Self::StopOperator { .. } => Lane::Operator,
            Self::Protect { .. } | Self::Unprotect { .. } | Self::UnlabelNamespace { .. } => {
                Lane::Protection
            }
            Self::DenyOutsiders { .. } => Lane::Outsiders,
            Self::Scale { .. } => Lane::Scale,
            Self::BlockEncryption { .. } => Lane::Firewall,
            _ => return None,
        })
    }
}

impl std::fmt::Display for Action {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let json = serde_json::to_string(self).map_err(|_| std::fmt::Error)?;
        let words = json.replace(['{', '}', '"'], "").replace([':', ','], " ");
        formatter.write_str(words.trim_start_matches("do "))
    }
}

pub(crate) fn format(events: &[Event]) -> String {
    let lines = events.iter().filter_map(|event| serde_json::to_string(event).ok());
    lines.map(|line| format!("- {line}\n")).collect()
}

pub(crate) fn read(file: &Path) -> Result<Vec<Event>> {
    let text = std::fs::read_to_string(file).map_err(anyhow::Error::from);
    text.and_then(|text| parse(&text))
        .with_context(|| format!("cannot read the events in {}", file.display()))
}

fn parse(text: &str) -> Result<Vec<Event>> {
    let mut events: Vec<Event> = runtime::yaml::parse(text)?;
    events.sort_by_key(|event| event.at);
    for (index, event) in events.iter().enumerate() {
        let at = event.at;
        match event.action {
            Action::Upgrade {} => {
                ensure!(index == 0, "the upgrade at {at} must be the first event")
            }
            Action::Rollout { workload } | Action::Scale { workload, .. } => {
                ensure!(
                    workload != Workload::Job,
                    "the event at {at} needs a Deployment or StatefulSet"
                );
            }
            _ => {}
        }
    }
    Ok(events)
}

/// Chooses events that start in the first `minutes`. A longer run starts with the same events.
pub(crate) fn generate(seed: u64, minutes: u32) -> Vec<Event> {
    let mut rng = Rng::with_seed(seed);
    let mut events = Vec::new();
    let mut at = 5;
    if seed.is_multiple_of(4) {
        events.push(Event { at, action: Action::Upgrade {} });
        at += 60;
    }
    let mut busy_until = BTreeMap::new();
    while at < minutes * 60 {
        let (actions, seconds) = choose(&mut rng);
        if let Some(lane) = actions[0].lane() {
            let until = busy_until.entry(lane).or_default();
            if *until > at {
                continue;
            }
            *until = at + seconds + 20;
        }
        events.extend(actions.into_iter().map(|action| Event { at, action }));
        at += if rng.u8(0..3) == 0 { rng.u32(0..8) } else { rng.u32(15..50) };
    }
    events
}

/// Returns actions that run one after the other, and about how many seconds they take.
fn choose(rng: &mut Rng) -> (Vec<Action>, u32) {
    let workload = pick(rng, &Workload::lasting().collect::<Vec<_>>());
    let node = pick(rng, &Node::ALL);
    let seconds = rng.u32(5..90);
    let processes = [
        Process::ApiServer,
        Process::OperatorLeader,
        Process::PrimaryKeyServer,
        Process::AllKeyServers,
        Process::Kubelet(node),
        Process::Agent(node),
        Process::Member(workload),
        Process::Member(workload),
    ];
    let process = pick(rng, &processes);
    let action = match rng.u8(0..37) {
        0..4 => Action::Rollout { workload },
        4..6 => Action::Scale {
            workload: pick(rng, &[Workload::Api3, Workload::Web1, Workload::Echo]),
            replicas: rng.u8(2..5),
            seconds,
        },
        6..9 => Action::ForceDelete { workload },
        9 => Action::Drain { node, seconds },
        10 => Action::PowerOff { node, seconds },
        11 => Action::Partition { node, seconds },
        12..17 => Action::Kill { process, seconds },
        17..22 => Action::Suspend { process, seconds },
        22 => Action::StopOperator { seconds },
        23..25 => Action::RolloutGetvpn {},
        25 => Action::BlockEncryption { workload, seconds: seconds + 30 },
        26..28 => {
            Action::Rekey { keys: pick(rng, &[Keys::Next, Keys::All, Keys::KeyEncryptionKey]) }
        }
        28 => Action::ChangeCipher {
            cipher: pick(rng, &["AES256GCM", "AES128GCM", "ChaCha20Poly1305"]).to_owned(),
            lifetime: rng.u32(300..900),
        },
        29 => Action::ChangeNetworkPolicy { port: rng.u16(9001..9100) },
        30 => Action::DenyOutsiders { seconds: seconds + 90 },
        31..33 => Action::RelabelPods { workload },
        33 => Action::UnlabelNamespace { tier: workload.tier(), seconds },
        _ => return (choose_protection(rng), 200),
    };
    (vec![action], seconds + 20)
}

/// Turns encryption off and on again. Each command but the last may be interrupted.
fn choose_protection(rng: &mut Rng) -> Vec<Action> {
    let tiers = if rng.bool() { Tier::ALL.to_vec() } else { vec![pick(rng, &Tier::ALL)] };
    let interrupt = rng.bool().then(|| rng.u32(1..30));
    let mut actions = vec![Action::Unprotect { tiers, interrupt }];
    if rng.bool() {
        actions.push(Action::Protect { interrupt: Some(rng.u32(1..30)) });
    }
    actions.push(Action::Protect { interrupt: None });
    actions
}

fn pick<T: Copy>(rng: &mut Rng, items: &[T]) -> T {
    items[rng.usize(..items.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_events_replay_unchanged() {
        for seed in 0..20 {
            let events = generate(seed, 20);
            assert_eq!(parse(&format(&events)).expect("valid"), events, "seed {seed}");
        }
    }

    #[test]
    fn a_seed_determines_its_events_whatever_the_duration() {
        assert!(generate(7, 20).starts_with(&generate(7, 5)));
        assert_ne!(generate(7, 20), generate(9, 20));
    }

    #[test]
    fn edited_events_are_validated() {
        let events =
            parse("- {at: 9, do: rekey, keys: all}\n- {at: 2, do: protect}").expect("valid");
        assert_eq!(events[0].action, Action::Protect { interrupt: None });
        for (text, expected) in [
            ("- {at: 1, do: drain, node: 4, seconds: 5}", "1, 2 or 3"),
            ("- {at: 1, do: drain, node: 1, secs: 5}", "secs"),
            ("- {at: 1, do: explode}", "explode"),
            ("- {at: 1, do: rollout, workload: job}", "Deployment"),
            ("- {at: 1, do: protect}\n- {at: 2, do: upgrade}", "first event"),
        ] {
            let error = parse(text).expect_err(text).to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
