//! A scenario in which the managers are slow and the tasks are healthy.
//!
//! A node may be marked as down, and its tasks given up, only if a working leader really couldn't
//! reach it for the grace period. A task with an isolation timeout stays until that has expired,
//! and never runs twice.

use types::{Task, TaskState, labels, limits};

use super::*;

const STEP: Millis = Millis(250);
/// A node also seems silent between two heartbeats, and while it waits to dial again.
const RECONNECT_TIME: Millis = Millis::from_secs(7);
/// Enough for every decision that an episode causes.
const AFTERMATH: Millis = Millis::from_secs(45);

/// What the faults of one episode may excuse.
struct Episode {
    /// The tasks that were running when it began.
    tasks: Vec<Arc<Task>>,
    /// For how long a working leader couldn't reach each host.
    outages: Vec<Millis>,
    /// Some nodes had nobody who could have renewed their leases.
    lacked_leader: bool,
}

impl World {
    pub(super) async fn play_overload(&mut self) -> Result<(), String> {
        self.use_default_timing().await;
        sleep(Duration::from_secs(5)).await;
        self.deploy("plain", 8, None).await;
        self.deploy("long-lease", 8, Some("1h")).await;
        self.deploy("short-lease", 4, Some("20s")).await;
        let rolling = self.deploy("rolling", 3, None).await;

        let end = Millis(self.clock.monotonic().0 + self.plan.chaos.0);
        while self.clock.monotonic() < end {
            self.settle().await?;
            let view = self.group.committed();
            let tasks = view.tasks().filter(|it| it.is_active() && it.service != rolling);
            let mut episode = Episode {
                tasks: tasks.cloned().collect(),
                outages: vec![Millis::ZERO; self.plan.hosts],
                lacked_leader: false,
            };

            self.start_update(rolling).await;
            if self.random.random_below(2) == 0 {
                self.cut_off_a_worker();
            }
            let lead = Millis(self.random.random_below(8_000));
            self.watch(&mut episode, lead).await?;
            self.slow_down(&mut episode).await?;

            self.heal_due(Millis::MAX);
            self.watch(&mut episode, AFTERMATH).await?;
            self.net.set_admission_period(Duration::ZERO);
        }
        self.settle().await
    }

    pub(super) async fn deploy(
        &mut self,
        name: &str,
        replicas: u64,
        isolation_stop: Option<&str>,
    ) -> ServiceId {
        let mut spec = users::spec(name.into(), replicas, "app:1");
        let label = isolation_stop.map(|time| (labels::ISOLATION_STOP.into(), time.into()));
        spec.task.container.labels.extend(label);

        let id = ServiceId(self.random.generate());
        let change = Change::CreateService { id, spec: Arc::new(spec) };
        while !self.write(change.clone()).await && self.group.committed().service(id).is_none() {}
        self.known.insert(id);
        id
    }

    /// An update gives the leader reports and decisions to store.
    async fn start_update(&mut self, id: ServiceId) {
        let Some(service) = self.group.committed().service(id).cloned() else { return };
        let mut spec = (*service.spec).clone();
        spec.task.container.args = vec![format!("version {}", self.faults)];
        self.update(id, service.meta.spec_version, spec).await;
    }

    fn cut_off_a_worker(&mut self) {
        let workers = (self.plan.hosts - self.plan.managers) as u64;
        let host = self.plan.managers + self.random.random_below(workers) as usize;
        let until = Millis(self.clock.monotonic().0 + self.random.random_below(60_000));
        self.cut(host, true);
        self.hosts[host].cut_until = Some(until);
    }

    /// Slows the leader down in one or two ways, for seconds or minutes.
    async fn slow_down(&mut self, episode: &mut Episode) -> Result<(), String> {
        let longest = if self.random.random_below(3) == 0 { 180_000 } else { 40_000 };
        let span = Millis(1_000 + self.random.random_below(longest));
        let until = Millis(self.clock.monotonic().0 + span.0);
        let leader = self.group.leader().unwrap_or(0);
        let fault = self.random.random_below(6);
        tracing::info!(fault, leader, ?span, "slowing down");
        self.faults += 1;

        episode.lacked_leader = fault < 4;
        if !episode.lacked_leader || self.random.random_below(4) == 0 {
            self.group.stall_disks(span);
        } else if fault == 2 || self.random.random_below(3) == 0 {
            self.net.set_admission_period(Duration::from_millis(2_500));
        }
        match fault {
            0 => self.stop(leader, Some(until)),
            1 => (0..self.plan.hosts).for_each(|host| self.stop(host, Some(until))),
            2 => {
                self.kill_daemon(leader);
                self.start_daemon(leader);
            }
            3 => return self.throttle(episode, until).await,
            _ => {}
        }
        self.watch(episode, span).await
    }

    /// Lets the managers run only for a small part of the time.
    async fn throttle(&mut self, episode: &mut Episode, until: Millis) -> Result<(), String> {
        let pause_max = 1_000 + self.random.random_below(12_000);
        while self.clock.monotonic() < until {
            let pause = self.random.random_below(pause_max);
            let resume_at = Millis(self.clock.monotonic().0 + pause);
            (0..self.plan.managers).for_each(|host| self.stop(host, Some(resume_at)));
            let run = STEP.0 + self.random.random_below(1_500);
            self.watch(episode, Millis(pause + run)).await?;
        }
        Ok(())
    }

    /// Lets time pass, and checks the rules at every step.
    async fn watch(&mut self, episode: &mut Episode, time: Millis) -> Result<(), String> {
        for _ in 0..time.0.div_ceil(STEP.0) {
            sleep(STEP.as_duration()).await;
            let leader = self.group.leader().filter(|it| !self.hosts[*it].gate.is_stopped());
            for (host, outage) in self.hosts.iter().zip(&mut episode.outages) {
                if leader.is_some() && host.cut_until.or(host.stopped_until).is_some() {
                    outage.0 += STEP.0;
                }
            }
            self.heal_due(self.clock.monotonic());

            let view = self.group.committed();
            let running = self.seen().0;
            self.twice.check(&view, &running)?;
            (0..self.plan.hosts).try_for_each(|host| self.check_host(episode, &view, host))?;
        }
        Ok(())
    }

    fn check_host(&self, episode: &Episode, view: &Snapshot, number: usize) -> Result<(), String> {
        let host = &self.hosts[number];
        let outage = episode.outages[number];
        let was_unreachable = outage.0 + RECONNECT_TIME.0 >= limits::DOWN_GRACE_DEFAULT.0;
        if !was_unreachable && view.node(host.node).is_some_and(|node| node.is_lost()) {
            return Err(format!("host {number} is down after an outage of {outage:?}"));
        }

        for task in episode.tasks.iter().filter(|task| task.node == Some(host.node)) {
            let service = view.service(task.service).map_or("", |it| &it.spec.name);
            let is_excused = match service {
                "long-lease" => false,
                "short-lease" => was_unreachable || episode.lacked_leader,
                _ => was_unreachable,
            };
            let is_kept = view.task(task.id).is_some_and(|now| {
                now.desired == TaskState::Running && now.status.state == TaskState::Running
            });
            if !is_kept && !is_excused {
                return Err(format!(
                    "a task of {service} on host {number} was given up after an outage of \
                     {outage:?}"
                ));
            }
        }
        Ok(())
    }
}
