//! Combines each kind of update, sleep, autoscaling, a migration and Git with each kind of bad
//! version, and with an interruption. The load monitor is real, and the clients are
//! simulated. `SHOAL_SEEDS=FIRST..END` chooses other seeds.

mod git;

use std::sync::Arc;

use base::{IdGenerator, Millis};
use dispatch::LoadMonitor;
use rollout::Wait;
use state::{Change, ChangeAuthor, ChangeSet, RollbackTarget};
use testkit::service_id;
use types::delivery::{
    BLUE_GREEN, CANARY, LoadReport, PRE_DEPLOY, ProgressState, RequestCounts, SCALE, SLEEP_AFTER,
    WaitIntent,
};
use types::web::{HTTP, HTTP_ALLOW};
use types::{
    NetworkId, NetworkSpec, Service, ServiceSpec, Task, TaskState, UpdateCause, UpdateState,
    UpdateStatus, limits,
};

use crate::checker::setup::{Behavior, IDLE_PORT, Version};
use crate::checker::world::World;
use crate::generate::{Generator, chosen_seeds};

const TICK: Millis = Millis::from_secs(2);
/// Longer than two updates take, including their deadlines.
const TICKS: u64 = 1_000;
const FIRST_IMAGE: &str = "runs:1";
const LATER_CLIENTS: &str = "10.0.0.0/8";

#[test]
fn a_deploy_works_or_changes_nothing() {
    let seeds = chosen_seeds().unwrap_or(1..if testkit::is_long_run() { 2_001 } else { 61 });
    let failures = seeds.filter_map(|seed| {
        let mut scene = Scene::generate(seed);
        scene.play().err().map(|problem| format!("seed {seed}: {problem}\n{}", scene.story))
    });
    let failures: Vec<_> = failures.take(5).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

struct Scene {
    world: World,
    monitor: LoadMonitor,
    draw: Generator,
    story: String,
    labels: Vec<(String, String)>,
    /// The behaviors that this kind of update must not let through.
    bad: Vec<Behavior>,
    /// Old tasks only stop once new ones work.
    is_seamless: bool,
    has_traffic: bool,
    /// The command that is waiting for its image.
    waiting: Option<(Wait, String)>,
    is_restricted: bool,
    /// The image that a user's rollback has withdrawn.
    withdrawn: Option<String>,
    /// Set if the deploys come from Git.
    sync: Option<git::Sync>,
}

impl Scene {
    fn generate(seed: u128) -> Self {
        let mut draw = Generator(IdGenerator::new(seed));
        let kind = draw.one(&["start-first", "stop-first", "canary", "blue-green"]);
        let order = if kind == "stop-first" { kind } else { "start-first" };
        let action =
            if kind == "stop-first" { "rollback" } else { draw.one(&["rollback", "pause"]) };
        let replicas = 1 + draw.0.random_below(3);

        // Before the upgrade, nothing waits for a port or protects a sleeping service.
        let level = if draw.0.random_below(6) == 0 { 5 } else { limits::FORMAT_LEVEL };
        let routes = match level > 5 && draw.0.random_below(4) == 0 {
            true => format!("app.test:80,debug.test:{IDLE_PORT}"),
            false => "app.test:80".to_owned(),
        };

        let mut labels = vec![(HTTP, routes.as_str()), (HTTP_ALLOW, "192.168.0.0/16")];
        let mut bad = vec![Behavior::NeverHealthy, Behavior::NeverListens];
        labels.extend((kind == "canary").then_some((CANARY, "1 for 40s")));
        labels.extend((kind == "blue-green").then_some((BLUE_GREEN, "keep 1m")));
        bad.extend((labels.len() > 2).then_some(Behavior::AnswersWithErrors));
        labels.extend((level > 5 && draw.0.random_below(3) == 0).then_some((SLEEP_AFTER, "1m")));
        labels.extend((draw.0.random_below(3) == 0).then_some((SCALE, "2-4 requests=5")));
        if draw.0.random_below(3) == 0 {
            labels.push((PRE_DEPLOY, "migrate"));
            bad.push(Behavior::FailsMigration);
        }

        bad.retain(|behavior| level > 5 || *behavior != Behavior::NeverListens);
        let sync = (draw.0.random_below(3) == 0).then(git::Sync::default);

        let text = format!(
            "level {level}\nnode a ready\nnode b ready\nnode c ready\nservice web \
             replicas={replicas} image={FIRST_IMAGE} update.order={order} update.action={action}"
        );
        Self {
            world: World::of_scene(&text, seed),
            monitor: LoadMonitor::default(),
            draw,
            story: format!("{text}\n{labels:?}, from Git: {}", sync.is_some()),
            labels: labels.iter().map(|it| (it.0.into(), it.1.into())).collect(),
            bad,
            is_seamless: kind != "stop-first",
            has_traffic: true,
            waiting: None,
            is_restricted: false,
            withdrawn: None,
            sync,
        }
    }

    fn play(&mut self) -> Result<(), String> {
        let name = "ingress".into();
        let spec = NetworkSpec { name, ingress: true, ipv4: true, ..NetworkSpec::default() }.into();
        self.world.cluster.board.submit(
            ChangeAuthor::Api,
            Change::CreateNetwork { id: NetworkId(self.draw.0.generate()), spec },
        )?;

        let labels = self.labels.clone();
        self.edit(|spec| _ = spec.labels.insert(types::labels::STACK.into(), git::STACK.into()))?;
        self.pass(20)?;
        self.edit(|spec| spec.labels.extend(labels))?;
        self.pass(20)?;

        // Without traffic, the service is asleep by the time of the deploy, if it can be.
        self.has_traffic = self.draw.0.random_below(2) == 0;
        self.pass(50)?;
        let may_sleep = !self.has_traffic && self.web().spec.sleep_after().is_some();
        if may_sleep != self.web().is_asleep() {
            return Err(format!("it should be asleep: {may_sleep}"));
        }
        self.deploy()?;
        let delay = 1 + self.draw.0.random_below(30);
        self.pass(delay)?;
        self.interrupt()?;
        for _ in 0..TICKS / 50 {
            self.pass(50)?;
            if self.waiting.is_none() && self.verdict(Wait::default()) != ProgressState::Working {
                break;
            }
        }

        self.pass(50)?;
        self.has_traffic = true;
        self.pass(60)?;
        match (&self.waiting, self.has_good_task()) {
            (Some(_), _) => Err(format!("the command never ends: {:?}", self.web().update)),
            (None, false) => Err(format!("nothing serves in the end: {:?}", self.web().update)),
            (None, true) => Ok(()),
        }
    }

    fn deploy(&mut self) -> Result<(), String> {
        // Only clients can tell that a version answers with errors.
        let behavior = self.draw.one(&[&self.bad[..], &[Behavior::Runs]].concat());
        self.has_traffic |= behavior == Behavior::AnswersWithErrors;
        let image =
            Version { number: self.world.cluster.view().index() as u32, behavior }.to_string();
        self.note(&format!("deploy {image}, with traffic: {}", self.has_traffic));

        let id = self.sync.as_mut().map(|sync| sync.begin(&image, self.world.cluster.now()));
        self.edit_in(&id.unwrap_or_default(), |spec| spec.task.container.image.clone_from(&image))?;
        let wait =
            Wait { intent: WaitIntent::Update, since: self.world.cluster.now(), version: None };
        self.waiting = Some((wait, image));
        Ok(())
    }

    fn interrupt(&mut self) -> Result<(), String> {
        if self.world.cluster.view().format_level() < limits::FORMAT_LEVEL {
            self.note("upgrade");
            self.world
                .cluster
                .board
                .submit(ChangeAuthor::Cluster, Change::RaiseFormatLevel(limits::FORMAT_LEVEL))?;
            return self.change_leader();
        }

        let kinds = ["nothing", "new leader", "deploy", "rollback", "label", "label and deploy"];
        let interruption = self.draw.one(&kinds);
        self.note(interruption);
        match interruption {
            "new leader" => self.change_leader(),
            "deploy" => self.deploy(),
            "rollback" => self.roll_back(),
            "label" => self.restrict(),
            "label and deploy" => self.restrict().and_then(|()| self.deploy()),
            _ => Ok(()),
        }
    }

    fn restrict(&mut self) -> Result<(), String> {
        self.is_restricted = true;
        self.edit(|spec| _ = spec.labels.insert(HTTP_ALLOW.into(), LATER_CLIENTS.into()))
    }

    fn change_leader(&mut self) -> Result<(), String> {
        self.monitor = LoadMonitor::default();
        self.world.cluster.board.forget();
        Ok(())
    }

    fn roll_back(&mut self) -> Result<(), String> {
        let web = self.web();
        let image = &web.spec.task.container.image;
        if image == FIRST_IMAGE
            || self.world.cluster.view().resolve_rollback(&web, RollbackTarget::Previous).is_err()
        {
            return Ok(());
        }

        let state = UpdateState::RollbackStarted;
        let status =
            UpdateStatus::new(state, self.world.cluster.now(), UpdateCause::Other, "by hand");
        let expect = web.meta.spec_version;
        self.withdrawn = Some(image.clone());
        let change = Change::RollBack { id: web.id, expect, status, forget: false };
        self.world.cluster.board.submit(ChangeAuthor::Api, change)
    }

    fn pass(&mut self, ticks: u64) -> Result<(), String> {
        for _ in 0..ticks {
            self.poll()?;
            self.check_sync()?;
            let served = self.good_images();
            self.world.pass(TICK);
            self.play_clients()?;
            self.world.verdict()?;
            self.check(&served)?;
        }
        Ok(())
    }

    fn play_clients(&mut self) -> Result<(), String> {
        let view = self.world.cluster.view().clone();
        let web = self.web();
        if !LoadMonitor::is_needed_for(&view, &web) {
            self.monitor.forget_service(web.id);
            return Ok(());
        }

        let now = Millis(self.world.cluster.now().0);
        for node in view.nodes() {
            let mut report = LoadReport::default();
            for task in self.serving().iter().filter(|_| self.has_traffic) {
                let errors = if is_good(&self.image(task)) { 0 } else { 5 };
                report.requests.insert(task.id, RequestCounts { attempts: 5, errors });
            }
            report.in_progress_milli.insert(web.id, if self.has_traffic { 6_000 } else { 0 });
            self.monitor.record_load(&view, node.id, report, now);
            self.monitor.record_use(&view, node.id, [(web.id, self.has_traffic)].into(), now);
        }
        match self.monitor.decide(&view, &web, now, self.world.cluster.now()) {
            Some(change) => self.world.cluster.board.submit(ChangeAuthor::Orchestrator, change)?,
            None => return Ok(()),
        }
        self.world.guarded(|_| {});
        Ok(())
    }

    /// The dashboard's shortcut must not change the verdict.
    fn check_census_verdict(&self) {
        let view = self.world.cluster.view();
        let now = self.world.cluster.now();
        let by_census =
            rollout::progress_by_census(&state::Census::new(view), &self.web(), &[], now);
        assert_eq!(by_census, rollout::progress(view, &self.web(), &[], <_>::default(), now));
    }

    /// Plays the command that waits for the last deploy.
    fn poll(&mut self) -> Result<(), String> {
        let Some((mut wait, image)) = self.waiting.take() else { return Ok(()) };
        let progress = rollout::progress(
            self.world.cluster.view(),
            &self.web(),
            &[],
            wait,
            self.world.cluster.now(),
        );
        self.check_census_verdict();
        wait.version = wait.version.or(progress.version);
        if matches!(progress.state, ProgressState::Working | ProgressState::Blocked) {
            self.waiting = Some((wait, image));
            return Ok(());
        }

        self.note(&format!("the command ends: {:?}: {}", progress.state, progress.message));
        self.finish_sync(&progress);
        let is_serving = self.serving().iter().all(|task| self.image(task) == image);
        match (progress.state == ProgressState::Done, is_good(&image)) {
            (true, false) => Err(format!("the deploy of {image} has succeeded")),
            (true, true) if !is_serving => Err(format!("{image} is done, but not serving")),
            (false, true) if self.withdrawn.is_none() => Err(format!("{image} has failed")),
            _ => Ok(()),
        }
    }

    /// `served` has the good images that were running before the last step.
    fn check(&self, served: &[String]) -> Result<(), String> {
        let web = self.web();
        // As in Swarm, a rollback has its own order, which is stop-first by default.
        let is_returning = web.update.as_ref().is_some_and(UpdateStatus::is_automatic_rollback)
            && !served.contains(&web.spec.task.container.image);
        let is_rolled_back = self.withdrawn.is_some() || is_returning;
        if self.is_restricted && web.spec.labels[HTTP_ALLOW] != LATER_CLIENTS {
            Err("the earlier allow list is back".into())
        } else if self.withdrawn.as_ref() == Some(&web.spec.task.container.image) {
            Err("the user's rollback was undone".into())
        } else if !served.is_empty()
            && self.is_seamless
            && !is_rolled_back
            && !web.is_asleep()
            && !self.has_good_task()
        {
            Err(format!("the last good task has stopped: {:?}", web.update))
        } else {
            Ok(())
        }
    }

    /// The running tasks of the sets that get traffic.
    fn serving(&self) -> Vec<Arc<Task>> {
        let view = self.world.cluster.view();
        let web = self.web();
        let is_on_trial = web.hold().is_some_and(|hold| hold.phase.serves_new_tasks());
        let tasks = view.tasks().filter(|task| {
            let gets_traffic = view.is_replica(&web, task)
                || is_on_trial && view.is_new_task(task) && web.spec.canary().is_some();
            Self::is_running(task) && !view.is_pre_deploy(task) && gets_traffic
        });
        tasks.cloned().collect()
    }

    fn has_good_task(&self) -> bool {
        !self.good_images().is_empty()
    }

    /// A kept set counts, since a failed blue-green update switches back to it.
    fn good_images(&self) -> Vec<String> {
        let view = self.world.cluster.view();
        let tasks = view.tasks().filter(|it| Self::is_running(it) && !view.is_pre_deploy(it));
        tasks.map(|task| self.image(task)).filter(|image| is_good(image)).collect()
    }

    fn is_running(task: &Task) -> bool {
        task.is_active() && task.status.state == TaskState::Running
    }

    fn image(&self, task: &Task) -> String {
        self.world
            .cluster
            .view()
            .revision(task.service, task.revision)
            .unwrap()
            .spec
            .container
            .image
            .clone()
    }

    fn web(&self) -> Arc<Service> {
        Arc::clone(self.world.cluster.view().service(service_id("web")).unwrap())
    }

    fn verdict(&self, wait: Wait) -> ProgressState {
        rollout::progress(
            self.world.cluster.view(),
            &self.web(),
            &[],
            wait,
            self.world.cluster.now(),
        )
        .state
    }

    fn edit(&mut self, change: impl FnOnce(&mut ServiceSpec)) -> Result<(), String> {
        self.edit_in("", change)
    }

    fn edit_in(
        &mut self,
        deploy: &str,
        change: impl FnOnce(&mut ServiceSpec),
    ) -> Result<(), String> {
        let web = self.web();
        let mut spec = ServiceSpec::clone(&web.spec);
        change(&mut spec);
        spec.validate_delivery(None).map_err(|it| it.to_string())?;

        let expect = web.meta.spec_version;
        let change = Change::UpdateService { id: web.id, expect, spec: spec.into() };
        self.world.cluster.board.submit_in(deploy, ChangeSet::one(ChangeAuthor::Api, change))
    }

    fn note(&mut self, event: &str) {
        self.story += &format!("\n{}: {event}", self.world.cluster.now());
    }
}

fn is_good(image: &str) -> bool {
    Version::parse(image).behavior.is_sound()
}
