use super::*;

/// What happens between the member and each of its peers in one second.
#[derive(Clone, Copy)]
struct Second {
    sends: bool,
    application_responds: bool,
    /// The source ports from this index on are blocked. The large probe has the last index.
    open_ports: u8,
}

const TWO_WAY: Second = Second { sends: true, application_responds: true, open_ports: 5 };
const ONE_WAY: Second = Second { application_responds: false, ..TWO_WAY };
const BLOCKED: Second = Second { open_ports: 0, ..ONE_WAY };
const IDLE: Second = Second { sends: false, ..BLOCKED };

struct Member {
    watch: PathWatch,
    peers: u16,
    active: BTreeMap<IpAddr, Activity>,
    now: Instant,
    ticks: u32,
}

impl Member {
    fn new(peers: u16) -> Self {
        let mut watch = PathWatch::default();
        let now = Instant::now();
        watch.observe(&BTreeMap::new(), now);
        Self { watch, peers, active: BTreeMap::new(), now, ticks: 0 }
    }

    /// Returns the number of probes to each peer.
    fn run(&mut self, seconds: u32, second: Second) -> BTreeMap<IpAddr, u32> {
        let mut probes = BTreeMap::new();
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            self.ticks += 1;
            let now = self.now;
            for number in (0..self.peers).filter(|_| second.sends) {
                let new = Activity { last_packet: now, is_heard: false };
                let peer = [0xfd00, 0, 0, 0, 0, 0, 0, number].into();
                let activity = self.active.entry(peer).or_insert(new);
                activity.last_packet = now;
                activity.is_heard |= second.application_responds;
            }
            if self.ticks.is_multiple_of(5) {
                self.active.retain(|_, peer| now < peer.last_packet + Duration::from_secs(120));
                self.watch.observe(&self.active, now);
                self.active.values_mut().for_each(|peer| peer.is_heard = false);
            }
            for (peer, port) in self.watch.poll_probes(now) {
                let mut next = Some(port);
                while let Some(port) = next.take() {
                    *probes.entry(peer).or_default() += 1;
                    if port < second.open_ports {
                        self.active.entry(peer).and_modify(|peer| peer.is_heard = true);
                        next = self.watch.handle_response(peer, Some(port), now);
                    }
                }
            }
        }
        probes
    }

    fn dead_paths(&self) -> usize {
        self.watch.report(self.now).unanswered.len()
    }
}

#[test]
fn working_and_idle_paths_get_no_probe() {
    for seconds in 60..65 {
        let mut member = Member::new(3);
        assert_eq!(member.run(seconds, TWO_WAY), BTreeMap::new());
        assert_eq!(member.run(300, IDLE), BTreeMap::new());
    }
}

#[test]
fn a_dead_path_is_reported_within_a_minute_and_ends_by_itself() {
    let partly_blocked = Second { open_ports: 2, ..BLOCKED };
    for before in [IDLE, TWO_WAY, ONE_WAY] {
        for (seconds, fault) in (60..90).zip([BLOCKED, partly_blocked].into_iter().cycle()) {
            let mut member = Member::new(1);
            member.run(seconds, before);
            member.run(15, fault);
            assert_eq!(member.dead_paths(), 0);
            member.run(35, fault);
            assert_eq!(member.dead_paths(), 1);
            member.run(3, Second { sends: false, ..ONE_WAY });
            assert_eq!(member.dead_paths(), 0);
        }
    }
}

#[test]
fn a_path_that_drops_only_large_packets_is_told_from_a_dead_one() {
    let small_only = Second { open_ports: LARGE_PROBE, ..ONE_WAY };
    let mut member = Member::new(1);
    for (seconds, second, expected) in [
        (40, small_only, (0, 1)),
        (15, BLOCKED, (1, 0)),
        (5, small_only, (0, 0)),
        (20, small_only, (0, 1)),
        (3, ONE_WAY, (0, 0)),
    ] {
        member.run(seconds, second);
        assert_eq!(
            (member.dead_paths(), member.watch.report(member.now).too_large.len()),
            expected
        );
    }
}

#[test]
fn probes_stop_when_the_application_has_given_up() {
    let mut member = Member::new(1);
    member.run(1, BLOCKED);
    member.run(60, IDLE);
    assert_eq!(member.dead_paths(), 1);
    member.run(65, IDLE);
    assert_eq!((member.run(300, IDLE), member.dead_paths()), (BTreeMap::new(), 0));
}

#[test]
fn one_way_flows_raise_no_alarm_and_share_a_bounded_number_of_probes() {
    let mut member = Member::new(1000);
    let probes = member.run(300, ONE_WAY);
    assert_eq!((probes.len(), member.dead_paths()), (1000, 0));
    assert!(probes.values().sum::<u32>() < 300 * 33);
    assert!(member.run(300, BLOCKED).values().sum::<u32>() <= 300 * 16);
    assert_eq!(member.dead_paths(), PathReport::MAX_LIST_LEN);
}
