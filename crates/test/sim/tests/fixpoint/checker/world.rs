//! One state of the search: a cluster, the commands that wait for it, and its observer. Time jumps
//! from one timer to the next, and everything in between happens at once.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};

use base::{Millis, Timestamp};
use state::{Change, ChangeAuthor};
use types::{Availability, NetworkId, NetworkSpec, TaskState};

use super::cluster::Cluster;
use super::command::Command;
use super::company::{Arrival, Company};
use super::event::{Event, Outage, Request, set_availability};
use super::host::{Happening, Happenings, Power};
use super::observer::Observer;
use super::setup::{Port, Setup, Version};

/// Rounds of messages at one instant that count as an endless loop.
const ROUNDS_MAX: usize = 50;
/// After the last event, everything must have ended within this time.
const HORIZON: Millis = Millis::from_secs(900);
/// Longer than any restart delay. A state that has had no write for so long has settled.
const SILENCE_MAX: Millis = Millis::from_secs(400);
/// A crash loop never settles, so it is only watched for this long once nothing else is open.
const LOOP_WATCH: Millis = Millis::from_secs(15);

/// Two commands never reach the leader in the same millisecond.
const EVENT_GAP: Millis = Millis(10);

/// An event, and how long after the previous one it happens.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub wait: Millis,
    pub event: Event,
}

#[derive(Clone)]
pub(super) struct World {
    pub cluster: Cluster,
    pub observer: Observer,
    pub history: Vec<Step>,
    /// The lines that tell what has happened. They are only written for a replay.
    pub story: Option<Vec<String>>,
    commands: Vec<Command>,
    deploys: u32,
    began: Timestamp,
    last_event: Timestamp,
    last_busy: Timestamp,
    /// The product has panicked or is in an endless loop, so nothing further can be checked.
    is_broken: bool,
}

impl World {
    pub(super) fn new(setup: Setup, story: Option<Vec<String>>) -> Self {
        let mut cluster = Cluster::new(setup);
        if setup.port == Port::Mesh {
            let name = "ingress".into();
            let spec = NetworkSpec { name, ingress: true, ipv4: true, ..NetworkSpec::default() };
            let id = NetworkId(cluster.board.ids.generate());
            let change = Change::CreateNetwork { id, spec: spec.into() };
            cluster.board.submit(ChangeAuthor::Api, change).unwrap();
        }

        let mut world = Self::around(cluster, story);
        world.tell(|_| format!("$ {}", setup.create_command()));
        world.guarded(|world| {
            world.request(Request::Create);
            world.observer.see_arrival(&world.cluster, &Arrival::Main);
        });
        world
    }

    pub(super) fn of_scene(text: &str, seed: u128) -> Self {
        let mut world = Self::around(Cluster::of_scene(text, seed), None);
        world.guarded(|_| {});
        world
    }

    fn around(cluster: Cluster, story: Option<Vec<String>>) -> Self {
        let now = cluster.now();
        Self {
            observer: Observer::new(Version::first(&cluster.setup)),
            cluster,
            history: Vec::new(),
            story,
            commands: Vec::new(),
            deploys: 1,
            began: now,
            last_event: now,
            last_busy: now,
            is_broken: false,
        }
    }

    /// The first violation that the observer has seen.
    pub(super) fn verdict(&self) -> Result<(), String> {
        let first = self.observer.violations.first();
        first.map_or(Ok(()), |it| Err(format!("{}: {}", it.kind.summary, it.detail)))
    }

    pub(super) fn possible_events(&self) -> Vec<Event> {
        if self.is_broken { Vec::new() } else { Event::possible(&self.cluster) }
    }

    pub(super) fn waiting_commands(&self) -> usize {
        self.commands.len()
    }

    pub(super) fn perform(&mut self, event: Event) {
        if self.cluster.now() == self.last_event {
            self.pass(EVENT_GAP);
        }

        let now = self.cluster.now();
        self.history.push(Step { wait: now.since(self.last_event), event });
        self.last_event = now;
        self.last_busy = now;
        self.observer.see_event();
        self.tell(|world| format!("$ {}", event.describe(&world.cluster, world.deploys + 1)));

        self.guarded(|world| match event {
            Event::Request(request) => world.request(request),
            Event::Company(company) => world.change_company(company),
            Event::Hang(node) => world.cluster.hosts[node].hang(world.cluster.main, now),
            Event::LoseRecords(node) => world.cluster.hosts[node].lose_records(now),
            Event::Drain(node) => set_availability(&mut world.cluster, node, Availability::Drain),
            Event::Activate(node) => {
                set_availability(&mut world.cluster, node, Availability::Active);
            }
            Event::Outage { node, kind, length } => world.begin_outage(node, kind, length),
            Event::Return(node) => world.cluster.hosts[node].returns_at = Some(now),
            Event::LeaderChange => world.cluster.lose_leader(),
        });
    }

    fn request(&mut self, request: Request) {
        self.deploys += u32::from(matches!(request, Request::Update(_)));
        if let Err(refusal) = request.submit(&mut self.cluster, self.deploys) {
            let may_refuse = matches!(request, Request::Rollback | Request::StackRollback);
            assert!(may_refuse, "`{}` is refused: {refusal}", request.name());
            return self.tell(|_| format!("nothing changes: {refusal}"));
        }

        self.await_request(request);
    }

    fn change_company(&mut self, company: Company) {
        self.deploys += 1;
        let arrival = match company.perform(&mut self.cluster, self.deploys) {
            Ok(arrival) => arrival,
            Err(refusal) => {
                self.observer.see_refusal(&self.cluster, company, &refusal);
                return self.tell(|_| format!("nothing changes: {refusal}"));
            }
        };

        self.observer.see_arrival(&self.cluster, &arrival);
        let is_replaced = matches!(arrival, Arrival::Main);
        if is_replaced || !self.cluster.has_service() {
            self.commands.clear();
        }
        if is_replaced {
            self.observer.see_new_service(&self.cluster);
            self.await_request(Request::Create);
        }
    }

    fn await_request(&mut self, request: Request) {
        self.observer.see_request(&self.cluster, request);
        self.commands.iter_mut().for_each(|command| command.is_superseded = true);
        self.commands.push(Command::new(request, &self.cluster));
        // The first poll may arrive before the deciders have seen the change.
        self.poll_commands();
    }

    fn begin_outage(&mut self, node: usize, kind: Outage, length: Millis) {
        let now = self.cluster.now();
        let host = &mut self.cluster.hosts[node];
        host.returns_at = Some(now + length);
        match kind {
            Outage::Partition => host.is_cut_off = true,
            Outage::Shutdown => host.power = Power::ShuttingDown,
            Outage::PowerCut => {
                let killed = host.cut_power();
                self.observe(node, killed);
            }
        }
    }

    /// Goes to the next timer. If nothing more will happen, checks the end and returns `false`.
    pub(super) fn advance(&mut self) -> bool {
        if self.is_broken {
            return false;
        }

        let now = self.cluster.now();
        let is_watched_enough =
            self.observer.restarts_for_ever(&self.cluster) && now >= self.last_busy + LOOP_WATCH;
        let is_idle_job = self.cluster.setup.is_scheduled && !self.is_busy();
        let next = self.next_timer().filter(|_| !is_watched_enough && !is_idle_job);
        match next {
            Some(at) if at <= self.last_event + HORIZON => {
                self.go_to(at);
                true
            }
            _ => {
                let last_write = self.cluster.view().time();
                self.check_end(
                    next.is_some() && last_write + SILENCE_MAX > self.last_event + HORIZON,
                );
                false
            }
        }
    }

    /// Lets exactly this much time pass.
    pub(super) fn pass(&mut self, time: Millis) {
        let until = self.cluster.now() + time;
        while self.cluster.now() < until && !self.is_broken {
            self.go_to(self.next_timer().map_or(until, |at| at.min(until)));
        }
    }

    fn go_to(&mut self, at: Timestamp) {
        if self.is_busy() {
            self.last_busy = at;
        }
        assert!(at > self.cluster.now(), "a timer is in the past");
        self.cluster.board.go_to(at);
        self.guarded(|_| {});
    }

    pub(super) fn next_timer(&self) -> Option<Timestamp> {
        let has_leader = self.cluster.election_ends.is_none();
        let polls = self.commands.iter().map(|command| command.next_poll).filter(|_| has_leader);
        polls.chain(self.cluster.next_timer()).min()
    }

    /// `true` while something is under way that must end.
    fn is_busy(&self) -> bool {
        let cluster = &self.cluster;
        !self.commands.is_empty()
            || cluster.election_ends.is_some()
            || cluster.hosts.iter().any(|host| !host.is_well())
            || cluster.update_state().is_some_and(|state| state.is_in_progress())
            || self.observer.awaits_scheduled_run(cluster)
            || self.observer.awaits_second(cluster)
            || self.is_draining()
    }

    fn is_draining(&self) -> bool {
        let view = self.cluster.view();
        view.nodes().filter(|node| node.is_drained()).any(|node| {
            self.cluster.now() < node.available_since + node.spec.drain_deadline()
                && view.tasks_on_node(node.id).any(|task| task.is_active())
        })
    }

    fn check_end(&mut self, is_changing: bool) {
        for command in &self.commands {
            self.observer.see_endless_command(&self.cluster, command);
        }
        self.observer.see_end(&self.cluster, is_changing);
        if let Err(problem) = self.cluster.board.check_nothing_left() {
            self.observer.report(&self.cluster, 1, "a decider has missed work", problem);
        }
    }

    /// Makes a change, and lets everything react. A failed assertion of the product is a finding.
    pub(super) fn guarded(&mut self, change: impl FnOnce(&mut Self)) {
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            change(self);
            self.react()
        }));
        let problem = match outcome {
            Ok(Ok(())) => return,
            Ok(Err(problem)) => problem,
            Err(panic) => match panic.downcast_ref::<&str>() {
                Some(message) => (*message).to_owned(),
                None => panic.downcast_ref::<String>().cloned().unwrap_or_default(),
            },
        };
        self.is_broken = true;
        self.observer.report(&self.cluster, 1, "the deciders break down", problem);
    }

    fn react(&mut self) -> Result<(), String> {
        let now = self.cluster.now();
        for name in self.cluster.end_outages() {
            self.tell(|_| format!("node {name} is back"));
        }
        for node in 0..self.cluster.hosts.len() {
            let ended = self.cluster.hosts[node].end_processes(now);
            self.observe(node, ended);
        }

        for _ in 0..ROUNDS_MAX {
            for node in 0..self.cluster.hosts.len() {
                self.step_standalone(node);
                let happenings = self.cluster.hosts[node].work(now);
                self.observe(node, happenings);
            }
            if self.cluster.election_ends.is_some() || !self.exchange()? {
                self.cluster.finish_shutdowns();
                self.poll_commands();
                self.cluster.board.recorded.iter_mut().for_each(Vec::clear);
                return Ok(());
            }
        }
        Err("the managers and the nodes exchange messages for ever".to_owned())
    }

    /// Runs one round of reports, decisions and assignments. Returns `true` if a node has news.
    fn exchange(&mut self) -> Result<bool, String> {
        let before = self.cluster.update_state();
        self.cluster.hear_nodes()?;
        self.cluster.board.settle()?;
        self.observer.see_service(&self.cluster);

        if let Some(state) = self.cluster.update_state().filter(|state| Some(*state) != before) {
            self.tell(|world| {
                format!("update state: {}, {}", state.name(), world.cluster.version())
            });
        }
        Ok(self.cluster.assign())
    }

    fn step_standalone(&mut self, node: usize) {
        let now = self.cluster.now();
        let Some((number, happening)) = self.cluster.hosts[node].step_standalone(now) else {
            return;
        };

        let host = &self.cluster.hosts[node];
        self.observer.see_container(&self.cluster, host, number, happening);
        let name = host.name;
        self.tell(|_| format!("the container on {name} {happening}"));
    }

    fn observe(&mut self, node: usize, happenings: Happenings) {
        for (task, happening) in happenings {
            self.observer.see_process(&self.cluster, &self.cluster.hosts[node], task, happening);

            if self.story.is_none() || happening == Happening::CameUp {
                continue;
            }
            let slot = self.cluster.task_name(task);
            let host = self.cluster.hosts[node].name;
            self.tell(|_| format!("{slot} ({}) on {host} {happening}", task.version));
        }
    }

    fn poll_commands(&mut self) {
        if self.cluster.election_ends.is_some() {
            return;
        }
        for mut command in std::mem::take(&mut self.commands) {
            let Some(exit) = command.poll(&self.cluster) else {
                self.commands.push(command);
                continue;
            };
            self.observer.see_exit(&self.cluster, &command, &exit);

            let status = u8::from(!exit.is_success);
            self.tell(|_| {
                format!("`{}` exits with {status}: {}", command.request.name(), exit.message)
            });
        }
    }

    fn tell(&mut self, line: impl FnOnce(&Self) -> String) {
        if self.story.is_some() {
            let seconds = self.cluster.now().since(self.began).0 as f64 / 1e3;
            let line = line(self);
            let indent = if line.starts_with('$') { "" } else { "    " };
            self.story.get_or_insert_default().push(format!("{seconds:7.1} s  {indent}{line}"));
        }
        self.observer.story_length = self.story.as_ref().map_or(0, Vec::len);
    }

    /// Identifies the state, apart from its clocks, its IDs and the tasks that are only history.
    pub(super) fn fingerprint(&self) -> u64 {
        let cluster = &self.cluster;
        let service = cluster.view().service(cluster.main);
        let mut hasher = DefaultHasher::new();
        let specs = service.into_iter().flat_map(|it| [Some(&it.spec), it.previous.as_ref()]);
        for spec in specs.flatten() {
            let settings = format!("{:?} {}", spec.mode, spec.is_stopped());
            (Version::of(&spec.task), settings).hash(&mut hasher);
        }
        let has_run_ended = service.and_then(|it| it.run.as_ref()).map(|run| run.has_ended());
        (cluster.update_state().map(|it| it.name()), has_run_ended).hash(&mut hasher);
        (cluster.election_ends.is_some(), cluster.forgotten.is_some(), self.deploys)
            .hash(&mut hasher);

        for host in &cluster.hosts {
            let is_down = cluster.view().node(host.id).unwrap().is_lost();
            (host.power, host.is_cut_off, is_down, cluster.is_drained(host)).hash(&mut hasher);
            host.standalone
                .as_ref()
                .map(|it| (it.kind, it.is_live(), it.is_exiting()))
                .hash(&mut hasher);
        }
        self.task_descriptions().hash(&mut hasher);
        for command in &self.commands {
            (command.request, command.is_superseded).hash(&mut hasher);
        }
        self.observer.hash_memory(cluster, &mut hasher);
        hasher.finish()
    }

    fn task_descriptions(&self) -> Vec<impl Hash + Ord> {
        let cluster = &self.cluster;
        let mut descriptions = Vec::new();
        for task in cluster.view().tasks() {
            let node = cluster.hosts.iter().position(|host| Some(host.id) == task.node);
            let local = node.and_then(|node| cluster.hosts[node].tasks.get(&task.id));
            let local = local.map(|it| {
                (it.status.state as u16, it.is_live(), (it.is_exiting(), it.is_hung, it.record))
            });

            let is_history = task.desired > TaskState::Running && task.status.state.is_terminal();
            if !is_history || local.is_some_and(|(_, is_live, _)| is_live) {
                let states = (task.desired as u16, task.status.state as u16);
                descriptions.push((
                    (task.service == cluster.main, task.slot.number()),
                    node,
                    cluster.version_of(task),
                    states,
                    local,
                ));
            }
        }
        descriptions.sort();
        descriptions
    }
}
