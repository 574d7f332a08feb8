//! Reports traffic as members do, and checks the report's verdict against what was really sent.

use std::time::{Duration, Instant};

use crds::feed::{CountedFlow, Request, TrafficCounts};
use gm_feed::FlowCounter;
use operator_core::objects::labels;
use operator_core::resources::deletion::admits_pods;
use operator_core::traffic::verdict::{Answer, Judgement, judge};
use operator_core::workload::Kind;

use crate::manifests::{BYPASSED_PORT, GROUP_ID};
use crate::pod::{Member, Phase, Pod};
use crate::user::State;
use crate::{Invariant, TICK, Violation, World};

/// Time by which a cut stream can delay counts, which then seem newer than they are.
const MAX_DELAY_SECONDS: i64 = 20;

impl Member {
    pub(crate) fn send_counts(&mut self, counters: Vec<FlowCounter>, is_last: bool, now: Instant) {
        let denies_outsiders =
            self.feed.settings().is_some_and(|settings| settings.denies_outsiders);
        let explain = |flow: &mut CountedFlow| self.feed.classify(flow, denies_outsiders);
        self.meter.record(counters, self.has_inherited_counters, now, explain);
        if is_last {
            self.meter.finish();
        }
        if let Some(stream) = &self.stream
            && self.has_joined
            && self.feed.carries_counts(GROUP_ID)
        {
            let messages = self.meter.poll_messages(self.feed.configuration_stream(), now);
            messages.into_iter().for_each(|counts| stream.send(Request::Traffic(counts)));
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
    /// Remembers an unencrypted packet that the verdicts of both pods must know of.
    pub(crate) fn record_plaintext(&mut self, from: usize, to: usize, is_accepted: bool) {
        if self.is_in_scope(from) && self.is_in_scope(to) {
            let time = self.cx.clock().seconds();
            self.plaintext_in_scope.push((from, to, time));
            // A pod that is still starting has no application to accept it.
            if is_accepted && self.pods[to].phase == Phase::Running {
                self.plaintext_in_scope.push((to, from, time));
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

    /// The verdict does not cover a pod that has opted out by the time that the counts arrive, or
    /// that no GroupMember selects any more.
    fn forget_pods_that_leave(&mut self) {
        let counted_until = |pod: &Pod| {
            let delay =
                (self.cx.now - pod.fresh_at + TrafficCounts::INTERVAL).as_secs().cast_signed();
            self.cx.clock().seconds() - delay - MAX_DELAY_SECONDS
        };
        let members = self.pods.iter().filter(|pod| pod.member.is_some());
        let Some(earliest) = members.map(counted_until).min() else {
            return;
        };
        let first = self.plaintext_in_scope.partition_point(|(.., time)| *time < earliest);
        let leading = self.operator.leader.as_ref().map(|leader| leader.replica);
        let replica = leading.and_then(|index| self.operator.replicas[index].as_ref());
        let leader = replica.map(|replica| replica.index.view(self.cx.clock()));
        let has_left = |index: usize| {
            let name = &self.pods[index].name;
            let object = self.cx.api.pod(&name.namespace, &name.name);
            let known = leader.as_ref().and_then(|view| view.pod(&name.namespace, &name.name));
            object.is_some_and(|object| labels::has_opted_out(&object.metadata))
                || known.is_some_and(|pod| pod.has_opted_out())
                || !self.cx.api.group_member(&name.namespace).is_some_and(admits_pods)
        };
        let excluded = |(own, peer, time): &mut (usize, usize, i64)| {
            *time >= counted_until(&self.pods[*own]) && has_left(*peer)
        };
        self.plaintext_in_scope.extract_if(first.., excluded).for_each(drop);
    }

    pub(crate) fn check_verdicts(&mut self) {
        self.forget_pods_that_leave();
        // The operator cannot know that a watch lags, and corrects the verdict afterwards.
        let lags = self.operator.leader.is_some() && !self.has_settled_leader();
        if self.cx.elapsed().subsec_millis() != 0 || lags {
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
                self.plaintext_in_scope.partition_point(|(.., time)| *time < period.start);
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

    pub(crate) fn run_audit(&mut self, seed: u64) -> Result<(), Violation> {
        self.protect_all()?;
        self.run_for(70)?;
        (1..self.namespaces.len()).try_for_each(|index| self.expect(index, Answer::Yes))?;
        // Three consecutive seeds have every situation.
        let mut situations = HEALTHY.to_vec();
        situations.remove(seed as usize % HEALTHY.len());
        self.cx.rng.shuffle(&mut situations);
        situations.push(UNHEALTHY[seed as usize % UNHEALTHY.len()]);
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
        let result =
            self.run_for(165).and_then(|()| self.expect(self.pods[pod].namespace, Answer::Unknown));
        self.cx.violation = result.err();
    }

    fn use_exception(&mut self, pod: usize) {
        let mut peers = self.list_running().into_iter();
        let peer = peers.find(|peer| *peer != pod && self.pods[*peer].kind != Kind::Outsider);
        self.try_connection(pod, peer.expect("another member"), BYPASSED_PORT);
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
