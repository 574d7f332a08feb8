//! One-time bootstrap of the Raft cluster.
//!
//! The first configured key server bootstraps the cluster once all peers have responded, have no
//! state and agree that it is first. If a cluster already exists, a key server with an empty data
//! directory requests to join and waits. An empty directory alone does not show that no cluster
//! exists.

use std::collections::BTreeMap;

use futures::future::join_all;

use super::membership::{HELLO_TIMEOUT, MembershipManager};
use super::plan::desired_voters;
use super::roster::InitialMember;
use super::state_machine::Application;
use super::transport::{CallError, Hello};
use crate::raft_types::{Incarnation, KeyServerNode, NodeId};

/// The action that a key server with an empty Raft log takes.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// Bootstrap the cluster with these peers.
    Form(Vec<(NodeId, KeyServerNode)>),
    /// Wait, with a human-readable reason.
    Wait(String),
}

impl<A: Application> MembershipManager<A> {
    /// Bootstraps the cluster if this key server is the bootstrap node and no cluster exists yet.
    pub(super) async fn form(&mut self) {
        self.introduce(true);
        let peers = &self.links.peers;
        peers.retain(&self.roster.addresses());
        let others: Vec<InitialMember> = self.roster.others().cloned().collect();
        let answers = join_all(
            others
                .iter()
                .map(|it| peers.hello(&it.address, HELLO_TIMEOUT)),
        )
        .await;
        if let Some(incarnation) = self.links.join_requests.formed(runtime::clock::now()) {
            self.say(Some(format!(
                "this data directory is empty, but a key server of incarnation {incarnation} contacted this one: waiting for the primary to add this key server"
            )));
            return;
        }
        let own = &self.roster.own.name;
        let founder = self.roster.founder();
        match decide(own, founder, others.iter().zip(answers)) {
            Decision::Wait(why) => self.say(Some(why)),
            Decision::Form(mut members) => {
                members.push((self.links.store.node_id(), self.roster.own.clone()));
                self.initialise(members).await;
            }
        }
    }

    async fn initialise(&mut self, mut members: Vec<(NodeId, KeyServerNode)>) {
        let stored = self.links.store.identity().incarnation;
        let incarnation = stored.unwrap_or_else(|| Incarnation(runtime::entropy::bytes()));
        if let Err(error) = self.links.store.adopt(incarnation).await {
            tracing::warn!(%error, "cannot store the incarnation");
            return;
        }
        // Choose the initial voters in configuration order. The leader adds the remaining key
        // servers later.
        let order = |node: &KeyServerNode| {
            let mut configured = self.roster.initial_members.iter();
            configured.position(|member| member.name == node.name)
        };
        let count = members.len();
        members.sort_by_key(|(_, node)| order(node));
        members.truncate(desired_voters(count));
        let voters: BTreeMap<NodeId, KeyServerNode> = members.into_iter().collect();
        match self.links.raft.initialize(voters).await {
            Ok(()) => {
                tracing::info!(%incarnation, key_servers = count, "bootstrapped the Raft cluster");
            }
            Err(error) => tracing::warn!(%error, "cannot bootstrap the Raft cluster"),
        }
    }
}

/// Decides whether the key server `own_name`, whose log is empty, bootstraps the cluster, given the
/// hello responses of all peers.
fn decide<'a>(
    own: &str,
    founder: &str,
    others: impl Iterator<Item = (&'a InitialMember, Result<Hello, CallError>)>,
) -> Decision {
    let mut present = Vec::new();
    let mut absent = Vec::new();
    for (member, answer) in others {
        match answer {
            Ok(hello) if hello.initialised || hello.incarnation.is_some() => {
                return Decision::Wait(format!(
                    "this data directory is empty, but {} belongs to an existing cluster: waiting for the primary to add this key server",
                    member.name
                ));
            }
            Ok(hello) if hello.node.name != member.name => absent.push(format!(
                "{} (key server {} answers at {})",
                member.name, hello.node.name, member.address
            )),
            Ok(hello) if hello.founder != founder => absent.push(format!(
                "{} (its configuration names {} first, but the local one names {founder})",
                member.name, hello.founder
            )),
            Ok(hello) => present.push((hello.node_id, hello.node)),
            Err(error) => absent.push(format!("{} ({error})", member.name)),
        }
    }
    if !absent.is_empty() {
        return Decision::Wait(format!(
            "this data directory is empty, and all key servers must respond to rule out an existing cluster: waiting for {}",
            absent.join(", ")
        ));
    }
    if own != founder {
        return Decision::Wait(format!("waiting for {founder} to bootstrap the cluster"));
    }
    Decision::Form(present)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str) -> InitialMember {
        InitialMember {
            name: name.to_owned(),
            address: format!("{name}.ks:9443"),
            priority: 100,
        }
    }

    fn empty(node_id: NodeId, name: &str) -> Result<Hello, CallError> {
        Ok(Hello {
            node_id,
            node: KeyServerNode {
                name: name.to_owned(),
                ..KeyServerNode::default()
            },
            incarnation: None,
            initialised: false,
            founder: "ks-0".to_owned(),
        })
    }

    fn silent() -> Result<Hello, CallError> {
        Err(CallError::Unreachable("no such name".to_owned()))
    }

    fn decision(own: &str, answers: [Result<Hello, CallError>; 2]) -> Decision {
        let all = ["ks-0", "ks-1", "ks-2"].map(member);
        let others = all.iter().filter(|member| member.name != own);
        decide(own, "ks-0", others.zip(answers))
    }

    fn reason(decision: Decision) -> String {
        match decision {
            Decision::Wait(why) => why,
            Decision::Form(members) => panic!("formed with {members:?}"),
        }
    }

    #[test]
    fn only_the_first_forms_and_only_when_all_answer_and_are_empty() {
        let formed = decision("ks-0", [empty(1, "ks-1"), empty(2, "ks-2")]);
        assert!(matches!(formed, Decision::Form(members) if members.len() == 2));
        let second = decision("ks-1", [empty(0, "ks-0"), empty(2, "ks-2")]);
        assert_eq!(reason(second), "waiting for ks-0 to bootstrap the cluster");
    }

    #[test]
    fn with_anybody_silent_it_waits_and_says_for_whom() {
        let why = reason(decision("ks-0", [silent(), silent()]));
        assert!(
            why.contains("ks-1 (not connected: no such name), ks-2 ("),
            "{why}"
        );
        reason(decision("ks-0", [empty(1, "ks-1"), silent()]));
    }

    #[test]
    fn beside_one_that_belongs_to_a_group_it_waits_even_when_others_are_silent() {
        for (initialised, incarnation) in [(true, None), (false, Some(Incarnation([1; 16])))] {
            let belongs = empty(2, "ks-2").map(|hello| Hello {
                initialised,
                incarnation,
                ..hello
            });
            let why = reason(decision("ks-0", [silent(), belongs]));
            assert!(why.contains("ks-2 belongs to an existing cluster"), "{why}");
        }
    }

    #[test]
    fn nothing_is_formed_while_two_configurations_name_different_founders() {
        let other = empty(1, "ks-1").map(|hello| Hello {
            founder: "ks-1".to_owned(),
            ..hello
        });
        let why = reason(decision("ks-0", [other, empty(2, "ks-2")]));
        assert!(why.contains("names ks-1 first"), "{why}");
    }
}
