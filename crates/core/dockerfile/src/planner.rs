//! Turns a parsed Dockerfile into a build plan, resolving the names in FROM and `--from`.
//!
//! If base images are missing, the planner lists them, and the caller tries again with them. Only
//! stages that the target depends on are planned, each once.

mod copy;
mod globals;
mod run;
mod stage;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use types::ImageName;

use self::globals::Globals;
use self::stage::StageState;
use crate::budget::{ITEM_STEPS, PlanningBudget, copy_steps};
use crate::error::{DockerfileError, LineRange, suggestion};
use crate::lint::{LintRule, Linter};
use crate::plan::{BuildPlan, BuildStep, CONTEXT, Selection, StepNumber, Work};
use crate::{Dockerfile, IgnorePatterns, ImagePlatform};

#[derive(Clone, Debug, Default)]
pub struct PlannerOptions {
    /// Empty: the last stage.
    pub target: String,
    pub args: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    /// Named contexts. `docker-image://`, `oci-layout://` and `input:` are images, the rest files.
    pub contexts: BTreeMap<String, String>,
    pub build_platform: ImagePlatform,
    /// The other platforms whose programs can run on the build's node.
    pub foreign_platforms: Vec<ImagePlatform>,
    pub target_platform: ImagePlatform,
    /// The user has asked for the target platform, so the image gets it whatever its base has.
    pub is_platform_requested: bool,
    pub no_cache: StageSelection,
    /// Network of RUN steps that name none.
    pub network: String,
    /// Stages that the target does not reach are planned too, for their warnings.
    pub all_stages: bool,
    /// Follow the legacy builder, in which VOLUME creates its directories, and ENV overrides ARG.
    pub is_legacy: bool,
}

#[derive(Clone, Debug, Default)]
pub enum StageSelection {
    #[default]
    None,
    Named(Vec<String>),
    All,
}

#[derive(Clone, Debug, Default)]
pub struct PlanInputs {
    pub images: BTreeMap<ImageRequest, BaseImage>,
    /// The ignore file of the main context.
    pub ignored: IgnorePatterns,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ImageRequest {
    /// A whole name, an ID, an `oci-layout://` URL, or `input:KEY` for the result of another build.
    pub reference: String,
    pub platform: ImagePlatform,
}

#[derive(Clone, Debug, Default)]
pub struct BaseImage {
    pub id: String,
    /// Its configuration.
    pub document: Value,
}

#[derive(Clone, Debug)]
pub enum PlanOutcome {
    /// The missing images, each with the lines that name it.
    NeedImages(BTreeMap<ImageRequest, LineRange>),
    Plan(Box<BuildPlan>),
}

/// Plans a build. All calls for one build share one `budget`. Fails with the first error in a
/// planned stage.
pub fn plan_build(
    file: &Dockerfile,
    options: &PlannerOptions,
    facts: &PlanInputs,
    checks: &mut Linter,
    budget: &PlanningBudget,
) -> Result<PlanOutcome, DockerfileError> {
    let target = find_target(file, &options.target)?;
    let globals = Globals::new(file, options, target, checks, budget)?;
    let plan = BuildPlan { epoch: globals.epoch(options)?, ..BuildPlan::default() };
    let (needed, done, open, sources) = Default::default();
    let mut planner = Planner {
        file,
        options,
        facts,
        globals,
        budget,
        ignore_steps_left: IGNORE_STEPS_MAX,
        checks: checks.clone(),
        plan,
        needed,
        done,
        open,
        sources,
    };
    planner.add(String::new(), None, Work::Scratch);
    let others = 0..if options.all_stages { file.stages.len() } else { 0 };
    let last = others
        .into_iter()
        .try_for_each(|at| planner.stage(at).map(drop))
        .and_then(|()| planner.stage(target));
    // Errors and warnings may come from the empty configuration that stood in for an image.
    if !planner.needed.is_empty() && !budget.is_spent() {
        return Ok(PlanOutcome::NeedImages(planner.needed));
    }
    let unused_arguments = planner.unused_arguments();
    *checks = planner.checks;
    let StageState { mut scope, mut image, history, step, .. } = last?;
    // Some callers ignore a failed expansion, so the plan is only whole if steps are left.
    budget.spend(0)?;
    scope.extend("Labels", options.labels.iter().map(|(name, value)| (name, json!(value))));
    image["config"] = scope.config.into();
    if options.is_platform_requested {
        options.target_platform.write_to(&mut image);
    }
    Ok(PlanOutcome::Plan(Box::new(BuildPlan {
        target: step,
        image,
        history,
        stage: target,
        unused_arguments,
        ..planner.plan
    })))
}

fn find_target(file: &Dockerfile, name: &str) -> Result<usize, String> {
    let found =
        file.stages.iter().rposition(|stage| name.is_empty() || stage.name == name.to_lowercase());
    found.ok_or_else(|| {
        let names =
            file.stages.iter().map(|stage| stage.name.as_str()).filter(|name| !name.is_empty());
        format!("target stage {name:?} could not be found{}", suggestion(name, "", names))
    })
}

struct Planner<'a> {
    file: &'a Dockerfile,
    options: &'a PlannerOptions,
    facts: &'a PlanInputs,
    globals: Globals,
    budget: &'a PlanningBudget,
    /// The check for ignored sources only warns, so it stops when it gets too expensive.
    ignore_steps_left: usize,
    checks: Linter,
    plan: BuildPlan,
    needed: BTreeMap<ImageRequest, LineRange>,
    done: BTreeMap<usize, StageState>,
    /// Stages that are being planned, each with the instruction that it has reached.
    open: BTreeMap<usize, LineRange>,
    /// Steps of images and contexts, which all their users share.
    sources: BTreeMap<String, StepNumber>,
}

/// What a name that is not a stage refers to.
struct ResolvedSource {
    step: StepNumber,
    /// `None` for plain files.
    image: Option<Value>,
}

impl Planner<'_> {
    fn add(&mut self, name: String, lines: Option<LineRange>, work: Work) -> StepNumber {
        self.plan.steps.push(BuildStep { name, lines, no_cache: false, work });
        self.plan.steps.len() - 1
    }

    fn add_once(
        &mut self,
        key: String,
        name: String,
        lines: Option<LineRange>,
        work: Work,
    ) -> StepNumber {
        let step = self.sources.get(&key).copied().unwrap_or_else(|| self.add(name, lines, work));
        *self.sources.entry(key).or_insert(step)
    }

    fn unused_arguments(&self) -> Vec<String> {
        let declared = self.file.declared_args();
        let is_used = |name: &str| {
            declared.contains(name)
                || self.plan.arguments.contains_key(name)
                || self.globals.variables.get(name).is_some()
                || !run::proxy_entries(name, "").is_empty()
                || name.starts_with("BUILDKIT_")
                || name == EPOCH_ARG
        };
        self.options.args.keys().filter(|name| !is_used(name)).cloned().collect()
    }

    fn label(&self, stage: usize) -> String {
        match self.file.stages[stage].name.as_str() {
            "" => format!("stage-{stage}"),
            name => name.to_owned(),
        }
    }

    /// The step behind `--from`, or the main context without one.
    fn source(
        &mut self,
        from: &str,
        user: &StageState,
        lines: LineRange,
    ) -> Result<StepNumber, DockerfileError> {
        if from.is_empty() {
            return Ok(self.context(CONTEXT));
        }
        let stages = &self.file.stages;
        self.budget.spend(stages.len() + from.len() + self.options.contexts.len() * ITEM_STEPS)?;
        let name = from.to_lowercase();
        let by_number = from.parse().ok().filter(|number| *number < stages.len());
        let found = by_number.or_else(|| stages.iter().rposition(|stage| stage.name == name));
        let platform = &self.options.target_platform;
        let Some(stage) = found else { return Ok(self.origin(from, platform, lines)?.step) };
        if self.named_context(&stages[stage].name).is_some() {
            return Ok(self.origin(&stages[stage].name, platform, lines)?.step);
        }
        let own = self.label(user.number);
        if let Some(lines) = self.open.get(&stage) {
            return Err(lines.error(format!("circular dependency detected on stage: {own}")));
        }
        if stage > user.number {
            return Err(lines.error(format!(
                "cannot copy from stage {from:?}, it needs to be defined before current stage \
                 {own:?}"
            )));
        }
        match self.done.get(&stage) {
            Some(done) => Ok(done.step),
            None => Ok(self.stage(stage)?.step),
        }
    }

    /// The key of the named context that replaces a stage or an image.
    fn named_context(&self, name: &str) -> Option<String> {
        let wanted = ImageName::parse(name).ok()?;
        let fits = |key: &&String| ImageName::parse(key).is_ok_and(|key| key == wanted);
        self.options.contexts.keys().find(fits).filter(|key| *key != CONTEXT).cloned()
    }

    fn origin(
        &mut self,
        name: &str,
        platform: &ImagePlatform,
        lines: LineRange,
    ) -> Result<ResolvedSource, DockerfileError> {
        let named = self.named_context(name).map(|key| (self.options.contexts[&key].as_str(), key));
        let reference = match named {
            Some((value, _))
                if value.starts_with("input:") || value.starts_with("oci-layout://") =>
            {
                value.to_owned()
            }
            Some((value, key)) => match value.strip_prefix("docker-image://") {
                Some(image) => fully_qualified_name(image)?,
                None => return Ok(ResolvedSource { step: self.context(&key), image: None }),
            },
            None => fully_qualified_name(name)?,
        };
        if reference == "docker.io/library/scratch:latest" {
            return Ok(ResolvedSource { step: SCRATCH, image: None });
        }
        let request = ImageRequest { reference: reference.clone(), platform: platform.clone() };
        let Some(BaseImage { id, document }) = self.facts.images.get(&request).cloned() else {
            self.needed.entry(request).or_insert(lines);
            return Ok(ResolvedSource { step: SCRATCH, image: None });
        };
        self.budget.spend(copy_steps(&document, 1))?;
        let actual = ImagePlatform::from_image_config(&document);
        if !actual.matches_ignoring_variant(platform) {
            let message = format!(
                "Base image {name} was pulled with platform \"{actual}\", expected \
                 \"{platform}\" for current build"
            );
            self.checks.warn(LintRule::InvalidBaseImagePlatform, lines, message);
        }
        let shown = format!("FROM {reference}");
        let work = Work::Image { request, id: id.clone(), document: document.clone() };
        let step = self.add_once(id, shown, Some(lines), work);
        Ok(ResolvedSource { step, image: Some(document).filter(Value::is_object) })
    }

    fn context(&mut self, name: &str) -> StepNumber {
        let shown = match name {
            CONTEXT => "[internal] load build context".to_owned(),
            _ => format!("[context {name}] load from client"),
        };
        let work = Work::Context { name: name.to_owned(), paths: BTreeSet::new() };
        self.add_once(format!("context {name}"), shown, None, work)
    }

    /// Selects a path of a step, and notes that a context has to send it.
    fn select(&mut self, step: StepNumber, path: &str) -> Selection {
        let path = base::path::clean(&format!("/{path}"));
        if let Work::Context { paths, .. } = &mut self.plan.steps[step].work {
            // Clients differ in what they make of `**`, and take a leading `!` for an exception.
            let plain = path[1..]
                .split('/')
                .take_while(|name| !name.contains("**") && !name.starts_with('!'));
            paths.insert(base::path::clean(&plain.collect::<Vec<_>>().join("/")));
        }
        Selection { step, path, ..Selection::default() }
    }
}

fn fully_qualified_name(name: &str) -> Result<String, String> {
    let digits = name.strip_prefix("sha256:").unwrap_or(name);
    if [12, 64].contains(&digits.len()) && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(name.to_owned());
    }
    ImageName::parse(name).map(|name| name.to_string()).map_err(|_| {
        let path = name.split([':', '@']).next().unwrap_or_default();
        let library = if path.contains('/') { "" } else { "library/" };
        let reason = match path == path.to_lowercase() {
            true => String::new(),
            false => format!(": repository name ({library}{path}) must be lowercase"),
        };
        format!("failed to parse stage name {name:?}: invalid reference format{reason}")
    })
}

const EPOCH_ARG: &str = "SOURCE_DATE_EPOCH";
const IGNORE_STEPS_MAX: usize = 1 << 23;
const SCRATCH: StepNumber = 0;
