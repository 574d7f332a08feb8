use super::*;
use crate::application::Workload;
use crate::flow::Kind;
use crate::history::{Fault, Plaintext};

const UDP: Flow = Flow { kind: Kind::Udp, client: Some(Workload::Client1) };

impl History {
    fn fail(&mut self, twin: Twin, seconds: std::ops::Range<u16>) -> &mut Self {
        self.requests.extend(seconds.map(|time| Request {
            twin,
            flow: UDP,
            span: Span::at(time.into()),
            error: Some("timeout".to_owned()),
        }));
        self
    }

    fn fault(&mut self, fault: Fault, start: f64, end: f64) -> &mut Self {
        self.faults.push((fault, Span::new(start, end)));
        self
    }

    fn state(&mut self, state: State, start: f64, end: f64) -> &mut Self {
        self.set(state.clone(), true, start);
        self.set(state, false, end);
        self
    }

    /// Returns the check and the start of each violation.
    fn failed(&self) -> Vec<(Check, f64)> {
        violations(self).iter().map(|it| (it.check, it.span.start)).collect()
    }
}

fn protected() -> History {
    let mut history = History::default();
    for tier in Tier::ALL {
        history.set(State::Protected(tier), true, 0.0);
    }
    history
}

fn killed(workload: Workload) -> Fault {
    Fault::Interruption(vec![workload], Window::MemberKilled)
}

#[test]
fn the_manual_states_every_window() {
    use Window::*;
    let all = [
        MemberKilled,
        MemberHung,
        ContainerRestarted,
        FirewallOpened,
        PodReplaced,
        SkippedMember,
        NodeBooted,
        SidecarsChanged,
        Failover,
    ];
    assert!(all.iter().all(|window| window.seconds() > 0.0));
}

#[test]
fn plaintext_fails_only_while_all_its_namespaces_count_as_encrypted() {
    let mut history = History::default();
    history
        .state(State::Protected(Tier::Front), 100.0, 400.0)
        .state(State::Protected(Tier::Shop), 100.0, 200.0)
        .state(State::Encrypted(Tier::Shop), 300.0, 400.0);
    history.plaintext.extend([50.0, 150.0, 250.0, 350.0].map(|time| Plaintext {
        time,
        kind: Kind::Udp,
        source: None,
        packet: String::new(),
    }));
    assert_eq!(history.failed(), [(Check::Plaintext, 150.0), (Check::Plaintext, 350.0)]);
}

#[test]
fn a_failure_passes_only_near_one_of_the_plain_copy() {
    let mut history = protected();
    history.fail(Twin::Plain, 100..110).fail(Twin::Protected, 95..130);
    assert_eq!(history.failed(), [(Check::Outage, 121.0)]);

    let mut history = protected();
    history.fail(Twin::Plain, 100..101).fail(Twin::Protected, 100..110);
    assert_eq!(history.failed(), [(Check::Outage, 103.0)], "one plain failure");
}

#[test]
fn a_window_covers_only_its_time_and_its_workload() {
    let mut history = protected();
    history.fault(killed(Workload::Echo), 100.0, 100.0).fail(Twin::Protected, 100..115);
    history.fault(killed(Workload::Pool), 200.0, 200.0).fail(Twin::Protected, 200..201);
    assert_eq!(history.failed(), [(Check::Outage, 111.0), (Check::Outage, 200.0)]);
}

#[test]
fn a_killed_member_waits_only_while_the_key_servers_are_observed_to_be_down() {
    let with_outage = |dependency, down_until| {
        let mut history = protected();
        history.fault(killed(Workload::Echo), 100.0, 100.0);
        history.fault(Fault::Outage(dependency), 90.0, 120.0);
        history.state(State::Down(dependency), 92.0, down_until);
        history.fail(Twin::Protected, 100..150).failed()
    };
    assert_eq!(with_outage(Dependency::KeyServers, 125.0), [(Check::Outage, 136.0)]);
    assert_eq!(with_outage(Dependency::KeyServers, 95.0), [(Check::Outage, 111.0)]);
    assert_eq!(with_outage(Dependency::Operator, 125.0), [(Check::Outage, 111.0)]);
}

#[test]
fn the_outage_beyond_the_twin_is_counted_by_cause() {
    let mut history = protected();
    history.fault(killed(Workload::Echo), 100.0, 100.0).fail(Twin::Protected, 100..104);
    history
        .fail(Twin::Plain, 200..210)
        .fail(Twin::Protected, 200..212)
        .fail(Twin::Protected, 300..301);
    let expected =
        [("MemberKilled", 4), ("before or after an outage of the twin", 2), ("unexplained", 1)];
    assert_eq!(
        count_extra_outage(&history),
        expected.map(|(cause, seconds)| (cause.to_owned(), seconds)).into()
    );
}

#[test]
fn stale_endpoints_are_allowed_only_for_sidecars_and_a_node_that_is_cut_off() {
    let with_outage = |has_sidecars, fault| {
        let mut history = History { has_sidecars, ..protected() };
        history.endpoint_changes.push((Workload::Echo, false, 110.0));
        history.fault(fault, 100.0, 130.0).state(State::Down(Dependency::Operator), 100.0, 130.0);
        history.fail(Twin::Protected, 110..130).failed().is_empty()
    };
    assert!(with_outage(true, Fault::Outage(Dependency::Operator)));
    assert!(!with_outage(false, Fault::Outage(Dependency::Operator)));
    assert!(!with_outage(false, Fault::Outage(Dependency::Agent(Node(1)))));
    assert!(with_outage(false, Fault::CutOff(Node(1))));
    assert!(!with_outage(false, Fault::CutOff(Node(2))));
}

#[test]
fn a_lasting_failure_needs_an_alert_and_a_condition() {
    let mut history = protected();
    history.fault(killed(Workload::Echo), 100.0, 200.0).fail(Twin::Protected, 100..200);
    let missing =
        |history: &History| violations(history).pop().map(|it| (it.check, it.description));
    let report = |what| {
        Some((Check::Unreported, format!("udp from client-1 failed, but no {what} showed it")))
    };
    let alert = |subject| State::Alert("GetVpnMemberDown".to_owned(), subject);
    let condition = |tier| State::Condition("NotReady".to_owned(), Subject::Namespace(tier));
    history.state(alert(Subject::Pod(Workload::Echo)), 10.0, 90.0);
    for other in
        [Subject::Pod(Workload::Pool), Subject::Agents, Subject::Operator, Subject::KeyServers]
    {
        history.state(alert(other), 130.0, 200.0);
    }
    assert_eq!(missing(&history), report("alert"));
    history.state(alert(Subject::Pod(Workload::Echo)), 130.0, 200.0);
    history.state(condition(Tier::Data), 110.0, 200.0);
    assert_eq!(missing(&history), report("condition"));
    history.state(condition(Tier::Shop), 110.0, 200.0);
    assert_eq!(missing(&history), None);
}

#[test]
fn no_list_is_empty_once_a_flow_has_failed_for_two_minutes() {
    let mut history = protected();
    history.fail(Twin::Protected, 100..300);
    let green = |history: &History| history.failed().into_iter().find(|it| it.0 == Check::Green);
    let problem = |tier| State::Problem(Subject::Namespace(tier));
    history.state(problem(Tier::Data), 110.0, 300.0);
    assert_eq!(green(&history), Some((Check::Green, 220.0)));
    history.state(problem(Tier::Shop), 110.0, 250.0);
    assert_eq!(green(&history), Some((Check::Green, 251.0)));
    history.state(problem(Tier::Front), 250.0, 300.0);
    assert_eq!(green(&history), None);
}

#[test]
fn a_denied_connection_must_not_succeed_while_its_rule_applies() {
    let mut history = protected();
    history.state(State::Strict(Tier::Data), 100.0, 200.0);
    history.attempts.extend([
        (Denied::AsOutsider, Span::at(50.0), true),
        (Denied::AsOutsider, Span::at(120.0), false),
        (Denied::AsOutsider, Span::at(150.0), true),
        (Denied::ByNetworkPolicy, Span::at(300.0), true),
    ]);
    assert_eq!(history.failed(), [(Check::Denied, 150.0), (Check::Denied, 300.0)]);
}

#[test]
fn a_service_that_kubernetes_has_emptied_may_fail_only_meanwhile() {
    let mut history = protected();
    history
        .state(State::MarkedUnready(Workload::Echo), 100.0, 105.0)
        .fail(Twin::Protected, 100..110);
    assert_eq!(history.failed(), [(Check::Outage, 108.0)]);
}

#[test]
fn a_service_that_lists_a_pod_that_is_gone_may_fail_unless_that_is_brief() {
    for (end, expected) in [(105.0, 108.0), (101.0, 100.0)] {
        let mut history = protected();
        history.state(State::StaleService(Workload::Echo), 100.0, end);
        assert_eq!(history.fail(Twin::Protected, 100..110).failed(), [(Check::Outage, expected)]);
    }
}
