//! Diagnoses tasks that couldn't start, exited or became unhealthy.

use base::Timestamp;
use rollout::{SlotOutcome, SlotRules};
use types::{ContainerSpec, ReasonCode, Task, TaskCause, TaskSpec, TaskState, format_memory};

use super::remedy::{Remedy, Setting};
use super::{Examiner, Symptom};

impl Examiner<'_> {
    pub(super) fn failing_tasks(&self) -> Option<Symptom> {
        let Self { view, service, now, .. } = *self;
        let rules = SlotRules::of(view, service, now)?;
        let own_exit = |current: &Task| {
            let exit = rollout::last_exit(view, current)?;
            let is_expected = exit.was_interrupted() || service.spec.is_periodic_run(&exit.status);
            (exit.revision == current.revision && !is_expected).then_some(exit)
        };
        let looping = rollout::crash_loops(view, service, Timestamp::ZERO, now).next();
        if let Some(task) = looping.and_then(own_exit) {
            return self.ended_task(task, "keeps failing");
        }

        // Without this reason, the last exit in a slot that runs again is only history.
        let is_failing = self.reason(&ReasonCode::TaskFailing).is_some();
        let of_slot = rules.outcomes(rules.template.number).into_iter().find_map(|it| match it {
            SlotOutcome::Failed(task) => self.ended_task(own_exit(task)?, "will not be restarted"),
            SlotOutcome::Restarting(task) => self.ended_task(own_exit(task)?, "will be restarted"),
            SlotOutcome::Starting(task) | SlotOutcome::Running(task) if is_failing => {
                self.ended_task(own_exit(task)?, "is being restarted")
            }
            _ => None,
        });
        let Some(crashes) = rollout::repeated_crashes(view, service, now) else { return of_slot };
        let last = || crate::services::last_crash(view, service);
        let mut symptom = of_slot.or_else(|| self.ended_task(last()?, "was the last to crash"))?;
        symptom.evidence.push(format!("this version has crashed {} times", crashes.total));
        Some(symptom)
    }

    /// Says why the task has ended. `fate` completes the sentence "task web.1 …".
    pub(super) fn ended_task(&self, task: &Task, fate: &str) -> Option<Symptom> {
        let revision = self.view.revision(task.service, task.revision)?;
        let spec = &*revision.spec;
        let status = &task.status;
        let subject = match spec.is_pre_deploy() {
            true => format!("the pre-deploy command of {}", self.subject()),
            false => self.subject(),
        };

        let has_run = status.state != TaskState::Rejected && status.cause() == TaskCause::Other;
        let mut symptom = if let Some(check) = status.failed_health_check() {
            let symptom = Symptom::new(format!("{subject} is unhealthy: {check}"), health(spec));
            Symptom { log: self.log_of(task, false), ..symptom }
        } else if status.oom {
            Symptom { log: self.log_of(task, false), ..out_of_memory(&subject, spec) }
        } else if let Some(code) = status.exit_code.filter(|_| has_run) {
            self.exit(&subject, task, spec, code)
        } else {
            let error = status.error.as_deref().unwrap_or("its node gave no reason");
            // The runtime names the option of `service create`, which a stack's file doesn't have.
            let error = error.replacen("--mount: ", "", 1);
            let remedy = self.start_remedy(task, spec, !revision.host_ports.is_empty());
            Symptom::new(format!("{subject} cannot start: {error}"), remedy)
        };

        let node = task.node.map(|node| format!(" on node {}", self.view.node_name(node)));
        let name = self.task_name(task);
        symptom.evidence.push(format!("task {name}{} {fate}", node.unwrap_or_default()));
        Some(symptom)
    }

    fn exit(&self, subject: &str, task: &Task, spec: &TaskSpec, code: i32) -> Symptom {
        let how = match code {
            KILLED => "was killed (exit code 137)".to_owned(),
            SEGMENTATION_FAULT => "crashed with a segmentation fault (exit code 139)".to_owned(),
            0 => "exited with code 0, but should keep running".to_owned(),
            code => format!("exited with code {code}"),
        };
        let remedy = match code {
            0 => Remedy::edit("keep its process in the foreground", command_settings(spec)),
            NOT_EXECUTABLE | NOT_FOUND => command(spec),
            _ => Remedy::edit("fix the cause of that exit", self.suspects(spec)),
        };

        // An older node reports a command that it can't run as an exit, with the reason as error.
        let error = task.status.error.as_deref().filter(|it| !it.contains(&format!("({code})")));
        let error = error.map(|error| format!(": {error}")).unwrap_or_default();
        let symptom = Symptom::new(format!("{subject} {how}{error}"), remedy);
        Symptom { log: self.log_of(task, true), ..symptom }
    }

    fn start_remedy(&self, task: &Task, spec: &TaskSpec, has_host_ports: bool) -> Remedy {
        let edit = |action: &str, setting| Remedy::edit(action, vec![setting]);
        match task.status.cause() {
            TaskCause::ImageMissing => edit("use an image and tag that exist", Setting::IMAGE),
            TaskCause::PullFailed => edit(
                "make sure that the node can reach the registry, or correct the image's name",
                Setting::IMAGE,
            ),
            TaskCause::RegistryDenied => edit(&self.login_action(), Setting::IMAGE),
            TaskCause::InvalidCommand => command(spec),
            TaskCause::InvalidUser => {
                edit("use a user and group that the image has, or numeric IDs", Setting::USER)
            }
            TaskCause::InvalidWorkdir => edit("use a valid directory", Setting::WORKDIR),
            TaskCause::InvalidMount => {
                edit("create the source on that node, or correct the mount", Setting::MOUNTS)
            }
            TaskCause::WithoutData => Remedy::advice("follow the steps in that error"),
            TaskCause::DiskFull => Remedy::advice(
                "free up disk space on that node, for example with `shoal system prune`",
            ),
            _ if has_host_ports => {
                edit("if a port is in use, free it or publish another", Setting::PORTS)
            }
            _ => Remedy::edit("fix that error", self.changed_settings(spec)),
        }
    }

    /// The settings that most likely make the process fail.
    fn suspects(&self, spec: &TaskSpec) -> Vec<Setting> {
        let changed = self.changed_settings(spec);
        match () {
            () if spec.is_pre_deploy() => vec![Setting::PRE_DEPLOY],
            () if changed.is_empty() => {
                [vec![Setting::ENVIRONMENT], command_settings(spec)].concat()
            }
            () => changed,
        }
    }
}

fn health(spec: &TaskSpec) -> Remedy {
    let action = match spec.container.healthcheck {
        Some(_) => {
            "use a check that the image can run, and that passes once the service is ready; if it \
             starts slowly, raise the check's `start_period`"
        }
        None => "fix what the image's health check reports, or override that check",
    };
    Remedy::edit(action, vec![Setting::HEALTH_CHECK])
}

fn out_of_memory(subject: &str, spec: &TaskSpec) -> Symptom {
    let (limit, remedy) = match spec.resources.limits.memory_bytes {
        0 => (
            String::new(),
            Remedy::edit("reserve the memory that it needs", vec![Setting::RESERVATIONS]),
        ),
        bytes => (
            format!(" at its limit of {}", format_memory(bytes)),
            Remedy::edit(
                "raise the limit",
                vec![Setting::MEMORY_LIMIT, Setting::SHORT_MEMORY_LIMIT],
            ),
        ),
    };
    Symptom::new(format!("{subject} ran out of memory{limit}, and was killed"), remedy)
}

fn command(spec: &TaskSpec) -> Remedy {
    Remedy::edit("use a command that the image has and can execute", command_settings(spec))
}

/// The settings that name the program.
fn command_settings(spec: &TaskSpec) -> Vec<Setting> {
    let ContainerSpec { command: entrypoint, args, .. } = &spec.container;
    match () {
        () if spec.is_pre_deploy() => vec![Setting::PRE_DEPLOY],
        () if entrypoint.is_empty() => vec![Setting::COMMAND],
        () if args.is_empty() => vec![Setting::ENTRYPOINT],
        () => vec![Setting::ENTRYPOINT, Setting::COMMAND],
    }
}

/// The exit codes that shells and signals give.
const NOT_EXECUTABLE: i32 = 126;
const NOT_FOUND: i32 = 127;
const KILLED: i32 = 137;
const SEGMENTATION_FAULT: i32 = 139;
