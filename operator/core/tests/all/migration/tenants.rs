//! Tests rehearsals, and what one namespace can do to the migration of another.

use crds::v1alpha1::{OptOut, OptOutMode, Rehearsal};
use operator_core::resources::opt_out::next_encrypted_namespaces;

use super::*;

fn simulation() -> Simulation {
    let mut sim = Simulation::new("");
    for index in [WEB, DB] {
        sim.report(index).supports_held_back = true;
    }
    sim
}

fn flow(direction: FlowDirection, peer: usize) -> Flow {
    Flow {
        reason: ExposureReason::Migrating,
        direction,
        peer: address(peer),
        protocol: 6,
        port: 5432,
    }
}

impl Simulation {
    /// Returns the step that the feed prescribes between the two pods, on which both must agree.
    fn step_between(&self) -> MigrationStep {
        let [web, db] = [(WEB, DB), (DB, WEB)].map(|(own, peer)| {
            let held = self.feed.held_back.get(NAMES[own]).and_then(|it| it.get(&address(peer)));
            let steps = [WEB, DB].map(|it| self.feed.steps.get(&address(it)));
            steps.into_iter().chain([held]).flatten().min().copied().unwrap_or_default()
        });
        assert_eq!(web, db);
        web
    }

    /// Runs for `seconds`, and returns the steps between the pods in the order of their occurrence.
    fn trace(&mut self, seconds: u64) -> Vec<MigrationStep> {
        let mut steps: Vec<_> = (0..seconds)
            .map(|_| {
                self.run(1);
                self.step_between()
            })
            .collect();
        steps.dedup();
        steps
    }

    fn reason(&self, index: usize) -> &'static str {
        build_migration_conditions(self.status(index))[0].reason
    }

    fn deny_at_db(&mut self) {
        let policy = json!({ "metadata": { "name": "isolate" }, "spec": {} });
        self.network_policies = vec![serde_json::from_value(policy).expect("a policy")];
        self.report(DB).has_network_policies = true;
        self.report(DB).denied_flows = vec![flow(FlowDirection::Inbound, WEB)];
    }

    fn record_encrypted_namespaces(&mut self) -> Vec<String> {
        let names = next_encrypted_namespaces(&self.group, &self.members.each_ref(), |_| true);
        self.group.status.get_or_insert_default().encrypted_namespaces = names.clone();
        names
    }
}

#[test]
fn a_blocked_namespace_is_held_back_alone_and_catches_up() {
    let mut sim = simulation();
    sim.set_blocked(true);
    assert_eq!(sim.trace(60), [InboundOnly]);
    assert_eq!((sim.run(1), sim.reason(WEB)), ([Bidirectional; 2], "HeldBack"));
    let message = sim.message(WEB);
    assert!(message.contains("namespace `db` is held back at InboundOnly: encrypted"), "{message}");
    assert_eq!(sim.record_encrypted_namespaces(), ["db"]);
    sim.topic = None;
    assert_eq!(sim.trace(30), [InboundOnly], "a new leader keeps the entry");
    sim.set_blocked(false);
    assert_eq!(sim.trace(40), [InboundOnly, InboundOptional, Bidirectional]);
    assert_eq!(sim.message(WEB), "members are at Bidirectional");
}

#[test]
fn a_failure_with_another_namespace_rolls_back_only_that_traffic() {
    let mut sim = simulation();
    sim.group.spec.migration.get_or_insert_default().hold_seconds = 30;
    assert_eq!(sim.run(8), [InboundOptional; 2]);
    sim.set_blocked(true);
    assert_eq!(sim.trace(15), [InboundOptional, InboundOnly]);
    let message = sim.message(WEB);
    assert!(
        message.starts_with("InboundOptional: watching") && message.contains("`db` is held back"),
        "{message}"
    );
    assert_eq!(sim.trace(25), [InboundOnly]);
    assert_eq!(sim.run(1), [Bidirectional; 2]);
}

#[test]
fn plaintext_from_another_namespace_is_still_accepted() {
    let mut sim = simulation();
    sim.run(8);
    sim.report(WEB).problems = vec![(address(DB), MigrationProblem::Unencrypted)];
    assert_eq!(sim.trace(90), [InboundOptional]);
    assert_eq!(sim.run(1), [Bidirectional; 2]);
}

#[test]
fn a_member_that_never_responds_does_not_stall_another_namespace() {
    let mut sim = simulation();
    sim.reports[DB] = None;
    assert_eq!(sim.run(30), [Bidirectional, InboundOnly]);
    assert_eq!(sim.reason(WEB), "Complete");
    sim.members[DB].spec.direction = MemberDirection::InboundOnly;
    sim.run(1);
    assert_eq!(sim.message(DB), "members are at InboundOnly");
}

#[test]
fn a_connection_that_a_member_would_drop_is_never_encrypted() {
    let mut sim = simulation();
    sim.deny_at_db();
    assert_eq!(sim.trace(90), [InboundOnly]);
    let messages = [sim.message(DB), sim.message(WEB)];
    assert!(
        messages[0].ends_with("`10.1.0.0` to `db` TCP 5432 (ingress rules of `isolate`)"),
        "{messages:?}"
    );
    assert!(messages[1].ends_with("(ingress rules of namespace `db`)"), "{messages:?}");
}

#[test]
fn a_long_reason_fits_the_status() {
    let mut sim = simulation();
    sim.plugin_policies = Some("é".repeat(5000).leak());
    sim.run(9);
    let reason = sim.status(WEB).waiting_for.as_ref();
    assert_eq!(reason.map(String::len), Some(8192));
}

#[test]
fn a_connection_that_the_network_drops_too_does_not_hold_the_migration() {
    for (is_delivered, step) in [(false, Bidirectional), (true, InboundOnly)] {
        let mut sim = simulation();
        sim.report(WEB).denied_flows = vec![flow(FlowDirection::Outbound, DB)];
        sim.report(DB).flows =
            Vec::from_iter(is_delivered.then(|| (flow(FlowDirection::Inbound, WEB), 0)));
        sim.run(60);
        assert_eq!(sim.step_between(), step);
    }
}

#[test]
fn the_first_step_lasts_long_enough_to_see_traffic_if_there_are_policies() {
    let mut sim = simulation();
    sim.report(DB).has_network_policies = true;
    assert_eq!(sim.run(10), [InboundOnly; 2]);
    assert_eq!(sim.run(3), [InboundOptional; 2]);
}

#[test]
fn a_rehearsal_gives_a_verdict_and_encrypts_nothing() {
    let mut sim = simulation();
    sim.members.iter_mut().for_each(|it| it.spec.rehearsal = Rehearsal::Enabled);
    assert_eq!((sim.run(5), sim.reason(WEB)), ([InboundOnly; 2], "Migrating"));
    assert_eq!((sim.run(60), sim.reason(WEB)), ([InboundOnly; 2], "RehearsalPassed"));
    sim.deny_at_db();
    sim.plugin_policies = Some("a plugin policy");
    assert_eq!((sim.run(9), sim.reason(WEB)), ([InboundOnly; 2], "RehearsalFailed"));
    let message = sim.message(WEB);
    assert!(message.contains("a plugin policy") && message.contains("TCP 5432"), "{message}");
}

#[test]
fn a_plugin_policy_holds_only_a_migration_that_has_not_begun() {
    let mut sim = simulation();
    sim.plugin_policies = Some("a plugin policy");
    assert_eq!(sim.run(60), [InboundOnly; 2]);
    assert_eq!(sim.message(WEB), "InboundOnly: a plugin policy");
    let found = sim.plugin_policies.take();
    sim.run(2);
    sim.plugin_policies = found;
    assert_eq!(sim.run(30), [Bidirectional; 2]);
}

#[test]
fn only_a_pod_that_was_stable_can_fail_the_migration() {
    for (restarts, reason, expected) in [
        (0, "ContainersNotReady", InboundOnly),
        (1, "ContainersNotReady", Bidirectional),
        (0, "PodCompleted", Bidirectional),
    ] {
        let mut sim = simulation();
        for (ready, seconds) in [("True", 8), ("False", 30)] {
            let ready = json!({ "type": "Ready", "status": ready, "reason": reason, "lastTransitionTime": sim.time() });
            let status = json!({ "podIP": address(WEB), "conditions": [ready], "containerStatuses": [{ "restartCount": restarts }] });
            sim.pods[WEB].status = serde_json::from_value(status).expect("a status");
            sim.run(seconds);
        }
        assert_eq!(sim.run(1)[WEB], expected, "{restarts} {reason}");
    }
}

#[test]
fn only_the_groups_owner_can_make_others_send_plaintext_if_opting_out_is_denied() {
    let mut sim = simulation();
    sim.group.spec.opt_out = Some(OptOut { mode: OptOutMode::Deny, except: Vec::new() });
    sim.run(3);
    assert!(sim.record_encrypted_namespaces().is_empty() && sim.feed.must_encrypt.is_empty());
    sim.run(30);
    assert_eq!(sim.record_encrypted_namespaces(), ["db", "web"]);
    sim.members[DB].spec.direction = MemberDirection::InboundOnly;
    assert_eq!(sim.run(30), [Bidirectional, InboundOnly]);
    assert_eq!(next_encrypted_namespaces(&sim.group, &[], |_| true), ["db", "web"]);
    assert_eq!(sim.feed.must_encrypt, [(address(DB), "db".to_owned())].into());
    let named = |sim: &Simulation| {
        let found = sim.topic.as_ref().expect("a topic").unencrypted_namespaces();
        [found.sent, found.dropped].map(|it| it.contains("db"))
    };
    assert_eq!(named(&sim), [false, true]);

    sim.group.spec.opt_out.get_or_insert_default().except = vec!["db".to_owned()];
    sim.run(1);
    assert!(sim.feed.must_encrypt.is_empty());
    assert_eq!(named(&sim), [true, false]);
}
