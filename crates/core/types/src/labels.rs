//! Shoal's extensions to Docker's specs, such as dependencies and schedules.
//!
//! They are labels so that every client can set them: the Docker CLI, its SDKs and Compose files.
//! One table declares all of them. Invalid values are rejected when a spec is submitted, and
//! ignored when a stored spec is read.

mod checks;
mod definition;
mod parsers;
mod reference;
mod spelling;
mod table;
#[cfg(test)]
mod tests;

use base::Millis;

pub(crate) use self::checks::check_cluster;
pub use self::checks::{all, check_changed, find, settable_on};
pub use self::definition::{Label, LabelNeed, LabelObject, LabelSection};
pub use self::reference::fill_reference;
pub use self::spelling::respell;
pub use self::table::*;
use crate::schedule::Schedule;
use crate::{
    ContainerSpec, Fault, Labels, NodeSpec, ServiceSpec, UpdateConfig, UpdateOrder, limits,
    parse_go_duration,
};

/// The start of each of Shoal's labels.
pub const PREFIX: &str = "shoal.";
pub const STACK_RULES_SWARM: &str = "swarm";
pub const STACK_RULES_COMPOSE: &str = "compose";
/// The name of the config that records a rolling upgrade or reboot.
pub const MAINTENANCE_CONFIG: &str = "shoal-maintenance";
pub const MAINTENANCE_UPGRADE: &str = "upgrade";
/// Docker's labels for a service's stack, and for the image as the Compose file names it.
pub const STACK: &str = "com.docker.stack.namespace";
pub const STACK_IMAGE: &str = "com.docker.stack.image";
/// The labels by which Compose identifies a container.
pub const COMPOSE_PROJECT: &str = "com.docker.compose.project";
pub const COMPOSE_SERVICE: &str = "com.docker.compose.service";
pub const COMPOSE_NUMBER: &str = "com.docker.compose.container-number";
pub const COMPOSE_HASH: &str = "com.docker.compose.config-hash";
pub const COMPOSE_DIR: &str = "com.docker.compose.project.working_dir";

/// Condition that another service must meet before a dependent one starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartCondition {
    /// One of its containers has started, even if it has exited since, or it has none to start.
    Started,
    /// All of its tasks run, which those with a health check do once they are healthy.
    Healthy,
    /// It is a job, or its tasks end by themselves, and all were successful.
    Completed,
}

impl StartCondition {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Started => "started",
            Self::Healthy => "healthy",
            Self::Completed => "completed",
        }
    }

    /// Also accepts Compose's names.
    fn from_name(name: &str) -> Option<Self> {
        match name {
            "started" | "service_started" => Some(Self::Started),
            "" | "healthy" | "service_healthy" => Some(Self::Healthy),
            "completed" | "service_completed_successfully" => Some(Self::Completed),
            _ => None,
        }
    }
}

/// A service that another one waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dependency {
    pub service: String,
    pub on: StartCondition,
}

impl ServiceSpec {
    #[must_use]
    pub fn dependencies(&self) -> Vec<Dependency> {
        let list = self.labels.get(DEPENDS_ON).map_or("", String::as_str);
        parse_dependencies(list).unwrap_or_default()
    }

    /// The service names that a dependency may refer to. A service in the same stack comes first.
    pub fn dependency_candidates<'a>(
        &self,
        dependency: &'a Dependency,
    ) -> impl Iterator<Item = String> + 'a {
        let stack = self.labels.get(STACK);
        let own = stack.map(|stack| format!("{stack}_{}", dependency.service));
        own.into_iter().chain([dependency.service.clone()])
    }

    /// When the job runs; `None`: once, as soon as it can.
    #[must_use]
    pub fn schedule(&self) -> Option<Schedule> {
        let zone = self.labels.get(TIME_ZONE).map_or("", String::as_str);
        Schedule::parse(self.labels.get(SCHEDULE)?, zone).ok()
    }

    #[must_use]
    pub fn is_scheduled(&self) -> bool {
        self.labels.contains_key(SCHEDULE)
    }

    /// `None`: no deadline.
    #[must_use]
    pub fn update_deadline(&self) -> Option<Millis> {
        let given = duration(&self.labels, UPDATE_DEADLINE);
        Some(given.unwrap_or(limits::UPDATE_DEADLINE_DEFAULT)).filter(|limit| *limit > Millis::ZERO)
    }

    #[must_use]
    pub fn rebalances(&self) -> bool {
        self.labels.get(REBALANCE).is_some_and(|value| value == "auto")
    }

    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.labels.get(STOPPED).is_some_and(|value| value == "true")
    }

    /// How many finished tasks of a job are kept, and for how long.
    #[must_use]
    pub fn kept_finished(&self) -> (usize, Option<Millis>) {
        let number = self.labels.get(KEEP_FINISHED).and_then(|text| text.parse().ok());
        let time = duration(&self.labels, KEEP_FINISHED_FOR);
        (number.unwrap_or(limits::KEPT_FINISHED_DEFAULT), time)
    }

    /// How often to check the image's tag, if the service follows it.
    ///
    /// # Errors
    /// Fails if the label is not a valid interval.
    pub fn follow_tag_period(&self) -> Result<Option<Millis>, Fault> {
        let Some(text) = self.labels.get(FOLLOW_TAG) else { return Ok(None) };
        parsers::follow_tag(text).map(Some).map_err(|message| Fault::invalid(FOLLOW_TAG, message))
    }

    /// The stack that the service belongs to.
    #[must_use]
    pub fn stack(&self) -> Option<&str> {
        self.labels.get(STACK).map(String::as_str)
    }

    pub(crate) fn validate_shoal_labels(&self) -> Result<(), Fault> {
        checks::check_for_store(LabelObject::Service, &self.labels)?;
        let scheduling = [SCHEDULE, TIME_ZONE].into_iter().find(|it| self.labels.contains_key(*it));
        if let Some(label) = scheduling {
            // Whether a schedule is ever due depends on its time zone too.
            let zone = self.labels.get(TIME_ZONE).map_or("", String::as_str);
            let text = self.labels.get(SCHEDULE).map_or("@daily", String::as_str);
            Schedule::parse(text, zone).map_err(|message| Fault::invalid(label, message))?;
            if !self.mode.is_job() {
                let message =
                    "only jobs can run on a schedule: use --mode replicated-job or global-job";
                return Err(Fault::invalid(label, message));
            }
        }
        self.validate_isolation_stop()
    }

    fn validate_isolation_stop(&self) -> Result<(), Fault> {
        let container = &self.task.container;
        checks::check_for_store(LabelObject::TaskContainer, &container.labels)?;
        if container.isolation_stop().is_none() {
            return Ok(());
        }

        let starts_first = |config: &Option<UpdateConfig>| {
            config.as_ref().is_some_and(|config| config.order == UpdateOrder::StartFirst)
        };
        if starts_first(&self.update) || starts_first(&self.rollback) {
            let message =
                "cannot be combined with start-first, which runs two tasks at once: use stop-first";
            return Err(Fault::invalid(ISOLATION_STOP, message));
        }
        Ok(())
    }
}

impl ContainerSpec {
    /// How long the container may run without managers. `None` means indefinitely.
    #[must_use]
    pub fn isolation_stop(&self) -> Option<Millis> {
        duration(&self.labels, ISOLATION_STOP)
    }
}

impl crate::ClusterSpec {
    /// How long a worker may be down before it is removed. `None` means forever.
    #[must_use]
    pub fn remove_down_nodes_after(&self) -> Option<Millis> {
        parsers::down_time(self.labels.get(REMOVE_DOWN_NODES)?).ok()
    }
}

impl NodeSpec {
    /// `true` if an administrator has chosen the node to run builds for the managers.
    #[must_use]
    pub fn is_builder(&self) -> bool {
        self.labels.get(BUILDER).is_some_and(|value| value == "true")
    }

    /// `false` if an administrator has excluded the node from serving host names.
    #[must_use]
    pub fn serves_web(&self) -> bool {
        self.labels.get(WEB).is_none_or(|value| value != "false")
    }

    /// How long its tasks may take to leave when it is drained.
    #[must_use]
    pub fn drain_deadline(&self) -> Millis {
        duration(&self.labels, DRAIN_DEADLINE).unwrap_or(limits::DRAIN_DEADLINE_DEFAULT)
    }

    pub(crate) fn validate_shoal_labels(&self) -> Result<(), Fault> {
        checks::check_for_store(LabelObject::Node, &self.labels)
    }
}

/// `true` if an object with these labels is shared with other stacks.
#[must_use]
pub fn is_shared(labels: &Labels) -> bool {
    labels.get(SHARED).is_some_and(|value| value == "true")
}

/// `true` if some stack's deploy role may mount a secret with these labels.
#[must_use]
pub fn is_usable_by_a_stack(labels: &Labels) -> bool {
    labels.contains_key(STACK) || labels.contains_key(SHARED_WITH) || is_shared(labels)
}

/// The names and patterns of the stacks that may use the object without owning it.
#[must_use]
pub fn shared_with(labels: &Labels) -> std::collections::BTreeSet<String> {
    let list = labels.get(SHARED_WITH).map_or("", String::as_str);
    crate::web::items(list).map(str::to_owned).collect()
}

/// Returns the name and phase of the import that a config records. A config in a stack never
/// counts, because a deploy token could have written it.
#[must_use]
pub fn import_progress(labels: &Labels) -> Option<(&str, &str)> {
    let progress = (labels.get(IMPORT)?.as_str(), labels.get(IMPORT_PHASE)?.as_str());
    (!labels.contains_key(STACK)).then_some(progress)
}

fn duration(labels: &Labels, label: &str) -> Option<Millis> {
    labels.get(label).and_then(|text| parse_go_duration(text).ok())
}

fn parse_dependencies(list: &str) -> Result<Vec<Dependency>, String> {
    let parts = list.split(',').map(str::trim).filter(|part| !part.is_empty());
    let item = |part: &str| {
        let (service, on) = part.split_once(':').unwrap_or((part, ""));
        let on = StartCondition::from_name(on).ok_or_else(|| {
            format!("`{part}`: use started, healthy or completed after the colon")
        })?;
        Ok(Dependency { service: service.to_owned(), on })
    };
    parts.map(item).collect()
}
