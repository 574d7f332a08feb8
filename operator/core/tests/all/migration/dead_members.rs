//! Tests migrations with members that are down or released.

use operator_core::member_status::CONDITION_INJECTION_ALLOWED;
use operator_core::migration::build_released_condition;
use operator_core::objects::conditions::build_conditions;

use super::*;

impl Simulation {
    /// Stops the member of `db`, and lets the probes of `web` go unanswered for `seconds`. Returns
    /// the member's last report.
    fn kill_db(&mut self, seconds: u32) -> Option<TrafficReport> {
        let report = self.reports[DB].take();
        for missed in 0..seconds {
            self.report(WEB).problems = vec![(address(DB), MigrationProblem::Unanswered(missed))];
            assert_eq!(self.run(1), [InboundOptional; 2]);
            for message in [self.message(WEB), self.message(DB)] {
                assert!(!message.contains("4500"), "{message}");
            }
        }
        report
    }

    fn release(&mut self, index: usize) {
        let released = [build_released_condition(CONDITION_INJECTION_ALLOWED)];
        let conditions = build_conditions(&released, &[], 1, &self.time());
        let status = self.members[index].status.get_or_insert_default();
        status.conditions = conditions;
    }
}

#[test]
fn dead_node_is_named_and_then_skipped_without_a_rollback() {
    let mut sim = Simulation::new("");
    assert_eq!(sim.run(8), [InboundOptional; 2]);
    sim.kill_db(40);
    let ready = json!({ "type": "Ready", "status": "False", "lastTransitionTime": sim.time() });
    sim.pods[DB].status =
        serde_json::from_value(json!({ "podIP": address(DB), "conditions": [ready] }))
            .expect("a status");
    assert_eq!(sim.run(1), [InboundOptional; 2]);
    for message in [sim.message(WEB), sim.message(DB)] {
        assert!(message.contains("no contact with node `db`"), "{message}");
    }
    sim.unready_nodes.insert("db".to_owned());
    assert_eq!(sim.run(5), [Bidirectional; 2]);
    assert_eq!(sim.message(WEB), "members are at Bidirectional");
}

#[test]
fn probes_lost_before_a_member_returned_cause_no_rollback() {
    let mut sim = Simulation::new("");
    sim.run(8);
    sim.reports[DB] = sim.kill_db(40);
    assert_eq!(sim.run(3)[WEB], InboundOptional);
    assert_eq!(sim.run(10)[WEB], InboundOnly, "the path is really blocked");
}

#[test]
fn member_that_responds_is_checked_although_its_node_is_not_ready() {
    let mut sim = Simulation::new("");
    sim.unready_nodes.insert("db".to_owned());
    sim.set_blocked(true);
    assert_eq!(sim.run(30)[WEB], InboundOnly);
}

#[test]
fn turning_encryption_off_skips_a_dead_member() {
    for (index, is_node_ready, seconds) in [(WEB, true, 35), (DB, true, 35), (WEB, false, 12)] {
        let mut sim = Simulation::new("");
        sim.run(30);
        sim.reports[DB] = None;
        sim.unready_nodes.extend((!is_node_ready).then(|| "db".to_owned()));
        sim.members[index].spec.direction = MemberDirection::InboundOnly;
        sim.run(seconds);
        assert_eq!(sim.message(index), "members are at InboundOnly");
    }
}

#[test]
fn release_is_complete_once_the_other_members_confirm_it() {
    let mut sim = Simulation::new("");
    sim.run(30);
    sim.topic = None;
    sim.reports[DB] = None;
    let report = sim.reports[WEB].take();
    sim.release(DB);
    assert_eq!(sim.run(20), [Bidirectional, InboundOnly]);
    let message = sim.message(DB);
    assert!(message.contains("the release: `10.1.0.0`"), "{message}");
    sim.reports[WEB] = report;
    assert_eq!(sim.run(2), [Bidirectional, InboundOnly]);
    assert_eq!(sim.status(DB).from, None);
}

#[test]
fn released_namespace_does_not_hold_later_waves() {
    let mut sim = Simulation::new("waves: [{ namespaces: [db] }]");
    sim.run(1);
    sim.reports[DB] = None;
    sim.release(DB);
    assert_eq!(sim.run(25), [Bidirectional, InboundOnly]);
}

#[test]
fn dead_member_that_may_still_send_plaintext_holds_only_its_own_migration() {
    let mut sim = Simulation::new("");
    assert_eq!(sim.run(1), [InboundOnly; 2]);
    let report = sim.reports[DB].take();
    sim.unready_nodes.insert("db".to_owned());
    let [web, db] = sim.run(60);
    let message = sim.message(DB);
    assert!(web == Bidirectional && db < Bidirectional, "{message}");
    assert!(message.contains("no contact with node `db`"), "{message}");
    (sim.reports[DB], sim.topic) = (report, None);
    assert_eq!(sim.run(30), [Bidirectional; 2]);
}

#[test]
fn endpoint_of_a_deleted_pod_holds_the_last_step() {
    let mut sim = Simulation::new("");
    sim.stale_endpoints.insert(address(7));
    assert_eq!(sim.run(60), [InboundOptional; 2]);
    assert!(sim.message(WEB).contains("`10.1.0.7`"));
    sim.stale_endpoints.clear();
    assert_eq!(sim.run(3), [Bidirectional; 2]);
}
