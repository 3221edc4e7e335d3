//! Tests that rollbacks and hints skip the versions that didn't work.

use base::Millis;
use state::{Change, ChangeAuthor, ChangeSet, Proposal, Snapshot};
use testkit::{fixture, service_id};
use types::stack::{StackDeploy, StackRecord};
use types::{Service, ServiceSpec, UpdateCause, UpdateState, UpdateStatus, labels};

use crate::{
    StackRollbackError, StackRollbackStep, VersionForgotten, plan_stack_restore,
    plan_stack_rollback, stack_history,
};

const GOOD: UpdateState = UpdateState::Completed;
const BAD: UpdateState = UpdateState::Paused;

/// The stack `shop`, whose updates end as each test says.
struct Stack {
    view: Snapshot,
}

impl Stack {
    /// Gives each service in the fixture's `lines` a good version with the image `v1`.
    fn with(lines: &str) -> Self {
        let mut stack =
            Self { view: fixture(&format!("now 12:00:00\nnode a ready\n{lines}")).view };
        for service in stack.view.clone().services() {
            stack.edit("first", &service.spec.name, |spec| {
                spec.labels.insert(labels::STACK.into(), "shop".into());
            });
        }
        stack
    }

    fn new() -> Self {
        Self::with(
            "service api image=v1
             service web image=v1
             task api.1 @a running
             task web.1 @a running",
        )
    }

    fn service(&self, name: &str) -> &Service {
        self.view.service(service_id(name)).unwrap()
    }

    fn image(&self, name: &str) -> &str {
        &self.service(name).spec.task.container.image
    }

    fn write(&mut self, author: ChangeAuthor, deploy: &str, change: Change) {
        let time = self.view.time() + Millis::from_secs(60);
        let decided = rollout::decide(&self.view, time, deploy, ChangeSet::one(author, change));
        let proposal = Proposal::new(time, vec![decided.unwrap().change_set]);
        let proposal = Proposal { deploy: deploy.into(), ..proposal };
        let index = self.view.index() + 1;
        assert_eq!(self.view.apply_proposal(index, &proposal, &mut Vec::new()), [Ok(())]);
    }

    fn edit(&mut self, deploy: &str, name: &str, change: impl FnOnce(&mut ServiceSpec)) {
        let Service { id, meta, spec, .. } = self.service(name).clone();
        let mut spec = ServiceSpec::clone(&spec);
        change(&mut spec);
        let change = Change::UpdateService { id, expect: meta.spec_version, spec: spec.into() };
        self.write(ChangeAuthor::Api, deploy, change);
    }

    fn status(&self, state: UpdateState) -> UpdateStatus {
        UpdateStatus::new(state, self.view.time(), UpdateCause::Other, "")
    }

    fn end(&mut self, name: &str, state: UpdateState) {
        let status = Some(self.status(state));
        let change = Change::SetUpdateStatus { id: service_id(name), expect: 0, status };
        self.write(ChangeAuthor::Orchestrator, "", change);
    }

    /// The image's name is also the deploy's ID.
    fn deploy(&mut self, name: &str, image: &str, state: UpdateState) {
        self.edit(image, name, |spec| spec.task.container.image = image.into());
        self.end(name, state);
    }

    fn roll_back(&mut self) -> Result<(), StackRollbackError> {
        let view = self.view.clone();
        for (service, step) in plan_stack_rollback(&view, "shop")? {
            let StackRollbackStep::Restore { version: number } = step else { continue };
            let status = self.status(UpdateState::RollbackStarted);
            let expect = service.meta.spec_version;
            let change = Change::RestoreVersion { id: service.id, expect, number, status };
            self.write(ChangeAuthor::Api, &view.index().to_string(), change);
            self.end(&service.spec.name, UpdateState::RollbackCompleted);
        }
        Ok(())
    }

    fn roll_back_automatically(&mut self, name: &str) {
        let status = self.status(UpdateState::RollbackStarted);
        let expect = self.service(name).meta.spec_version;
        let change = Change::RollBack { id: service_id(name), expect, status, forget: true };
        self.write(ChangeAuthor::Orchestrator, "", change);
    }

    fn failed_images(&self, name: &str) -> Vec<String> {
        let service = self.service(name);
        let history = self.view.history(service);
        let versions = history.versions.iter();
        let failed = versions.filter(|it| self.view.is_recorded_as_failed(service, it.number));
        failed.map(|version| version.spec.task.container.image.clone()).collect()
    }
}

fn only_failed(name: &str) -> Result<(), StackRollbackError> {
    Err(StackRollbackError::OnlyFailed(name.into()))
}

#[test]
fn a_rollback_skips_failed_deploys_and_never_returns_to_them() {
    let mut stack = Stack::new();
    stack.deploy("web", "v2", BAD);
    stack.deploy("web", "v3", BAD);

    assert_eq!((stack.roll_back(), stack.image("web")), (Ok(()), "v1"));
    assert_eq!(stack.failed_images("web"), ["v2", "v3"]);
    assert_eq!(stack.roll_back(), only_failed("web"));
}

#[test]
fn a_deploy_that_has_failed_twice_can_be_undone() {
    let mut stack = Stack::new();
    stack.deploy("web", "v2", BAD);
    stack.edit("again", "web", |_| {});
    stack.end("web", BAD);
    assert_eq!((stack.roll_back(), stack.image("web")), (Ok(()), "v1"));
}

#[test]
fn repeating_a_rollback_alternates_between_good_versions() {
    for between in [BAD, UpdateState::Updating] {
        let mut stack = Stack::new();
        stack.deploy("web", "v2", between);
        stack.deploy("web", "v3", GOOD);
        for image in ["v1", "v3", "v1"] {
            assert_eq!((stack.roll_back(), stack.image("web")), (Ok(()), image));
        }
        assert_eq!(stack.failed_images("web").len(), usize::from(between == BAD));
    }
}

#[test]
fn an_automatic_rollback_finds_the_same_version_even_after_completion() {
    for last in [UpdateState::Updating, GOOD] {
        let mut stack = Stack::new();
        stack.deploy("web", "v2", BAD);
        stack.deploy("web", "v3", last);
        stack.roll_back_automatically("web");

        assert_eq!((stack.roll_back(), stack.image("web")), (Ok(()), "v1"));
        assert_eq!(stack.failed_images("web"), ["v2", "v3"]);
    }
}

#[test]
fn a_rollback_is_not_undone_for_only_some_services() {
    let mut stack = Stack::new();
    stack.deploy("api", "v2", GOOD);
    stack.deploy("web", "v2", BAD);

    assert_eq!((stack.roll_back(), stack.image("api")), (Ok(()), "v1"));
    assert_eq!(stack.roll_back(), only_failed("web"));
}

#[test]
fn a_service_that_a_deploy_has_repaired_stays_while_the_others_return() {
    let mut stack = Stack::new();
    stack.deploy("web", "v2", BAD);
    stack.deploy("web", "v1", GOOD);
    assert_eq!(stack.roll_back(), only_failed("web"));

    stack.edit("v1", "api", |spec| spec.task.container.image = "v3".into());
    assert_eq!((stack.roll_back(), stack.image("api"), stack.image("web")), (Ok(()), "v1", "v1"));
}

#[test]
fn a_version_that_passes_on_a_second_try_is_good() {
    for (retry, expected) in [(GOOD, "v2"), (UpdateState::Updating, "v1")] {
        let mut stack = Stack::new();
        stack.deploy("web", "v2", BAD);
        stack.edit("", "web", |_| {});
        stack.end("web", retry);
        stack.deploy("web", "v3", BAD);
        assert_eq!((stack.roll_back(), stack.image("web")), (Ok(()), expected));
    }
}

#[test]
fn a_first_version_or_a_job_that_failed_is_recorded() {
    for mode in ["replicas=1", "job=1/1"] {
        let run = if mode == "job=1/1" { "run web since=11:59:00" } else { "" };
        let stack = Stack::with(&format!(
            "service web image=v1 {mode} restart=none
             {run}
             task web.1 @a failed exit=1"
        ));
        assert_eq!(stack.failed_images("web"), ["v1"], "{mode}");
    }
}

#[test]
fn a_hint_names_the_good_version_once_the_previous_one_has_failed() {
    let command = |stack: &Stack| stack.view.rollback_command(stack.service("web")).unwrap();
    let mut stack = Stack::new();
    stack.deploy("web", "v2", BAD);
    assert_eq!(command(&stack), ["service", "rollback", "web"]);

    let mut scaled = Stack { view: stack.view.clone() };
    scaled.edit("", "web", |spec| spec.mode = types::ServiceMode::Replicated(2));
    scaled.end("web", BAD);
    assert_eq!(command(&scaled), ["service", "rollback", "--to", "2", "web"]);

    stack.deploy("web", "v3", BAD);
    assert_eq!(command(&stack), ["service", "rollback", "--to", "2", "web"]);
}

#[test]
fn the_last_deploy_of_an_older_release_can_be_restored_while_its_versions_are_kept() {
    let mut stack = Stack::new();
    stack.deploy("web", "v2", GOOD);
    stack.edit("", "web", |spec| spec.task.container.image = "by-hand".into());
    let current = Some(StackDeploy { id: "v2".into(), is_finished: true, ..Default::default() });
    let stored = StackRecord { name: "shop".into(), current, ..Default::default() };

    let record = stack_history::updated(&stack.view, &stored, stack.view.time());
    let (_, entry) = record.history()[0];
    assert_eq!(stack_history::changes(&stack.view, entry), ["web: image v1 -> v2"]);

    let plan = plan_stack_restore(&stack.view, "shop", entry).unwrap();
    let restored = plan.iter().filter_map(|(service, step)| {
        let StackRollbackStep::Restore { version } = *step else { return None };
        Some(stack.view.history(service).version(version)?.spec.task.container.image.clone())
    });
    assert_eq!(Vec::from_iter(restored), ["v2"]);

    for version in 3..15 {
        stack.deploy("web", &format!("v{version}"), GOOD);
    }
    let forgotten = plan_stack_restore(&stack.view, "shop", entry).err();
    assert_eq!(forgotten, Some(VersionForgotten("web".into())));
}
