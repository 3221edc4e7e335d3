//! Diagnoses a service that is waiting for something, or that clients can't reach.

use base::Millis;
use rollout::Wait;
use types::delivery::ProgressState;
use types::{ReasonCode, Service, ServiceSpec, Task, TaskCause, TaskState, labels};

use super::remedy::{Remedy, Setting};
use super::{Examiner, Finding, Symptom, Topic};

impl<'a> Examiner<'a> {
    pub(super) fn set_aside(&self) -> Option<Symptom> {
        let reason = self.reason(&ReasonCode::SetAside)?;
        let remedy = Remedy::command("this is a bug in Shoal; to see what to do", &["status"]);
        Some(Symptom::new(format!("{}: {}", self.subject(), reason.message), remedy))
    }

    /// Finds a writer that the service's task waits for, and that only the user can remove.
    pub(super) fn held_data(&self) -> Option<Symptom> {
        let held = rollout::held_data(self.view, self.service);
        if let Some(awaited) = held.and_then(|_| self.view.awaited_data(self.service)) {
            let cause =
                format!("{} cannot start a task: {}", self.subject(), awaited.cause(self.view));
            return Some(Symptom::new(cause, Remedy::advice(&awaited.way_forward(self.view))));
        }

        let (message, advice) = match held {
            // A writer that isn't a service is removed in its own way, which the reason names.
            Some(held) => match held.message.rsplit_once(": run ") {
                Some((message, command)) => (message, format!("run {command}")),
                None => (
                    held.message,
                    format!(
                        "stop or remove the other writer; if both are meant to write at once, add \
                         the label {}=true",
                        labels::SHARED_DATA
                    ),
                ),
            },
            None => (
                self.reason(&ReasonCode::ExitOverdue)?.message.as_str(),
                "find out on that node why the process doesn't exit, or reboot the node".to_owned(),
            ),
        };
        let cause = format!("{} cannot start a task: {message}", self.subject());
        Some(Symptom::new(cause, Remedy::advice(&advice)))
    }

    /// Finds a port or an address that the managers can't give to the service.
    pub(super) fn unallocated(&self) -> Option<Symptom> {
        self.service.reasons.iter().find_map(|reason| {
            let remedy = match reason.code {
                ReasonCode::PortTaken | ReasonCode::NoPort => {
                    Remedy::edit("publish a port that is free", vec![Setting::PORTS])
                }
                ReasonCode::NoNetwork | ReasonCode::NoSubnet | ReasonCode::NetworkFull => {
                    Remedy::edit(
                        "use a network that exists and has free addresses",
                        vec![Setting::NETWORKS],
                    )
                }
                _ => return None,
            };
            Some(Symptom::new(
                format!("{} cannot start: {}", self.subject(), reason.message),
                remedy,
            ))
        })
    }

    /// Blames the dependency if that has a problem. One that is still starting is no failure.
    pub(super) fn unready_dependency(&self) -> Option<Finding> {
        let reason = self.reason(&ReasonCode::WaitsForService)?;
        let waiting = format!("{} is {}", self.subject(), reason.message);
        if let Some(finding) = self.failing_dependency(&self.service.spec, &waiting) {
            return Some(finding);
        }

        let is_working = |other: &Service| {
            let progress = rollout::progress(self.view, other, &[], Wait::default(), self.now);
            progress.state == ProgressState::Working
        };
        let is_held = self.service.hold().is_some();
        let is_stuck = !is_held && !self.dependencies(&self.service.spec).any(is_working);
        let symptom = Symptom::new(waiting, dependency_remedy());
        is_stuck.then(|| self.conclude(Topic::Tasks, symptom))
    }

    /// `effect` says what the dependency's problem does to this service.
    pub(super) fn failing_dependency(&self, spec: &ServiceSpec, effect: &str) -> Option<Finding> {
        let topics = [Topic::PausedUpdate, Topic::Tasks, Topic::NoNode, Topic::SlowStart];
        let mut others = self.dependencies(spec).filter_map(|other| self.of_dependency(other));
        let mut finding = others.find_map(|other| other.examine(&topics))?;
        finding.diagnosis.evidence.push(effect.to_owned());
        Some(Finding { topic: Topic::Tasks, ..finding })
    }

    fn dependencies(&self, spec: &ServiceSpec) -> impl Iterator<Item = &'a Service> + use<'a> {
        let view = self.view;
        let wanted = spec.dependencies();
        let found = wanted.iter().take(DEPENDENCIES_MAX).filter_map(|dependency| {
            spec.dependency_candidates(dependency).find_map(|name| view.service_by_name(&name))
        });
        Vec::from_iter(found).into_iter().map(|service| &**service)
    }

    /// Finds a task whose health check has neither passed nor failed often enough.
    pub(super) fn slow_start(&self) -> Option<Symptom> {
        let is_slow = |task: &&Task| {
            task.is_active()
                && task.status.state == TaskState::Starting
                && !matches!(task.status.cause(), TaskCause::AwaitsWriter | TaskCause::DataHeld)
                && self.now.since(task.status.at) >= SLOW_START
                && self.view.node_of(task).is_some_and(|node| !node.is_lost())
        };
        let task = self.tasks().find(is_slow)?;
        self.view.revision(task.service, task.revision)?.spec.container.healthcheck.as_ref()?;

        let since = task.status.at;
        let cause = format!("{} has not passed its health check since {since}", self.subject());
        let action = "unless it needs this long to start, use a check that passes once it is ready";
        let symptom = Symptom::new(cause, Remedy::edit(action, vec![Setting::HEALTH_CHECK]));
        Some(Symptom { log: self.log_of(task, false), ..symptom })
    }

    pub(super) fn silent_port(&self) -> Option<Symptom> {
        let task = self.tasks().find(|task| task.is_active() && self.view.is_silent(task))?;
        let cause = format!("{} {}", self.subject(), task.status.message.as_deref()?);
        let action = "use a port on which the process listens (on 0.0.0.0, not only 127.0.0.1)";
        let silent = task.status.silent_ports.as_deref().map_or(&[][..], Vec::as_slice);
        let remedy = Remedy::edit(action, vec![port_setting(&self.service.spec, silent)]);
        Some(Symptom { log: self.log_of(task, false), ..Symptom::new(cause, remedy) })
    }

    pub(super) fn taken_port(&self) -> Option<Symptom> {
        let reason = self.live.iter().find(|reason| reason.code == ReasonCode::PortTaken)?;
        let advice = crate::services::take_port_advice(&self.service.spec.name);
        let remedy = match self.service.spec.ports() {
            [] => Remedy::advice(&advice),
            _ => Remedy::edit(&format!("{advice}, or publish another"), vec![Setting::PORTS]),
        };
        Some(Symptom::new(format!("{}: {}", self.subject(), reason.message), remedy))
    }
}

pub(super) fn dependency_remedy() -> Remedy {
    let action = "start or repair that service, or correct the dependency";
    Remedy::edit(action, vec![Setting::DEPENDENCIES])
}

/// The setting that names the `silent` ports, which are empty if they aren't known.
pub(super) fn port_setting(spec: &ServiceSpec, silent: &[u16]) -> Setting {
    let is_published = spec.ports().iter().any(|port| silent.contains(&port.target));
    match () {
        () if is_published => Setting::PORTS,
        () if spec.labels.contains_key(labels::HTTP) => Setting::HTTP,
        () if spec.ports().is_empty() => Setting::LABELS,
        () => Setting::PORTS,
    }
}

/// Most services pass their first health check by then.
const SLOW_START: Millis = Millis::from_secs(10);
/// Bounds the search, which follows each dependency's own dependencies too.
const DEPENDENCIES_MAX: usize = 8;
