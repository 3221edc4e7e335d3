//! A cluster in which the orchestrator's plans are applied, and tasks start and stop at once.

use std::sync::Arc;

use base::{IdGenerator, Millis, Timestamp};
use state::{Change, ChangeAuthor, ChangeSet, Decider, DecisionContext, Proposal, Snapshot};
use testkit::{fixture, node_id, service_id};
use types::delivery::{HoldCause, HoldPhase, HoldStep, Verdict};
use types::{
    NodeState, NodeStatus, Service, ServiceId, ServiceSpec, Task, TaskId, TaskState, TaskStatus,
};

use crate::Orchestrator;

pub(in crate::tests) struct Scene {
    pub view: Snapshot,
    pub now: Timestamp,
    /// New tasks stay unplaced.
    pub is_full: bool,
    /// These tasks are placed, but neither start nor stop by themselves.
    pub stalled: Vec<TaskId>,
    /// Tasks with this image are rejected.
    pub broken_image: Option<String>,
    /// The `stack deploy` that the API's changes belong to, if any.
    pub deploy_id: String,
    ids: IdGenerator,
}

impl Scene {
    /// The ID for a service that is created after its namesake was removed.
    pub(in crate::tests) const RECREATED: ServiceId = ServiceId::MIN;

    /// Runs two replicas of `web` with the image `v1`, beside a job called `migrate`.
    pub(in crate::tests) fn new(labels: &[(&str, &str)]) -> Self {
        Self::with("replicas=2", labels)
    }

    /// `rest` continues the fixture from the line of `web`.
    pub(in crate::tests) fn with(rest: &str, labels: &[(&str, &str)]) -> Self {
        // All replicas are put on `a`. Without the preference, an update would try to spread them.
        let fixture = fixture(&format!(
            "now 12:00:00
             node a ready
             node b ready
             service migrate job=1/1 restart=none
             service web image=v1 constraint=soft:node.hostname==a {rest}"
        ));
        let ids = IdGenerator::new(7);
        let mut scene = Self {
            view: fixture.view,
            now: fixture.now,
            is_full: false,
            stalled: Vec::new(),
            broken_image: None,
            deploy_id: String::new(),
            ids,
        };
        scene.settle();

        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        scene.edit(|spec| spec.labels.extend(labels));
        scene
    }

    pub(in crate::tests) fn web(&self) -> Arc<Service> {
        Arc::clone(self.view.service(service_id("web")).unwrap())
    }

    pub(in crate::tests) fn phase(&self) -> Option<HoldPhase> {
        self.web().hold().map(|hold| hold.phase)
    }

    pub(in crate::tests) fn cause(&self) -> HoldCause {
        self.web().delivery.decisions.last().unwrap().verdict.cause
    }

    /// The active tasks of `web` with this image, without its commands.
    pub(in crate::tests) fn replicas(&self, image: &str) -> Vec<TaskId> {
        self.active(|task| {
            let spec = &self.view.revision(task.service, task.revision).unwrap().spec;
            spec.container.image == image && !spec.is_pre_deploy()
        })
    }

    pub(in crate::tests) fn commands(&self) -> Vec<TaskId> {
        self.active(|task| self.view.is_pre_deploy(task))
    }

    pub(in crate::tests) fn serving(&self) -> Vec<TaskId> {
        self.active(|task| self.view.takes_traffic(task))
    }

    pub(in crate::tests) fn active(&self, is_meant: impl Fn(&Task) -> bool) -> Vec<TaskId> {
        let tasks = self.view.tasks_of_service(service_id("web"));
        tasks.filter(|task| task.is_active() && is_meant(task)).map(|task| task.id).collect()
    }

    pub(in crate::tests) fn edit(&mut self, change: impl FnOnce(&mut ServiceSpec)) {
        let web = self.web();
        let mut spec = ServiceSpec::clone(&web.spec);
        change(&mut spec);
        let expect = web.meta.spec_version;
        self.act(
            ChangeAuthor::Api,
            Change::UpdateService { id: web.id, expect, spec: spec.into() },
        );
    }

    pub(in crate::tests) fn deploy(&mut self, image: &str) {
        self.edit(|spec| spec.task.container.image = image.into());
    }

    pub(in crate::tests) fn step(&mut self, step: HoldStep) {
        let web = self.web();
        let expect = web.hold().unwrap().index;
        self.act(ChangeAuthor::Api, Change::StepHold { id: web.id, expect, step });
    }

    pub(in crate::tests) fn promote(&mut self) {
        self.step(HoldStep::Promote(Verdict::new(HoldCause::Promoted)));
    }

    pub(in crate::tests) fn end(&mut self, task: TaskId, state: TaskState) {
        self.report(task, state);
        self.settle();
    }

    /// Commands run on node `b`, and everything else on node `a`.
    pub(in crate::tests) fn set_command_node(&mut self, state: NodeState) {
        let id = node_id("b");
        let status = NodeStatus { state, ..self.view.node(id).unwrap().status.clone() };
        self.act(ChangeAuthor::Dispatch, Change::SetNodeStatus { id, status });
    }

    pub(in crate::tests) fn act(&mut self, author: ChangeAuthor, change: Change) {
        self.propose(author, change);
        self.settle();
    }

    pub(in crate::tests) fn propose(&mut self, author: ChangeAuthor, change: Change) {
        let deploy = if author == ChangeAuthor::Api { self.deploy_id.as_str() } else { "" };
        let decided = rollout::decide(&self.view, self.now, deploy, ChangeSet::one(author, change));
        self.apply(&decided.unwrap().change_set);
    }

    /// Lets half a minute pass.
    pub(in crate::tests) fn settle(&mut self) {
        for _ in 0..30 {
            self.now = self.now + Millis::from_secs(1);
            for id in [service_id("migrate"), service_id("web"), Self::RECREATED] {
                let silent = &std::collections::BTreeMap::new();
                let mut ctx = DecisionContext {
                    view: &self.view,
                    now: self.now,
                    silent,
                    unheard: &Default::default(),
                    disconnected: &Default::default(),
                    ids: &mut self.ids,
                };
                let plan = Orchestrator::decide(&mut ctx, id);
                plan.change_sets.iter().for_each(|change_set| self.apply(change_set));
            }

            let view = self.view.clone();
            view.tasks().for_each(|task| self.run(task));
        }
        assert_eq!(state::verify(&self.view), Ok(()));
    }

    fn run(&mut self, task: &Task) {
        if !task.holds_resources() && task.is_active() && !self.is_full {
            let node = node_id(if self.view.is_pre_deploy(task) { "b" } else { "a" });
            self.apply(&ChangeSet::one(ChangeAuthor::Allocator, Change::AdmitTasks(vec![task.id])));
            let assign = Change::AssignTasks(vec![(task.id, task.node.unwrap_or(node))]);
            self.apply(&ChangeSet::one(ChangeAuthor::Scheduler, assign));
        } else if task.holds_resources()
            && task.status.state < task.desired
            && !self.stalled.contains(&task.id)
        {
            let image =
                &self.view.revision(task.service, task.revision).unwrap().spec.container.image;
            let is_broken = task.is_active() && self.broken_image.as_ref() == Some(image);
            let state = task.desired.min(TaskState::Shutdown);
            self.report(task.id, if is_broken { TaskState::Rejected } else { state });
        }
    }

    fn report(&mut self, task: TaskId, state: TaskState) {
        let status = TaskStatus { state, at: self.now, ..TaskStatus::default() };
        self.apply(&ChangeSet::one(
            ChangeAuthor::Dispatch,
            Change::ReportTasks(vec![(task, status)]),
        ));
    }

    fn apply(&mut self, change_set: &ChangeSet) {
        let mut proposal = Proposal::new(self.now, vec![change_set.clone()]);
        if change_set.author == ChangeAuthor::Api {
            proposal.deploy.clone_from(&self.deploy_id);
        }

        let results = self.view.apply_proposal(self.view.index() + 1, &proposal, &mut Vec::new());
        assert_eq!(results, [Ok(())], "{change_set:?}");
    }
}
