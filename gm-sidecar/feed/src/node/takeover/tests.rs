use std::collections::{BTreeMap, BTreeSet};

use crds::member_report::TrafficKeyReport;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

#[test]
fn only_an_imminent_switch_of_all_keys_delays_a_takeover() {
    for (keys, expected) in [
        (&[(1, 0, 19), (1, 19, 3600)][..], true),
        (&[(1, 0, 21), (1, 21, 3600)], false),
        (&[(1, 0, 19), (1, 19, 3600), (2, 0, 900)], false),
        (&[(1, 0, 19), (1, 19, 39)], false),
        (&[], false),
    ] {
        let keys = keys.iter().map(|&(association, start, stop)| TrafficKeyReport {
            association,
            phase: if start == 0 { KeyPhase::Active } else { KeyPhase::Staged },
            activates_in_seconds: start.into(),
            stops_in_seconds: stop.into(),
            ..TrafficKeyReport::default()
        });
        let group = GroupReport { traffic_keys: keys.collect(), ..GroupReport::default() };
        assert_eq!(is_switching_all_keys(&group), expected, "{group:?}");
    }
}

#[derive(Clone, Debug)]
enum Event {
    Tick,
    SetKeyServers(bool),
    /// Whether new members crash at their start.
    SetBroken(bool),
    PreviousAgentExits,
    OldMemberExits(usize),
    PodDeleted(usize),
}

#[derive(Default)]
struct Pod {
    /// The number of registrations of the old member, while it runs.
    old: Option<u64>,
    is_reregistering: bool,
    has_reregistered: bool,
    new: Option<NewMember>,
}

#[derive(Default)]
struct Model {
    pods: BTreeMap<String, Pod>,
    has_previous_agent: bool,
    is_in_charge: bool,
    has_key_servers: bool,
    is_broken: bool,
    /// The pods whose new member has replaced a working one.
    replaced: BTreeSet<String>,
}

impl Node for Model {
    fn has_previous_agent(&self) -> bool {
        self.has_previous_agent
    }

    fn sandboxes(&self) -> Vec<String> {
        self.pods.keys().cloned().collect()
    }

    fn is_served(&self, id: &str) -> bool {
        self.status(id).is_ok()
    }

    fn status(&self, id: &str) -> Result<Report, String> {
        let new = self.new_member(id).filter(|member| member.has_keys).map(|_| 1);
        let registrations = new.or_else(|| self.pods.get(id)?.old).ok_or("no socket")?;
        let group = GroupReport { registrations, ..GroupReport::default() };
        Ok(Report { ready: true, groups: vec![group], ..Report::default() })
    }

    fn new_member(&self, id: &str) -> Option<NewMember> {
        self.pods.get(id)?.new.clone()
    }
}

impl Model {
    fn handle_event(&mut self, event: &Event) {
        match *event {
            Event::SetKeyServers(is_up) => self.has_key_servers = is_up,
            Event::SetBroken(is_broken) => self.is_broken = is_broken,
            Event::PreviousAgentExits => self.has_previous_agent = false,
            Event::OldMemberExits(index) => {
                drop(self.pods.entry(index.to_string()).and_modify(|pod| pod.old = None))
            }
            Event::PodDeleted(index) => drop(self.pods.remove(&index.to_string())),
            Event::Tick => {
                for pod in self.pods.values_mut() {
                    if self.has_key_servers && std::mem::take(&mut pod.is_reregistering) {
                        pod.old = pod.old.map(|registrations| registrations + 1);
                        pod.has_reregistered = true;
                    }
                    if let Some(member) = pod.new.as_mut().filter(|member| !member.has_keys) {
                        member.has_crashed |= self.is_broken;
                        member.has_keys = self.has_key_servers && !self.is_broken;
                        member.is_registered = member.has_keys;
                    }
                }
            }
        }
    }

    fn list_without_keys(&self) -> Vec<&String> {
        let lacks_keys = |id: &&String| self.new_member(id).is_some_and(|member| !member.has_keys);
        self.replaced.iter().filter(lacks_keys).collect()
    }

    fn run(&mut self, action: TakeoverAction) {
        match action {
            TakeoverAction::Reregister(id) => {
                let pod = self.pods.get_mut(&id).expect("its status was just read");
                pod.is_reregistering = true;
                pod.has_reregistered = false;
            }
            TakeoverAction::Start(id) => {
                let Some(pod) = self.pods.get_mut(&id).filter(|pod| pod.new.is_none()) else {
                    return;
                };
                pod.new = Some(NewMember::default());
                if pod.old.is_some() {
                    assert!(std::mem::take(&mut pod.has_reregistered), "pod {id} was not checked");
                    self.replaced.insert(id);
                }
                let limit = if self.is_in_charge { BATCH_SIZE } else { 1 };
                assert!(self.list_without_keys().len() <= limit);
            }
            TakeoverAction::Stop(id) => {
                assert!(!self.is_in_charge, "nothing would restart the old member");
                self.replaced.remove(&id);
                self.pods.entry(id).and_modify(|pod| pod.new = None);
            }
            TakeoverAction::Report(..) => {}
            TakeoverAction::TakeCharge => {
                let is_proven =
                    self.pods.values().flat_map(|pod| &pod.new).any(|member| member.is_registered);
                let has_nothing_to_lose = self.pods.values().all(|pod| pod.old.is_none());
                assert!(is_proven || has_nothing_to_lose || !self.has_previous_agent);
                assert!(!std::mem::replace(&mut self.is_in_charge, true));
            }
        }
    }
}

const PODS: usize = 9;

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        120 => Just(Event::Tick),
        12 => any::<bool>().prop_map(Event::SetKeyServers),
        12 => any::<bool>().prop_map(Event::SetBroken),
        1 => Just(Event::PreviousAgentExits),
        3 => (0..PODS).prop_map(Event::OldMemberExits),
        3 => (0..PODS).prop_map(Event::PodDeleted),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_takeover_risks_few_working_members_and_ends(events in prop::collection::vec((any_event(), 0..4_u64), 0..200)) {
        let pod = || Pod { old: Some(1), ..Pod::default() };
        let mut node = Model {
            pods: (0..PODS).map(|index| (index.to_string(), pod())).collect(),
            has_previous_agent: true,
            has_key_servers: true,
            ..Model::default()
        };
        let repair = [Event::SetKeyServers(true), Event::SetBroken(false), Event::Tick].map(|event| (event, 1));
        let mut takeover = Takeover::default();
        let mut now = Instant::now();
        for (event, seconds) in events.iter().chain(repair.iter().cycle().take(900)) {
            node.handle_event(event);
            let (actions, delay) = takeover.poll(&node, now);
            actions.into_iter().for_each(|action| node.run(action));
            if delay.is_none() {
                prop_assert!(node.is_in_charge && node.pods.values().all(|pod| pod.new.is_some()));
                prop_assert_eq!(node.list_without_keys(), Vec::<&String>::new());
                return Ok(());
            }
            now += Duration::from_secs(*seconds);
        }
        prop_assert!(false, "the takeover did not end");
    }
}
