//! The worlds that the checker explores: one service's settings, and how its versions behave.

use std::fmt::{self, Display, Write as _};

use base::Millis;
use testkit::{fixture, service_id};
use types::{ServiceSpec, labels};

pub(super) const SERVICE: &str = "web";
pub(super) const STACK: &str = "shop";
pub(super) const VOLUME: &str = "data";
pub(super) const NODES: [&str; 3] = ["a", "b", "c"];
pub(super) const PORT: u16 = 80;

/// The deadlines are shorter than their defaults, so that reaching them takes fewer steps.
const UPDATE_DEADLINE: &str = "60s";
const DRAIN_DEADLINE: &str = "25s";
const STOP_GRACE: Millis = Millis::from_secs(30);
const SCHEDULE: &str = "*/2 * * * *";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Replicated,
    Global,
    Job,
    GlobalJob,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Port {
    None,
    Mesh,
    Host,
}

/// The names of conditions, orders and actions are those of the command line.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    pub nodes: usize,
    pub mode: Mode,
    pub replicas: u64,
    pub is_scheduled: bool,
    pub restart: &'static str,
    /// Zero means no limit.
    pub attempts: u64,
    /// `None` if the user hasn't chosen one.
    pub order: Option<&'static str>,
    pub action: &'static str,
    /// For a replicated job, this is `--max-concurrent`.
    pub parallelism: u64,
    pub delay_secs: u64,
    pub port: Port,
    pub has_volume: bool,
    pub first: Behavior,
    /// The behaviors that an update can deploy.
    pub updates: &'static [Behavior],
}

impl Setup {
    pub(super) const DEFAULT: Self = Self {
        nodes: 2,
        mode: Mode::Replicated,
        replicas: 2,
        is_scheduled: false,
        restart: "any",
        attempts: 0,
        order: None,
        action: "pause",
        parallelism: 1,
        delay_secs: 0,
        port: Port::None,
        has_volume: false,
        first: Behavior::Runs,
        updates: &Behavior::ALL,
    };

    pub(super) fn is_job(&self) -> bool {
        matches!(self.mode, Mode::Job | Mode::GlobalJob)
    }

    pub(super) fn starts_first(&self) -> bool {
        self.order == Some("start-first")
    }

    /// `true` if the managers keep the task on the node that has its volume.
    pub(super) fn has_pinned_volume(&self) -> bool {
        self.has_volume && self.replicas == 1 && matches!(self.mode, Mode::Replicated | Mode::Job)
    }

    /// The behaviors that differ from each other in this world.
    pub(super) fn behaviors(&self) -> Vec<Behavior> {
        let is_distinct = |behavior: &Behavior| match behavior {
            Behavior::NeverListens => self.port != Port::None,
            Behavior::ExitsZero | Behavior::CrashesLate | Behavior::CrashesAtOnce => !self.is_job(),
            _ => true,
        };
        self.updates.iter().copied().filter(is_distinct).collect()
    }

    pub(super) fn cluster_text(&self) -> String {
        let mut text = "now 12:01:50\n".to_owned();
        for name in &NODES[..self.nodes] {
            let label = labels::DRAIN_DEADLINE;
            let _ = writeln!(text, "node {name} ready label.{label}={DRAIN_DEADLINE}");
        }
        text
    }

    pub(super) fn spec(&self) -> ServiceSpec {
        let Self { replicas, parallelism, restart, attempts, .. } = self;
        let mode = match self.mode {
            Mode::Replicated => format!("replicas={replicas}"),
            Mode::Global => "global".to_owned(),
            Mode::Job => format!("job={replicas}/{parallelism}"),
            Mode::GlobalJob => "global-job".to_owned(),
        };
        let image = Version::first(self);
        let mut text = format!("service {SERVICE} {mode} image={image} restart={restart}");
        let _ = write!(text, " attempts={attempts} label.{}={STACK}", labels::STACK);
        for (key, value) in self.update_settings() {
            let _ = write!(text, " update.{key}={value}");
            if key != "action" {
                let _ = write!(text, " rollback.{key}={value}");
            }
        }
        if !self.is_job() {
            let _ = write!(text, " label.{}={UPDATE_DEADLINE}", labels::UPDATE_DEADLINE);
        }
        if self.port != Port::None {
            let _ = write!(text, " port={PORT}");
        }
        if self.has_volume {
            let _ = write!(text, " mount={VOLUME}");
        }

        let view = fixture(&text).view;
        let mut spec = ServiceSpec::clone(&view.service(service_id(SERVICE)).unwrap().spec);
        spec.task.container.stop_grace = Some(STOP_GRACE);
        if let Some(config) = spec.update.as_mut().filter(|_| self.order.is_none()) {
            config.order = types::UpdateOrder::Auto;
        }
        if self.is_scheduled {
            spec.labels.insert(labels::SCHEDULE.into(), SCHEDULE.into());
        }
        if self.port == Port::Mesh {
            spec.endpoint.as_mut().unwrap().ports[0].mode = types::PublishMode::Ingress;
        }
        spec
    }

    /// The settings that the user gives for updates. Rollbacks get the same, apart from the action.
    fn update_settings(&self) -> Vec<(&'static str, String)> {
        let settings = [
            self.order.map(|order| ("order", order.to_owned())),
            (self.action != "pause").then(|| ("action", self.action.to_owned())),
            (self.parallelism != 1).then(|| ("parallelism", self.parallelism.to_string())),
            (self.delay_secs > 0).then(|| ("delay", format!("{}s", self.delay_secs))),
        ];
        settings.into_iter().flatten().filter(|_| !self.is_job()).collect()
    }

    pub(super) fn create_command(&self) -> String {
        let Self { replicas, parallelism, restart, attempts, .. } = self;
        let mode = match self.mode {
            Mode::Replicated => format!("--replicas {replicas}"),
            Mode::Global => "--mode global".to_owned(),
            Mode::Job => {
                format!(
                    "--mode replicated-job --replicas {replicas} --max-concurrent {parallelism}"
                )
            }
            Mode::GlobalJob => "--mode global-job".to_owned(),
        };
        let mut words = vec![format!("shoal service create --name {SERVICE} {mode}")];
        words.push(format!("--restart-condition {restart}"));
        words.extend((*attempts > 0).then(|| format!("--restart-max-attempts {attempts}")));
        for (key, value) in self.update_settings() {
            words.push(match key {
                "action" => format!("--update-failure-action {value}"),
                _ => format!("--update-{key} {value} --rollback-{key} {value}"),
            });
        }

        words.extend(self.is_scheduled.then(|| format!("--schedule '{SCHEDULE}'")));
        words.extend(self.has_volume.then(|| format!("--mount src={VOLUME},dst=/data")));
        words.extend(match self.port {
            Port::None => None,
            Port::Mesh => Some(format!("-p {PORT}:{PORT}")),
            Port::Host => Some(format!("-p published={PORT},target={PORT},mode=host")),
        });
        words.push(Version::first(self).to_string());
        words.join(" ")
    }

    /// The settings that all worlds share, which the printed commands leave out.
    pub(super) fn common_settings() -> String {
        format!(
            "service {SERVICE} is in stack {STACK}, with a stop grace period of {}s and an update \
             deadline of {UPDATE_DEADLINE}; nodes have a drain deadline of {DRAIN_DEADLINE}",
            STOP_GRACE.0 / 1_000
        )
    }
}

/// What the program in an image does. In a job, one that doesn't fail exits with 0 after its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Behavior {
    Runs,
    StartsSlowly,
    StopsSlowly,
    ExitsZero,
    CrashesAtOnce,
    CrashesEarly,
    /// It crashes after the monitor period.
    CrashesLate,
    CrashesInFirstSlot,
    NeverHealthy,
    /// It hangs after the monitor period, and then needs long to stop.
    TurnsUnhealthy,
    NeverListens,
    ImageMissing,
}

impl Behavior {
    const ALL: [Self; 12] = [
        Self::Runs,
        Self::StartsSlowly,
        Self::StopsSlowly,
        Self::ExitsZero,
        Self::CrashesAtOnce,
        Self::CrashesEarly,
        Self::CrashesLate,
        Self::CrashesInFirstSlot,
        Self::NeverHealthy,
        Self::TurnsUnhealthy,
        Self::NeverListens,
        Self::ImageMissing,
    ];

    const fn name(self) -> &'static str {
        match self {
            Self::Runs => "runs",
            Self::StartsSlowly => "starts-slowly",
            Self::StopsSlowly => "stops-slowly",
            Self::ExitsZero => "exits-zero",
            Self::CrashesAtOnce => "crashes-at-once",
            Self::CrashesEarly => "crashes-early",
            Self::CrashesLate => "crashes-late",
            Self::CrashesInFirstSlot => "crashes-in-first-slot",
            Self::NeverHealthy => "never-healthy",
            Self::TurnsUnhealthy => "turns-unhealthy",
            Self::NeverListens => "never-listens",
            Self::ImageMissing => "missing",
        }
    }

    /// `true` if nothing is wrong with the program.
    pub(super) fn is_sound(self) -> bool {
        matches!(self, Self::Runs | Self::StartsSlowly | Self::StopsSlowly)
    }

    /// `true` if a service's process runs until it is stopped.
    pub(super) fn keeps_running(self) -> bool {
        self.is_sound() || self == Self::NeverListens
    }
}

/// An image, named after its behavior and tagged with the number of the deploy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Version {
    pub number: u32,
    pub behavior: Behavior,
}

impl Version {
    pub(super) fn first(setup: &Setup) -> Self {
        Self { number: 1, behavior: setup.first }
    }

    pub(super) fn of(task: &types::TaskSpec) -> Self {
        let (name, number) = task.container.image.split_once(':').unwrap();
        let behavior = Behavior::ALL.into_iter().find(|it| it.name() == name).unwrap();
        Self { number: number.parse().unwrap(), behavior }
    }
}

impl Display for Version {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}", self.behavior.name(), self.number)
    }
}
