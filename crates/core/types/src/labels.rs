//! Shoal's extensions to Docker's specs, such as dependencies and schedules.
//!
//! They are labels so that every client can set them: the Docker CLI, its SDKs and Compose files.
//! Invalid values are rejected when a spec is submitted, and ignored when a stored spec is read.

use base::Millis;

use crate::schedule::Schedule;
use crate::{
    ContainerSpec, Fault, Labels, NodeSpec, ServiceSpec, UpdateConfig, UpdateOrder, limits,
    parse_duration,
};

/// Other services that have to be ready before the first task: `db:healthy,migrate:completed`.
pub const DEPENDS_ON: &str = "shoal.depends-on";
/// A job's cron schedule.
pub const SCHEDULE: &str = "shoal.schedule";
pub const TIME_ZONE: &str = "shoal.timezone";
/// How long a new task may take until it runs; then the update has failed.
pub const UPDATE_DEADLINE: &str = "shoal.update-deadline";
/// `auto`: tasks move to nodes that join or return.
pub const REBALANCE: &str = "shoal.rebalance";
/// `true`: no tasks, whatever the number of replicas.
pub const STOPPED: &str = "shoal.stopped";
/// Finished tasks of a job that are kept: a number, and for how long.
pub const KEEP_FINISHED: &str = "shoal.keep-finished";
pub const KEEP_FINISHED_FOR: &str = "shoal.keep-finished-for";
/// How often the registry is asked whether the image's tag has moved.
pub const FOLLOW_TAG: &str = "shoal.follow-tag";
/// On a network, secret or config, `true`: the deploy tokens of all stacks may use it.
pub const SHARED: &str = "shoal.shared";
/// On the cluster: the name that its chat alerts show.
pub const CLUSTER_NAME: &str = "shoal.cluster-name";
/// On a container: a node that has lost the managers stops it after this long, and no replacement
/// starts before then.
pub const ISOLATION_STOP: &str = "shoal.isolation-stop";
/// On a node: when its drain ends, with or without replacements.
pub const DRAIN_DEADLINE: &str = "shoal.drain-deadline";
/// On a node, `true`: it builds images for the managers.
pub const BUILDER: &str = "shoal.builder";
/// On a node: `false` keeps the proxy's routes and private keys from it.
pub const WEB: &str = "shoal.web";
/// On the cluster: its floating IPs, separated by commas.
pub const FLOATING_IPS: &str = "shoal.floating-ips";
/// On a node: `false` keeps the floating IPs from it.
pub const FLOATING_IP: &str = "shoal.floating-ip";
/// On the cluster, `off`: images that are built or loaded on a worker stay there.
pub const WORKER_IMAGES: &str = "shoal.worker-images";
/// On the cluster: how long a worker may be down before it is removed.
pub const REMOVE_DOWN_NODES: &str = "shoal.remove-down-nodes";
/// On a stack's services: the rules by which `shoal stack` reads the stack's files.
pub const STACK_RULES: &str = "shoal.stack-rules";
pub const STACK_RULES_SWARM: &str = "swarm";
pub const STACK_RULES_COMPOSE: &str = "compose";
/// On a service: the `swarm import` command that wrote it. On an import's config: the group's name.
pub const IMPORT: &str = "shoal.import";
/// On an import's config: how far the import has come.
pub const IMPORT_PHASE: &str = "shoal.import-phase";
/// The name of the config that records a rolling upgrade or reboot.
pub const MAINTENANCE_CONFIG: &str = "shoal-maintenance";
/// On that config: `upgrade` or `reboot`.
pub const MAINTENANCE: &str = "shoal.maintenance";
pub const MAINTENANCE_UPGRADE: &str = "upgrade";
/// On that config: when its lock expires, in milliseconds since 1970. It is zero after a failure.
pub const MAINTENANCE_EXPIRES: &str = "shoal.maintenance-expires";
/// On a node that `node reboot` has drained: the availability to restore.
pub const REBOOTING: &str = "shoal.rebooting";
/// Docker's labels for a service's stack, and for the image as the Compose file names it.
pub const STACK: &str = "com.docker.stack.namespace";
pub const STACK_IMAGE: &str = "com.docker.stack.image";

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
        let period = parse_duration(text).ok().filter(|it| *it >= limits::FOLLOW_TAG_PERIOD_MIN);
        let message = format!("`{text}`: use an interval of at least 5s, such as 5m");
        period.map(Some).ok_or_else(|| Fault::invalid(FOLLOW_TAG, message))
    }

    /// The stack that the service belongs to.
    #[must_use]
    pub fn stack(&self) -> Option<&str> {
        self.labels.get(STACK).map(String::as_str)
    }

    pub(crate) fn validate_shoal_labels(&self) -> Result<(), Fault> {
        let wrong = |label: &str, message: String| Fault::invalid(label, message);
        for (label, value) in &self.labels {
            match label.as_str() {
                DEPENDS_ON => {
                    parse_dependencies(value).map_err(|message| wrong(label, message))?;
                }
                SCHEDULE | TIME_ZONE => {
                    let zone = self.labels.get(TIME_ZONE).map_or("", String::as_str);
                    let text = self.labels.get(SCHEDULE).map_or("@daily", String::as_str);
                    Schedule::parse(text, zone).map_err(|message| wrong(label, message))?;
                    let is_job = self.mode.is_job();
                    if !is_job {
                        let message = "only jobs can run on a schedule: use --mode replicated-job \
                                       or global-job";
                        return Err(wrong(label, message.to_owned()));
                    }
                }
                UPDATE_DEADLINE | KEEP_FINISHED_FOR => {
                    parse_duration(value).map_err(|message| wrong(label, message))?;
                }
                REBALANCE if !["auto", "off"].contains(&value.as_str()) => {
                    return Err(wrong(label, format!("`{value}`: use auto or off")));
                }
                STOPPED if !["true", "false"].contains(&value.as_str()) => {
                    return Err(wrong(label, format!("`{value}`: use true or false")));
                }
                KEEP_FINISHED if value.parse::<usize>().is_err() => {
                    return Err(wrong(label, format!("`{value}` is not a number of tasks")));
                }
                _ => {}
            }
        }
        self.validate_isolation_stop()
    }

    fn validate_isolation_stop(&self) -> Result<(), Fault> {
        let container = &self.task.container;
        validate_duration(&container.labels, ISOLATION_STOP)?;
        let Some(time) = container.isolation_stop() else { return Ok(()) };
        let min = limits::ISOLATION_STOP_MIN;
        let max = limits::ISOLATION_STOP_MAX;
        if time < min || time > max {
            let message = "must be between 15s and 12h, because heartbeats are 5 seconds apart";
            return Err(Fault::invalid(ISOLATION_STOP, message));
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
        let after = duration(&self.labels, REMOVE_DOWN_NODES);
        after.filter(|after| *after >= limits::REMOVE_DOWN_NODES_MIN)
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
        for label in [BUILDER, FLOATING_IP, WEB] {
            if let Some(value) =
                self.labels.get(label).filter(|value| value.parse::<bool>().is_err())
            {
                return Err(Fault::invalid(label, format!("`{value}`: use true or false")));
            }
        }
        validate_duration(&self.labels, DRAIN_DEADLINE)
    }
}

/// Returns the name and phase of the import that a config records. A config in a stack never
/// counts, because a deploy token could have written it.
#[must_use]
pub fn import_progress(labels: &Labels) -> Option<(&str, &str)> {
    let progress = (labels.get(IMPORT)?.as_str(), labels.get(IMPORT_PHASE)?.as_str());
    (!labels.contains_key(STACK)).then_some(progress)
}

fn duration(labels: &Labels, label: &str) -> Option<Millis> {
    labels.get(label).and_then(|text| parse_duration(text).ok())
}

fn validate_duration(labels: &Labels, label: &str) -> Result<(), Fault> {
    let value = labels.get(label).map(|text| parse_duration(text)).transpose();
    value.map(drop).map_err(|message| Fault::invalid(label, message))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ServiceMode;

    fn with(labels: &[(&str, &str)], mode: ServiceMode) -> ServiceSpec {
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        ServiceSpec { labels: labels.collect(), mode, ..ServiceSpec::default() }
    }

    #[test]
    fn extension_labels_are_parsed() {
        let spec = with(
            &[
                (DEPENDS_ON, "db, migrate:service_completed_successfully"),
                ("com.docker.stack.namespace", "shop"),
                (UPDATE_DEADLINE, "0"),
                (KEEP_FINISHED, "3"),
                (STOPPED, "true"),
            ],
            ServiceMode::Replicated(1),
        );
        assert_eq!(spec.validate_shoal_labels(), Ok(()));
        let waits = spec.dependencies();
        assert_eq!(
            (waits[0].on, waits[1].on),
            (StartCondition::Healthy, StartCondition::Completed)
        );
        assert_eq!(spec.dependency_candidates(&waits[0]).collect::<Vec<_>>(), ["shop_db", "db"]);
        assert_eq!((spec.update_deadline(), spec.kept_finished()), (None, (3, None)));
        assert!(spec.is_stopped() && !spec.rebalances());
        let plain = with(&[], ServiceMode::Replicated(1));
        assert_eq!(plain.update_deadline(), Some(limits::UPDATE_DEADLINE_DEFAULT));
    }

    #[test]
    fn a_config_in_a_stack_is_never_an_import_record() {
        let mut labels =
            with(&[(IMPORT, "shop"), (IMPORT_PHASE, "moved")], ServiceMode::Global).labels;
        assert_eq!(import_progress(&labels), Some(("shop", "moved")));
        labels.insert(STACK.to_owned(), "shop".to_owned());
        assert_eq!(import_progress(&labels), None);
    }

    #[test]
    fn errors_name_the_invalid_label() {
        for (label, value) in [
            (DEPENDS_ON, "db:ready"),
            (SCHEDULE, "daily"),
            (TIME_ZONE, "Berlin"),
            (UPDATE_DEADLINE, "5"),
            (REBALANCE, "yes"),
            (STOPPED, "1"),
            (KEEP_FINISHED, "-1"),
            (KEEP_FINISHED_FOR, "a day"),
        ] {
            let fault = with(&[(label, value)], ServiceMode::GlobalJob)
                .validate_shoal_labels()
                .unwrap_err();
            assert_eq!(fault.field, label);
        }
        let scheduled = with(&[(SCHEDULE, "@daily")], ServiceMode::Global);
        assert!(scheduled.validate_shoal_labels().unwrap_err().message.contains("only jobs"));
        assert_eq!(
            with(&[(SCHEDULE, "@daily")], ServiceMode::GlobalJob).validate_shoal_labels(),
            Ok(())
        );
    }
}
