//! Runs one build: reads the Dockerfile, resolves base images, plans, checks entitlements and
//! performs the steps.
//!
//! Warnings reach the client even if the build fails.

use std::sync::Arc;

use buildkit::BuildError;
use dockerfile::plan::BuildPlan;
use dockerfile::report::{self, DockerfileSource};
use dockerfile::{
    Dockerfile, DockerfileError, IgnorePatterns, Linter, PlanInputs, PlanOutcome, PlanningBudget,
    redacted,
};
use futures::TryFutureExt;
use futures::future::try_join_all;
use runtime::StackImage;

use crate::artifact::{BuildOutput, BuiltImage, configuration};
use crate::context::{Contexts, UploadedContext};
use crate::options::{JobOptions, takes_context_time};
use crate::solver::Solver;
use crate::{Build, Result, blocking};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepOrder {
    Concurrent,
    /// Like the legacy builder: one instruction at a time, each announced in the log.
    Sequential,
}

/// Stops the planner's thread when the build is dropped, for example because the client has left.
struct CancelOnDrop(PlanningBudget);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl Build<'_> {
    pub(crate) async fn solve(
        self,
        upload: Option<UploadedContext>,
        pace: StepOrder,
    ) -> Result<BuildOutput> {
        let mut options = JobOptions::parse(self.job, &self.builder.platform, pace)?;
        self.warn_of_unsupported_caches().await?;
        if upload.is_some() || pace == StepOrder::Sequential {
            return self.solve_here(options, upload, pace).await;
        }
        if let Some(outcome) = self.delegate(&options).await? {
            return Ok(outcome);
        }
        let mut delegated = Vec::new();
        for (at, platform) in std::mem::take(&mut options.platforms).into_iter().enumerate() {
            match self.delegate_platform(&options, &platform).await? {
                Some(variant) => delegated.push((at, variant)),
                None => options.platforms.push(platform),
            }
        }
        let mut variants = Vec::new();
        if let Some(first) = options.platforms.first() {
            options.plan.target_platform = first.clone();
            match self.solve_here(options, None, pace).await? {
                BuildOutput::Image(own) => variants = own,
                report => return Ok(report),
            }
        }
        for (at, variant) in delegated {
            variants.insert(at, variant);
        }
        Ok(BuildOutput::Image(variants))
    }

    async fn solve_here(
        self,
        mut options: JobOptions,
        upload: Option<UploadedContext>,
        pace: StepOrder,
    ) -> Result<BuildOutput> {
        let _running = self.cache().begin_build();
        let named = options.plan.contexts.clone();
        let (contexts, source, vertex) = Contexts::open(self, &named, upload).await?;
        if takes_context_time(self.job) {
            options.set_epoch(contexts.modified());
        }
        let mut checks = Linter::default();
        let file = Dockerfile::parse(&source.text, &options.plan.args, &mut checks).map(Arc::new);
        // Errors and warnings quote the source, and end up in the logs of CI systems.
        let source = Arc::new(DockerfileSource { text: redacted(&source.text), ..source });
        let placed = |error: DockerfileError| {
            BuildError::new(redacted(&error.message)).at(&source, error.lines)
        };
        let call = self.job.attr("requestid");
        match call {
            "" | "frontend.lint" | "frontend.outline" => {}
            "frontend.targets" => {
                return Ok(BuildOutput::Report(report::targets(&source, &*file.map_err(placed)?)));
            }
            other => {
                return Err(format!(
                    "--call {other} is not supported: use check, outline or targets"
                )
                .into());
            }
        }
        let planned = match &file {
            Ok(file) => self.plan(file, &options, &contexts, &mut checks).await,
            Err(error) => Err(error.clone()),
        };
        if call == "frontend.lint" {
            return Ok(BuildOutput::Report(report::lint(&source, &checks, planned.as_ref().err())));
        }
        checks.warnings().for_each(|warning| vertex.warn(warning, &source));
        let plan = planned.map_err(placed)?;
        if call == "frontend.outline" {
            return Ok(BuildOutput::Report(report::outline(
                &source,
                &*file.map_err(placed)?,
                &plan,
            )));
        }
        checks.verdict().map_err(placed)?;
        let file = file.map_err(placed)?;
        let mut first = Some(plan);
        let mut variants = Vec::new();
        for platform in options.platforms.clone() {
            options.plan.target_platform = platform;
            let plan = match first.take() {
                Some(plan) => plan,
                None => self.plan(&file, &options, &contexts, &mut checks).await.map_err(placed)?,
            };
            variants.push(self.perform(*plan, &options, &source, &contexts, pace).await?);
        }
        Ok(BuildOutput::Image(variants))
    }

    /// Builds the image for one platform.
    async fn perform(
        self,
        mut plan: BuildPlan,
        options: &JobOptions,
        source: &Arc<DockerfileSource>,
        contexts: &Contexts<'_>,
        pace: StepOrder,
    ) -> Result<BuiltImage> {
        self.check_entitlements(&plan, source)?;
        if let Some(step) = plan.first_step_deeper_than(runtime::LAYERS_MAX) {
            return Err(BuildError::new(runtime::too_many_layers()).at(source, step.lines));
        }
        crate::export_options::check_epoch(self.job, plan.epoch)?;
        for step in plan.steps.iter_mut().filter(|_| options.platforms.len() > 1) {
            step.name = step.name.replacen('[', &format!("[{} ", options.plan.target_platform), 1);
        }
        let steps =
            Solver::new(self, &plan, source, &options.sandbox, contexts).solve(pace).await?;
        let target = steps.last().cloned().unwrap_or_default();
        let epoch_ns = plan.epoch.map(|seconds| u64::from(seconds) * 1_000_000_000);
        let mut config = configuration(&plan, &target, epoch_ns);
        self.embed_cache(&mut config, &target, epoch_ns);
        let image = StackImage { config_json: config.to_string(), stack: target.snapshot };
        Ok(BuiltImage { image, steps, epoch: plan.epoch })
    }

    async fn plan(
        self,
        file: &Arc<Dockerfile>,
        options: &JobOptions,
        contexts: &Contexts<'_>,
        checks: &mut Linter,
    ) -> std::result::Result<Box<BuildPlan>, DockerfileError> {
        let mut facts = PlanInputs {
            ignored: IgnorePatterns::new(&contexts.ignored)?,
            ..PlanInputs::default()
        };
        let planning = CancelOnDrop(PlanningBudget::default());
        while facts.images.len() <= IMAGES_MAX {
            let mut own = (Arc::clone(file), options.plan.clone(), facts.clone(), checks.clone());
            let budget = planning.0.clone();
            let decided = blocking(move || {
                Ok((dockerfile::plan_build(&own.0, &own.1, &own.2, &mut own.3, &budget), own.3))
            });
            let (decision, warned) = decided.await.map_err(|failure| failure.message)?;
            *checks = warned;
            let needed = match decision? {
                PlanOutcome::Plan(plan) => return Ok(plan),
                PlanOutcome::NeedImages(needed) => {
                    Vec::from_iter(needed.into_iter().take(IMAGES_MAX))
                }
            };
            let mut lookups = Vec::new();
            for (request, lines) in &needed {
                let placed = |failure: BuildError| DockerfileError {
                    message: failure.message,
                    lines: Some(*lines),
                };
                lookups.push(
                    self.resolve_image(request)
                        .map_ok(|image| (request.clone(), image))
                        .map_err(placed),
                );
            }
            facts.images.extend(try_join_all(lookups).await?);
        }
        Err(format!("the Dockerfile refers to more than {IMAGES_MAX} images").into())
    }

    fn check_entitlements(self, plan: &BuildPlan, source: &Arc<DockerfileSource>) -> Result<()> {
        let has = |name: &str| self.job.entitlements.iter().any(|granted| granted == name);
        for (step, run) in plan.runs() {
            let mut needed =
                Vec::from_iter((run.network == "host").then(|| "network.host".to_owned()));
            needed.extend(run.insecure.then(|| "security.insecure".to_owned()));
            needed.extend(
                run.devices
                    .iter()
                    .filter(|_| !has("device"))
                    .map(|(name, _)| format!("device={name}")),
            );
            let problem = match needed.iter().find(|name| !has(name)) {
                Some(name) => format!("{name} is not allowed: build with --allow {name}"),
                None if run.insecure && !self.builder.config.allow_insecure => {
                    "security.insecure is not allowed: set build_insecure on this node".into()
                }
                None => continue,
            };
            return Err(BuildError::new(problem).at(source, step.lines));
        }
        Ok(())
    }
}

const IMAGES_MAX: usize = 256;
