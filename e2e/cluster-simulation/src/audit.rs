//! Counts traffic as members do, and checks the report's verdict against what was really sent.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use crds::feed::{CountedFlow, FlowDirection, Request, Treatment};
use gm_core::feed::{CounterKind, FlowCounter};
use operator_core::objects::labels;
use operator_core::traffic::verdict::{Answer, Judgement, judge};
use operator_core::workload::Kind;

use crate::kernel::{Kernel, Verdict};
use crate::manifests::{GROUP_ID, PORT};
use crate::pod::{Member, Phase};
use crate::user::State;
use crate::{Invariant, TICK, Violation, World};

/// Time by which a cut stream can delay counts, which then seem newer than they are.
const MAX_DELAY_SECONDS: i64 = 20;

impl Kernel {
    fn count(
        &mut self,
        treatment: Treatment,
        direction: FlowDirection,
        peer: IpAddr,
        now: Instant,
    ) {
        let flow =
            CountedFlow { peer: Some(peer), ..CountedFlow::new(treatment, direction, 6, PORT) };
        if self.rules.is_some() {
            let (bytes, last) = self.counters.entry(flow).or_insert((0, now));
            (*bytes, *last) = (*bytes + 100, now);
        }
    }
}

impl Member {
    pub(crate) fn send_counts(&mut self, kernel: &Kernel, is_last: bool, now: Instant) {
        let counters = kernel.counters.iter().map(|(flow, (bytes, last))| FlowCounter {
            kind: CounterKind::Classified,
            flow: flow.clone(),
            bytes: *bytes,
            idle_seconds: (now - *last).as_secs() as u32,
        });
        let explain = |flow: &mut CountedFlow| {
            flow.peer_is_member = flow.treatment == Treatment::Exception
                && (flow.peer).is_some_and(|peer| self.feed.step_with(peer).is_some());
        };
        (self.meter).record(counters.collect(), self.has_inherited_counters, now, explain);
        if is_last {
            self.meter.finish();
        }
        if let Some(stream) = &self.stream
            && self.has_joined
            && self.feed.carries_counts(GROUP_ID)
        {
            let messages = (self.meter).poll_messages(self.feed.configuration_stream(), now);
            (messages.into_iter()).for_each(|counts| stream.send(Request::Traffic(counts)));
        }
    }
}

/// What happens to a protected cluster, and the verdict that must follow.
type Situation = (&'static str, fn(&mut World, usize), Answer);

const HEALTHY: [Situation; 4] = [
    ("a pod ends, as a Job does", World::replace_pod, Answer::Yes),
    ("a member restarts", World::crash_member, Answer::Yes),
    ("the leader changes", World::hang_leader, Answer::Yes),
    ("a member is silent for a while", World::silence_member, Answer::Yes),
];
const UNHEALTHY: [Situation; 3] = [
    ("an exception applies between members", World::use_exception, Answer::No),
    ("a pod is left out", World::leave_pod_out, Answer::No),
    ("a pod is killed", World::kill_pod, Answer::Unknown),
];

impl World {
    /// Counts a packet from one pod to the owner of `to`.
    pub(crate) fn count_packet(&mut self, from: usize, to: IpAddr, verdict: Verdict) {
        let treatment = |kernel: &Kernel, peer, now| match verdict {
            Verdict::Plaintext if kernel.knows_member(peer, now) => Treatment::Migrating,
            Verdict::Plaintext => Treatment::Outsider,
            _ => Treatment::Encrypted,
        };
        self.count_as(from, to, treatment);
    }

    fn count_as(
        &mut self,
        from: usize,
        to: IpAddr,
        treatment: impl Fn(&Kernel, IpAddr, Instant) -> Treatment,
    ) {
        let now = self.cx.now;
        let source = self.pods[from].address;
        let sender = &mut self.pods[from].kernel;
        let sent = treatment(sender, to, now);
        sender.count(sent, FlowDirection::Outbound, to, now);
        let Some(owner) = self.find_owner(to) else {
            return;
        };
        let receiver = &mut self.pods[owner].kernel;
        let received = treatment(receiver, source, now);
        let is_refused =
            received == Treatment::Migrating && !receiver.accepts_plaintext(source, now);
        if !is_refused {
            receiver.count(received, FlowDirection::Inbound, source, now);
        }
        if sent != Treatment::Encrypted && self.is_in_scope(from) && self.is_in_scope(owner) {
            let time = self.cx.clock().seconds();
            self.plaintext_in_scope.push((from, owner, time));
            if !is_refused {
                self.plaintext_in_scope.push((owner, from, time));
            }
        }
    }

    fn is_in_scope(&self, index: usize) -> bool {
        let pod = &self.pods[index];
        let object = self.cx.api.pod(&pod.name.namespace, &pod.name.name);
        let label = object.map(|object| labels::get(&object.metadata, labels::POD_INJECT_LABEL));
        self.cx.api.group_member(&pod.name.namespace).is_some()
            && (pod.kind == Kind::Host || label == Some(None))
    }

    fn judge(&self, namespace: usize) -> Judgement {
        let member = self.cx.api.group_member(self.namespaces[namespace].name);
        judge(member, self.cx.clock().seconds())
    }

    pub(crate) fn check_verdicts(&mut self) {
        if self.cx.elapsed().subsec_millis() != 0 {
            return;
        }
        for namespace in 1..self.namespaces.len() {
            let judgement = self.judge(namespace);
            let (Answer::Yes, Some(since), Some(until)) =
                (judgement.answer, judgement.since_time, judgement.until_time)
            else {
                continue;
            };
            let period = since.0.as_second() + 1..until.0.as_second() - MAX_DELAY_SECONDS;
            let earlier =
                (self.plaintext_in_scope).partition_point(|(.., time)| *time < period.start);
            let found = self.plaintext_in_scope[earlier..].iter().find(|(own, _, time)| {
                self.pods[*own].namespace == namespace && period.contains(time)
            });
            if let Some((own, peer, time)) = found {
                let [own, peer] = [own, peer].map(|pod| &self.pods[*pod].name.name);
                let age = self.cx.clock().seconds() - time;
                let detail = format!("{own} exchanged plaintext with {peer} {age} s ago");
                self.cx.fail(Invariant::YesMeansNoPlaintext, detail);
            }
        }
    }

    /// Protects all namespaces but one, whose pods stay outsiders.
    pub(crate) fn protect_all(&mut self) -> Result<(), Violation> {
        self.cx.is_group_in_git = false;
        self.run_for(20)?;
        for index in 1..self.namespaces.len() {
            self.namespaces[index].uses_git = false;
            self.set_state(index, State::Plain, 0.0);
        }
        self.choose_commands();
        while let Some(problem) = self.find_divergence() {
            if self.cx.elapsed() > Duration::from_secs(400) {
                self.cx.fail(Invariant::Converges, problem);
            }
            self.run_for(2)?;
        }
        Ok(())
    }

    pub(crate) fn run_audit(&mut self) -> Result<(), Violation> {
        self.protect_all()?;
        self.run_for(70)?;
        (1..self.namespaces.len()).try_for_each(|index| self.expect(index, Answer::Yes))?;
        let mut situations = Vec::from_iter((0..3).filter_map(|_| self.cx.rng.choice(HEALTHY)));
        situations.extend(self.cx.rng.choice(UNHEALTHY));
        for (name, start, expected) in situations {
            let mut pods = self.list_running();
            pods.retain(|pod| matches!(self.pods[*pod].kind, Kind::Sidecar | Kind::OnNode));
            let pod = self.cx.rng.choice(pods).expect("a member");
            self.cx.record(name, &self.pods[pod].name.name);
            start(self, pod);
            self.run_for(100)?;
            self.expect(self.pods[pod].namespace, expected)?;
            if expected == Answer::No {
                self.cx.record("the leader changes after a no", "");
                self.hang_leader(pod);
                self.run_for(100)?;
                self.expect(self.pods[pod].namespace, expected)?;
            }
        }
        Ok(())
    }

    fn run_for(&mut self, seconds: u128) -> Result<(), Violation> {
        (0..seconds * 1000 / TICK.as_millis()).try_for_each(|_| self.tick(TICK))
    }

    fn expect(&mut self, namespace: usize, expected: Answer) -> Result<(), Violation> {
        let judgement = self.judge(namespace);
        if judgement.answer != expected {
            let detail = format!("expected {expected:?}, but {judgement:?}");
            self.cx.fail(Invariant::VerdictsAreRight, detail);
        }
        self.cx.violation.take().map_or(Ok(()), Err)
    }

    fn silence_member(&mut self, pod: usize) {
        let member = self.pods[pod].member.as_mut().expect("it runs");
        member.paused_until = self.cx.now + Duration::from_secs(170);
        let result = (self.run_for(165))
            .and_then(|()| self.expect(self.pods[pod].namespace, Answer::Unknown));
        self.cx.violation = result.err();
    }

    fn use_exception(&mut self, pod: usize) {
        let mut peers = self.list_running().into_iter();
        let peer = peers.find(|peer| *peer != pod && self.pods[*peer].kind != Kind::Outsider);
        let to = self.pods[peer.expect("another member")].address;
        self.count_as(pod, to, |_, _, _| Treatment::Exception);
    }

    /// The next pod gets past the webhook, and starts before a leader can make it join.
    fn leave_pod_out(&mut self, pod: usize) {
        self.namespaces[self.pods[pod].namespace].is_injected = false;
        self.namespaces[self.pods[pod].namespace].has_left_out_pod = true;
        self.replace_pod(pod);
        self.hang_leader(pod);
    }

    fn kill_pod(&mut self, pod: usize) {
        self.pods[pod].set_phase(Phase::Stopped, &self.cx);
    }
}
