//! The worlds that the checker explores: one service's settings, and how its versions behave.

use std::fmt::{self, Display, Write as _};

use base::Millis;
use testkit::{fixture, service_id};
use types::writable_data::{Audience, Sharing, SharingOrigin};
use types::{Mount, MountKind, ServiceSpec, VolumeDriver, VolumeOptions, labels};

pub(super) const SERVICE: &str = "web";
pub(super) const SECOND: &str = "cron";
pub(super) const STACK: &str = "shop";
pub(super) const OTHER_STACK: &str = "blog";
pub(super) const VOLUME: &str = "data";
const SHARE: &str = "/mnt/share";
pub(super) const DIRECTORY: &str = "/srv/data";
pub(super) const TARGET: &str = "/data";
pub(super) const NODES: [&str; 5] = ["a", "b", "c", "d", "e"];
pub(super) const PORT: u16 = 80;
/// A route may lead to this port, but no version listens on it.
pub(super) const IDLE_PORT: u16 = 9_000;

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

/// What the services and containers mount for writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Data {
    None,
    /// Each node has its own directory.
    Volume,
    NfsVolume,
    /// A host directory that is the same on all nodes, named by its absolute path.
    SharedDirectory,
    /// A host directory on each node's own disk.
    LocalDirectory,
}

impl Data {
    pub(super) fn is_share(self) -> bool {
        matches!(self, Self::NfsVolume | Self::SharedDirectory)
    }

    /// `stack` is the one whose files define the volume.
    pub(super) fn mount(self, stack: Option<&str>) -> Option<Mount> {
        let nfs = [("type", "nfs"), ("device", ":/data"), ("o", "addr=nas")];
        let options = nfs.map(|(key, value)| (key.into(), value.into())).into();
        let driver =
            (self == Self::NfsVolume).then(|| VolumeDriver { name: "local".into(), options });
        let labels = stack.iter().map(|stack| (labels::STACK.into(), (*stack).into())).collect();
        let volume = Some(VolumeOptions { labels, driver, ..VolumeOptions::default() });

        let mount = Mount { target: TARGET.into(), ..Mount::default() };
        match self {
            Self::None => None,
            Self::Volume | Self::NfsVolume => {
                Some(Mount { source: VOLUME.into(), volume, ..mount })
            }
            Self::SharedDirectory => {
                Some(Mount { kind: MountKind::Bind, source: SHARE.into(), ..mount })
            }
            Self::LocalDirectory => {
                Some(Mount { kind: MountKind::Bind, source: DIRECTORY.into(), ..mount })
            }
        }
    }

    pub(super) fn option(self) -> String {
        match self {
            Self::None => String::new(),
            Self::Volume => format!("--mount src={VOLUME},dst=/data"),
            Self::NfsVolume => format!("--mount src={VOLUME},dst=/data,volume-opt=type=nfs,…"),
            Self::SharedDirectory => format!("--mount type=bind,src={SHARE},dst=/data"),
            Self::LocalDirectory => format!("--mount type=bind,src={DIRECTORY},dst=/data"),
        }
    }
}

/// How a service was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Origin {
    /// By a deploy of the main stack.
    Files,
    Command,
    OtherStack,
    OtherStackAsExternal,
}

impl Origin {
    /// A command is a deploy with Docker's CLI, so its service is in the stack too.
    const fn stack(self) -> &'static str {
        match self {
            Self::Files | Self::Command => STACK,
            Self::OtherStack | Self::OtherStackAsExternal => OTHER_STACK,
        }
    }

    /// What Shoal's CLI reads from the files, apart from the service's peers.
    fn declaration(self, data: Data) -> Option<Sharing> {
        let is_open = self == Self::OtherStackAsExternal || data == Data::SharedDirectory;
        let audience = if is_open { Audience::Outsiders } else { Audience::Peers };
        let sharing = Sharing { origin: SharingOrigin::Files, audience, ..Sharing::default() };
        (self != Self::Command).then_some(sharing)
    }
}

/// The events that a world has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Vocabulary {
    /// The commands that change one service, drains and outages.
    OneService,
    /// Removal, renaming, other services, containers, and processes that hang.
    Company,
    Everything,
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
    pub data: Data,
    pub origin: Origin,
    pub vocabulary: Vocabulary,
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
        data: Data::None,
        origin: Origin::Command,
        vocabulary: Vocabulary::OneService,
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
        self.data == Data::Volume
            && self.replicas == 1
            && matches!(self.mode, Mode::Replicated | Mode::Job)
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

    /// The spec as a client sends it.
    pub(super) fn spec(&self, origin: Origin) -> ServiceSpec {
        let Self { replicas, parallelism, restart, attempts, .. } = self;
        let mode = match self.mode {
            Mode::Replicated => format!("replicas={replicas}"),
            Mode::Global => "global".to_owned(),
            Mode::Job => format!("job={replicas}/{parallelism}"),
            Mode::GlobalJob => "global-job".to_owned(),
        };
        let image = Version::first(self);
        let mut text = format!("service {SERVICE} {mode} image={image} restart={restart}");
        let _ = write!(text, " attempts={attempts} label.{}={}", labels::STACK, origin.stack());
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

        let view = fixture(&text).view;
        let mut spec = ServiceSpec::clone(&view.service(service_id(SERVICE)).unwrap().spec);
        spec.task.container.stop_grace = Some(STOP_GRACE);
        if let Some(config) = spec.update.as_mut().filter(|_| self.order.is_none()) {
            config.order = types::UpdateOrder::Auto;
        }
        let defines_volume = matches!(origin, Origin::Files | Origin::OtherStack);
        if let Some(mount) = self.data.mount(defines_volume.then(|| origin.stack())) {
            let declared = origin.declaration(self.data);
            spec.data_sharing.extend(declared.map(|sharing| (mount.source.clone(), sharing)));
            spec.task.container.mounts.push(mount);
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
        words.extend((self.data != Data::None).then(|| self.data.option()));
        words.extend(match self.port {
            Port::None => None,
            Port::Mesh => Some(format!("-p {PORT}:{PORT}")),
            Port::Host => Some(format!("-p published={PORT},target={PORT},mode=host")),
        });
        words.push(Version::first(self).to_string());
        if self.origin == Origin::Files {
            words[0] = format!("shoal stack deploy {STACK}  # has {SERVICE}, as with {mode}");
        }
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
    /// Only its clients can tell that something is wrong.
    AnswersWithErrors,
    /// Only its pre-deploy command fails.
    FailsMigration,
}

impl Behavior {
    /// The behaviors that the drivers deploy.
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
            Self::AnswersWithErrors => "answers-with-errors",
            Self::FailsMigration => "fails-migration",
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
        Self::parse(&task.container.image)
    }

    pub(super) fn parse(image: &str) -> Self {
        let (name, number) = image.split_once(':').unwrap();
        let of_scenes = [Behavior::AnswersWithErrors, Behavior::FailsMigration];
        let behavior =
            Behavior::ALL.into_iter().chain(of_scenes).find(|it| it.name() == name).unwrap();
        Self { number: number.parse().unwrap(), behavior }
    }
}

impl Display for Version {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}", self.behavior.name(), self.number)
    }
}
