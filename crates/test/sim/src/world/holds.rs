//! Deploys good and bad versions through pre-deploy commands, canaries and blue-green updates,
//! while hosts and leaders fail. The user takes the place of the judge.

use std::sync::Arc;

use base::Millis;
use interfaces::Clock as _;
use state::Change;
use tokio::time::sleep;
use types::delivery::{BLUE_GREEN, CANARY, HoldCause, HoldPhase, HoldStep, PRE_DEPLOY, Verdict};
use types::{Service, ServiceId, ServiceSpec, labels};

use super::users::spec;
use super::{CHECK_PERIOD, CONVERGENCE_TIMEOUT, World};

impl World {
    pub(super) async fn play_holds(&mut self) -> Result<(), String> {
        for name in ["plain", "fenced", "canary", "blue"] {
            self.create_held(name).await;
        }
        self.finish_holds().await?;

        // Faults come in bursts, so that updates also reach their later phases.
        let end = Millis(self.clock.monotonic().0 + self.plan.chaos.0);
        while self.clock.monotonic() < end {
            sleep(CHECK_PERIOD.as_duration()).await;
            match (self.clock.monotonic().0 / 10_000).is_multiple_of(4) {
                true => self.act().await,
                false => self.act_as_deployer().await,
            }
            self.heal_due(self.clock.monotonic());
            self.check(false)?;
        }

        self.heal_due(Millis::MAX);
        self.finish_holds().await?;
        self.settle().await
    }

    async fn create_held(&mut self, name: &str) {
        let mut spec = self.next_version(&spec(name.into(), 3, "app"), 0);
        match name {
            "fenced" => {
                spec.task.container.labels.insert(labels::ISOLATION_STOP.into(), "15s".into())
            }
            "canary" => spec.labels.insert(CANARY.into(), "50% manual".into()),
            "blue" => spec.labels.insert(BLUE_GREEN.into(), "manual keep 1h".into()),
            _ => None,
        };

        let id = ServiceId(self.random.generate());
        let create = Change::CreateService { id, spec: Arc::new(spec) };
        while !self.write(create.clone()).await && self.group.committed().service(id).is_none() {}
        self.known.insert(id);
    }

    /// Returns a spec with a new image, whose command exits with `code`.
    fn next_version(&mut self, old: &ServiceSpec, code: u8) -> ServiceSpec {
        self.names += 1;
        let mut spec = old.clone();
        spec.task.container.image = format!("app:{}", self.names);
        spec.task.container.args.clear();

        let length = self.random.random_below(5_000);
        spec.labels.insert(PRE_DEPLOY.into(), format!(r#"["run", "exit {code} after {length}"]"#));
        spec
    }

    pub(super) async fn act_as_deployer(&mut self) {
        let Some(id) = self.any_service() else { return };
        let Some(service) = self.group.committed().service(id).cloned() else { return };
        let has_trial = service.spec.canary().is_some() || service.spec.blue_green().is_some();

        match self.random.random_below(24) {
            choice @ 0..=4 => {
                let mut spec = self.next_version(&service.spec, u8::from(choice == 0));
                if choice == 1 && has_trial {
                    spec.task.container.args.push("exit 1".into());
                }
                self.update(id, service.meta.spec_version, spec).await;
            }
            5 => self.roll_back().await,
            6 => self.set_availability().await,
            7 => self.judge(&service, HoldStep::Fail(Verdict::new(HoldCause::ErrorRate))).await,
            8..=16 => self.promote(&service).await,
            _ => {}
        }
    }

    async fn promote(&self, service: &Service) {
        if service.spec.task.container.args.is_empty() {
            self.judge(service, HoldStep::Promote(Verdict::new(HoldCause::Promoted))).await;
        }
    }

    async fn judge(&self, service: &Service, step: HoldStep) {
        let Some(hold) = service.hold().filter(|hold| hold.phase.has_new_tasks()) else { return };
        let change = Change::StepHold { id: service.id, expect: hold.index, step };
        // The step is rejected if it comes too early or too late, which is part of the test.
        self.propose(change).await;
    }

    /// Promotes or redeploys until no update is held, and every service has replicas.
    async fn finish_holds(&mut self) -> Result<(), String> {
        for _ in 0..CONVERGENCE_TIMEOUT.0 / CHECK_PERIOD.0 {
            sleep(CHECK_PERIOD.as_duration()).await;
            self.check(true)?;
            let view = self.group.committed();
            if view.services().all(|it| it.hold().is_none() && state::task_counts(&view, it).0 > 0)
            {
                return Ok(());
            }

            for service in view.services() {
                if service.hold().is_some_and(|hold| hold.phase == HoldPhase::Paused) {
                    let spec = self.next_version(&service.spec, 0);
                    self.update(service.id, service.meta.spec_version, spec).await;
                } else {
                    self.promote(service).await;
                }
            }
        }
        Err("did not converge: an update is still held, or a service has no replicas".to_owned())
    }
}
