//! Scripted and random container lifecycles, interrupted between any two steps.

use base::IdGenerator;

use super::*;

/// A machine with one container. Only `record` and `seen` outlive a daemon.
struct Machine {
    record: RunRecord,
    policy: ExitPolicy,
    seen: RunObservation,
    now: Timestamp,
    began: Timestamp,
    boot: String,
    halted: bool,
    blocked_since: Option<Timestamp>,
    failures: u32,
    newest_start: u64,
    is_removed: bool,
    steps: Vec<String>,
}

impl Machine {
    fn new(policy: ExitPolicy) -> Self {
        Self {
            record: RunRecord::default(),
            policy,
            seen: RunObservation::NotBegun,
            now: Timestamp(1_000_000),
            began: Timestamp::ZERO,
            boot: String::new(),
            halted: false,
            blocked_since: None,
            failures: 0,
            newest_start: 0,
            is_removed: false,
            steps: Vec::new(),
        }
    }

    fn is_running(&self) -> bool {
        matches!(self.seen, RunObservation::Running(_))
    }

    fn exit(&mut self, code: i32) {
        if let RunObservation::Running(run) = self.seen {
            let span = Some((self.began, self.now));
            let exit = RunExit { code, span, at: self.now, ..RunExit::default() };
            self.seen = RunObservation::Ended(run, exit);
        }
    }

    fn apply_event(&mut self, word: &str) {
        if matches!(word, "start" | "stop" | "term") {
            self.record.boot.clone_from(&self.boot);
        }
        match word {
            "start" => self.record = self.record.started(),
            "stop" => self.record.goal = ContainerGoal::Stopped,
            "term" => self.record.goal = ContainerGoal::LastRun,
            "rm" => self.record.goal = ContainerGoal::Removed,
            "ok" => self.exit(0),
            "fail" => self.exit(1),
            "later" => self.now = self.now + STEADY_RUN,
            "broken" => self.failures = 2,
            "halt" => self.halted = true,
            "blocked" => self.blocked_since = Some(self.now),
            "reboot" => {
                self.exit(255);
                self.boot.push('x');
                self.halted = false;
            }
            _ => panic!("{word}"),
        }
    }

    fn decide(&self) -> StandaloneStep {
        let Self { now, halted, blocked_since, .. } = *self;
        let around = HostContext { now, boot: &self.boot, halted, blocked_since };
        decide_standalone(&self.record, self.policy, &self.seen, around)
    }

    /// `false`: nothing is left to do.
    fn step(&mut self) -> bool {
        match self.decide() {
            _ if self.is_removed => return false,
            StandaloneStep::Wait => return false,
            StandaloneStep::Sleep(length) => {
                self.now = self.now + length;
                let before = self.steps.pop_if(|last| last.parse::<u64>().is_ok());
                let before: u64 = before.map_or(0, |text| text.parse().unwrap());
                self.steps.push((before + length.0).to_string());
            }
            StandaloneStep::Start => self.start(),
            StandaloneStep::Stop => {
                self.exit(143);
                self.steps.push("stop".into());
            }
            StandaloneStep::Finish(record) | StandaloneStep::Store(record) => self.record = record,
            StandaloneStep::Remove => {
                assert!(!self.is_running());
                self.is_removed = true;
                self.steps.push("remove".into());
            }
        }
        true
    }

    fn start(&mut self) {
        let run = self.record.run;
        assert!(!self.is_running() && run > self.newest_start, "run {run} begins twice");
        self.newest_start = run;
        if self.failures > 0 {
            self.failures -= 1;
            let exit = RunExit { code: 128, at: self.now, ..RunExit::default() };
            self.record = self.record.finished(run, &exit, self.policy);
            self.steps.push("error".into());
        } else {
            self.seen = RunObservation::Running(run);
            self.began = self.now;
            self.steps.push("run".into());
        }
    }

    fn settle(&mut self) {
        assert!((0..1_000).any(|_| !self.step()), "no rest: {:?}", self.steps);
    }
}

const POLICIES: [(&str, ExitPolicy); 6] = [
    ("no", ExitPolicy::No),
    ("rm", ExitPolicy::Remove),
    ("on-failure", ExitPolicy::OnFailure(0)),
    ("on-failure:2", ExitPolicy::OnFailure(2)),
    ("unless-stopped", ExitPolicy::UnlessStopped),
    ("always", ExitPolicy::Always),
];

/// `POLICY | EVENTS | STEPS`; a number is a pause in milliseconds.
const CASES: &str = "
    no | start fail reboot | run
    no | start start | run stop run
    no | start rm | run stop remove
    rm | start start ok | run stop run remove
    rm | start reboot | run remove
    rm | broken start | error remove
    on-failure | start fail ok | run 100 run
    on-failure | start reboot | run 100 run
    on-failure:2 | start fail fail fail start fail | run 100 run 200 run run 100 run
    unless-stopped | start ok ok later ok | run 100 run 200 run 100 run
    unless-stopped | start stop reboot | run stop
    unless-stopped | start term ok | run
    unless-stopped | start halt reboot | run stop 100 run
    always | reboot rm | remove
    always | start stop later | run stop
    always | start stop reboot stop | run stop run stop
    always | start broken reboot | run 100 error 200 error 400 run
    always | start blocked reboot | run 60000 run
";

#[test]
fn restart_policies_behave_as_documented() {
    for case in CASES.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let parts: Vec<&str> = case.split(" | ").collect();
        let (_, policy) = POLICIES.into_iter().find(|(name, _)| *name == parts[0]).unwrap();
        let mut machine = Machine::new(policy);
        for word in parts[1].split(' ') {
            machine.apply_event(word);
            machine.settle();
        }
        assert_eq!(machine.steps.join(" "), parts[2], "{case}");
    }
}

#[test]
fn the_backoff_ends_at_a_minute_and_ignores_a_clock_that_was_set_back() {
    let mut machine = Machine::new(ExitPolicy::Always);
    machine.apply_event("start");
    for _ in 0..20 {
        machine.settle();
        machine.apply_event("fail");
    }
    machine.step();
    assert_eq!(machine.decide(), StandaloneStep::Sleep(Millis(60_000)));
    machine.now = Timestamp(5);
    assert_eq!(machine.decide(), StandaloneStep::Start);
}

#[test]
fn no_run_begins_twice_and_the_last_command_holds() {
    let words = ["start", "stop", "ok", "fail", "later", "broken", "reboot"];
    for seed in 0..3_000 {
        let mut random = IdGenerator::new(seed);
        let (_, policy) = POLICIES[random.random_below(6) as usize];
        let mut machine = Machine::new(policy);
        let mut expected = Some(false);
        let is_kept_up = matches!(policy, ExitPolicy::Always | ExitPolicy::UnlessStopped);
        for _ in 0..random.random_below(30) {
            let word = words[random.random_below(7) as usize];
            machine.apply_event(word);
            expected = match word {
                "start" => is_kept_up.then_some(true),
                "stop" => Some(false),
                "reboot" if policy == ExitPolicy::Always && machine.began > Timestamp::ZERO => {
                    Some(true)
                }
                _ => expected,
            };
            for _ in 0..random.random_below(4) {
                machine.step();
            }
        }
        machine.settle();
        assert!(expected.is_none_or(|runs| runs == machine.is_running()), "seed {seed}");
    }
}
