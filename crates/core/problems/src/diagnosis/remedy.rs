//! Turns a remedy into the next step, in the terms in which the user has deployed the service.
//!
//! A service from a stack is repaired through the stack's file or the stack's rollback. `service
//! update` and `service rollback` would leave the broken file in place for the next deploy.

use orchestrator::{StackRollbackStep, plan_stack_rollback};
use types::{NextStep, TaskSpec, UpdateState, VersionCause, labels};

use super::Examiner;

pub(super) enum Remedy {
    /// Change one of these settings of the service. If there are none, it isn't known which.
    Edit { action: String, settings: Vec<Setting> },
    /// A step that is the same for every service.
    Step(NextStep),
}

impl Remedy {
    pub(super) fn edit(action: &str, settings: Vec<Setting>) -> Self {
        Self::Edit { action: action.to_owned(), settings }
    }

    pub(super) fn advice(text: &str) -> Self {
        Self::Step(NextStep { text: text.to_owned(), command: Vec::new() })
    }

    pub(super) fn command(purpose: &str, words: &[&str]) -> Self {
        let text = format!("{purpose}, run `shoal {}`", words.join(" "));
        Self::Step(NextStep { text, command: words.iter().map(|&word| word.into()).collect() })
    }
}

/// A part of a service, by its names in a Compose file and in `service update`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Setting {
    field: &'static str,
    is_label: bool,
    option: &'static str,
}

impl Setting {
    pub(super) const IMAGE: Self = Self::new("image", "--image IMAGE");
    pub(super) const COMMAND: Self = Self::new("command", "--args COMMAND");
    pub(super) const ENTRYPOINT: Self = Self::new("entrypoint", "--entrypoint COMMAND");
    pub(super) const ENVIRONMENT: Self = Self::new("environment", "--env-add NAME=VALUE");
    pub(super) const USER: Self = Self::new("user", "--user USER");
    pub(super) const WORKDIR: Self = Self::new("working_dir", "--workdir DIRECTORY");
    pub(super) const MOUNTS: Self = Self::new("volumes", "--mount-add MOUNT");
    pub(super) const PORTS: Self = Self::new("ports", "--publish-rm OLD --publish-add NEW");
    pub(super) const NETWORKS: Self = Self::new("networks", "--network-rm OLD --network-add NEW");
    pub(super) const LABELS: Self = Self::new("deploy.labels", "--label-add KEY=VALUE");
    pub(super) const HEALTH_CHECK: Self = Self::new("healthcheck", "--health-cmd COMMAND");
    pub(super) const DEPENDENCIES: Self =
        Self::new("depends_on", "--label-add shoal.depends-on=SERVICE");
    pub(super) const MEMORY_LIMIT: Self =
        Self::new("deploy.resources.limits.memory", "--limit-memory SIZE");
    pub(super) const SHORT_MEMORY_LIMIT: Self = Self::new("mem_limit", Self::MEMORY_LIMIT.option);
    pub(super) const RESERVATIONS: Self =
        Self::new("deploy.resources.reservations", "--reserve-memory SIZE --reserve-cpu CPUS");
    pub(super) const CONSTRAINTS: Self =
        Self::new("deploy.placement.constraints", "--constraint-rm CONSTRAINT");
    pub(super) const REPLICAS_PER_NODE: Self =
        Self::new("deploy.placement.max_replicas_per_node", "--replicas-max-per-node COUNT");
    pub(super) const HTTP: Self = Self::label(labels::HTTP, "--label-add shoal.http=HOST:PORT");
    pub(super) const PRE_DEPLOY: Self = Self::label(labels::PRE_DEPLOY, "--pre-deploy COMMAND");
    const SECRETS: Self = Self::new("secrets", "--secret-add SECRET");
    const CONFIGS: Self = Self::new("configs", "--config-add CONFIG");
    const READ_ONLY: Self = Self::new("read_only", "--read-only=false");

    const fn label(key: &'static str, option: &'static str) -> Self {
        Self { field: key, is_label: true, option }
    }

    const fn new(field: &'static str, option: &'static str) -> Self {
        Self { field, is_label: false, option }
    }

    fn in_file(&self) -> String {
        let kind = if self.is_label { "the label " } else { "" };
        format!("{kind}`{}`", self.field)
    }
}

impl<'a> Examiner<'a> {
    pub(super) fn next_step(&self, remedy: Remedy) -> NextStep {
        let (action, settings) = match remedy {
            Remedy::Step(step) => return step,
            Remedy::Edit { action, settings } => (action, settings),
        };

        let name = &self.service.spec.name;
        let (edit, undo) = match self.deploying_stack() {
            Some(stack) => (self.file_edit(stack, &settings), self.stack_rollback(stack)),
            None => {
                let option = settings.first().map_or("OPTIONS", |setting| setting.option);
                (format!("run `shoal service update {option} {name}`"), self.service_rollback())
            }
        };

        let command = undo.unwrap_or_default();
        let text = match command.is_empty() {
            true => format!("{action}: {edit}"),
            false => format!("{action}: {edit}, or go back with `shoal {}`", command.join(" ")),
        };
        NextStep { text, command }
    }

    /// A registry doesn't reveal whether an image is private or missing, so this covers both.
    pub(super) fn login_action(&self) -> String {
        let send = match self.deploying_stack() {
            Some(stack) if self.view.git_follow(stack).is_some() => {
                "follow the repository with --registry-secret"
            }
            Some(_) => "run `shoal login` and deploy with --with-registry-auth",
            None => "run `shoal login` and update the service with --with-registry-auth",
        };
        format!("if the image is private, {send}. Otherwise, correct its name")
    }

    /// The settings in which a failed update differs from the last version that worked.
    pub(super) fn changed_settings(&self, spec: &TaskSpec) -> Vec<Setting> {
        let failed = self.requested_version().filter(|_| self.is_update_at_fault());
        let good =
            failed.as_ref().and_then(|it| self.view.last_good_version(self.service, it.number));
        let (Some(failed), Some(good)) = (failed, good) else { return Vec::new() };
        let has_new_content = |files: &[types::FileReference]| {
            files.iter().any(|file| failed.files.get(&file.id) != good.files.get(&file.id))
        };

        let old = &good.spec.task.container;
        let new = &spec.container;
        let changes = [
            (old.image != new.image, Setting::IMAGE),
            (old.command != new.command, Setting::ENTRYPOINT),
            (old.args != new.args, Setting::COMMAND),
            (old.env != new.env, Setting::ENVIRONMENT),
            (old.user != new.user, Setting::USER),
            (old.workdir != new.workdir, Setting::WORKDIR),
            (old.mounts != new.mounts, Setting::MOUNTS),
            (old.secrets != new.secrets || has_new_content(&new.secrets), Setting::SECRETS),
            (old.configs != new.configs || has_new_content(&new.configs), Setting::CONFIGS),
            (old.read_only != new.read_only, Setting::READ_ONLY),
        ];
        changes.into_iter().filter_map(|(differs, setting)| differs.then_some(setting)).collect()
    }

    /// The stack whose deploy has made the service's last change, if any.
    fn deploying_stack(&self) -> Option<&'a str> {
        let stack = self.service.spec.stack()?;
        // Docker's CLI marks none of its deploys, so only a mix shows a change by hand.
        let history = self.view.history(self.service);
        let is_by_hand = self.requested_version().is_some_and(|it| it.deploy.is_empty())
            && history.versions.iter().any(|it| !it.deploy.is_empty());
        (!is_by_hand).then_some(stack)
    }

    fn file_edit(&self, stack: &str, settings: &[Setting]) -> String {
        let name = &self.service.spec.name;
        let key = name.strip_prefix(stack).and_then(|rest| rest.strip_prefix('_')).unwrap_or(name);
        let fields = match Vec::from_iter(settings.iter().map(Setting::in_file)).as_slice() {
            [] => String::new(),
            [only] => format!("{only} of "),
            [others @ .., last] => format!("{} or {last} of ", others.join(", ")),
        };
        let apply = if self.view.git_follow(stack).is_some() { "push it" } else { "deploy again" };
        format!("edit {fields}service {key} in the stack's file and {apply}")
    }

    /// `false` if the version has worked before, in which case going back is unlikely to help.
    fn is_update_at_fault(&self) -> bool {
        let update = self.service.update.as_ref();
        update.is_some_and(|it| it.state == UpdateState::Updating)
            || self.is_rolled_back()
            || rollout::has_failed(self.view, self.service, self.now)
    }

    fn stack_rollback(&self, stack: &str) -> Option<Vec<String>> {
        // The next commit would deploy the broken file again.
        if !self.is_update_at_fault() || self.view.git_follow(stack).is_some() {
            return None;
        }

        let steps = plan_stack_rollback(self.view, stack).ok()?;
        let (_, own) = steps.iter().find(|(service, _)| service.id == self.service.id)?;
        let restores = steps.iter().any(|(_, it)| matches!(it, StackRollbackStep::Restore { .. }));
        let helps = restores && *own != StackRollbackStep::Created;
        helps.then(|| ["stack", "rollback", stack].map(str::to_owned).into())
    }

    fn service_rollback(&self) -> Option<Vec<String>> {
        let history = self.view.history(self.service);
        let is_undone =
            history.current().is_some_and(|it| it.cause == VersionCause::AutomaticRollback);
        if is_undone || !self.is_update_at_fault() {
            return None;
        }
        self.view.rollback_command(self.service)
    }
}
