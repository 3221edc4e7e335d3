//! The scope before the first FROM: predefined arguments, and the image and platform of every FROM.
//!
//! A stage sees none of these variables until it declares them with ARG.

use std::collections::{BTreeMap, BTreeSet};

use super::{EPOCH_ARG, PlannerOptions};
use crate::budget::{ITEM_STEPS, PlanningBudget};
use crate::error::{DockerfileError, suggestion, suggestion_steps};
use crate::expand::{ExpandStyle, Variables};
use crate::instruction::InstructionKind;
use crate::lint::{LintRule, Linter};
use crate::parser::{Stage, description, description_steps};
use crate::plan::BuildArg;
use crate::{Dockerfile, ImagePlatform};

pub(super) struct Globals {
    pub(super) variables: Variables,
    pub(super) arguments: BTreeMap<String, BuildArg>,
    /// One per stage.
    pub(super) bases: Vec<Base>,
    /// The variables as they would be without `--build-arg`.
    defaults: Variables,
    budget: PlanningBudget,
}

#[derive(Clone)]
pub(super) struct Base {
    pub(super) name: String,
    pub(super) platform: ImagePlatform,
    /// Variables in the FROM.
    pub(super) used: BTreeSet<String>,
}

impl Globals {
    pub(super) fn new(
        file: &Dockerfile,
        options: &PlannerOptions,
        target: usize,
        checks: &mut Linter,
        budget: &PlanningBudget,
    ) -> Result<Self, DockerfileError> {
        let mut globals = Self {
            variables: Variables::from_entries(&[], budget),
            arguments: BTreeMap::new(),
            bases: Vec::new(),
            defaults: Variables::from_entries(&[], budget),
            budget: budget.clone(),
        };
        for (name, value) in predefined(options, &file.stages[target].name) {
            globals.variables.set(&name, options.args.get(&name).unwrap_or(&value))?;
            globals.defaults.set(&name, &value)?;
        }
        for instruction in &file.globals {
            let (InstructionKind::Arg(args), lines) =
                (&instruction.command, instruction.line.lines)
            else {
                continue;
            };
            for (name, default) in args {
                let paid = budget.spend(ITEM_STEPS + description_steps(&instruction.line));
                paid.map_err(|problem| lines.error(problem))?;
                checks.check_secret_name("ARG", name, lines);
                let defined = globals.define(name, default.as_deref(), options, file.escape);
                defined.map_err(|problem| lines.error(problem))?;
                let value = globals.variables.get(name).unwrap_or_default().to_owned();
                let description = description(&instruction.line, name).to_owned();
                globals.arguments.insert(name.clone(), BuildArg { value, description, lines });
            }
        }
        for stage in &file.stages {
            let base = globals.base(stage, options, file.escape, checks);
            globals.bases.push(base.map_err(|problem| stage.line.lines.error(problem))?);
        }
        Ok(globals)
    }

    /// Returns `SOURCE_DATE_EPOCH`, from a build argument or from its default.
    pub(super) fn epoch(&self, options: &PlannerOptions) -> Result<Option<u32>, DockerfileError> {
        let text = options.args.get(EPOCH_ARG).map(String::as_str);
        let Some(text) = text.or(self.variables.get(EPOCH_ARG)).filter(|it| !it.is_empty()) else {
            return Ok(None);
        };

        text.parse().map(Some).map_err(|_| DockerfileError {
            message: format!("invalid {EPOCH_ARG} {text:?}: use a number of seconds since 1970"),
            lines: self.arguments.get(EPOCH_ARG).map(|arg| arg.lines),
        })
    }

    fn define(
        &mut self,
        name: &str,
        default: Option<&str>,
        options: &PlannerOptions,
        escape: char,
    ) -> Result<(), String> {
        let expand = |variables: &Variables| {
            default.map(|text| {
                variables.expand(text, (ExpandStyle::Word, escape), &mut BTreeSet::new())
            })
        };
        if let Some(Ok(value)) = expand(&self.defaults) {
            self.defaults.set(name, &value)?;
        }
        let value = options.args.get(name).cloned().map(Ok).or_else(|| expand(&self.variables));
        value.map_or(Ok(()), |value| self.variables.set(name, &value?))
    }

    fn base(
        &self,
        stage: &Stage,
        options: &PlannerOptions,
        escape: char,
        checks: &mut Linter,
    ) -> Result<Base, String> {
        let image = &stage.from.image;
        let written = &stage.from.platform;
        let style = (ExpandStyle::Word, escape);
        let mut warn = |rule, message: String| checks.warn(rule, stage.line.lines, message);
        let mut used = BTreeSet::new();
        let default = self.defaults.expand(image, style, &mut used);
        if default.is_ok_and(|name| super::fully_qualified_name(&name.to_lowercase()).is_err()) {
            let message = format!(
                "Default value for ARG {image} results in empty or invalid base image name"
            );
            warn(LintRule::InvalidDefaultArgInFrom, message);
        }
        let name = self.variables.expand(image, style, &mut used)?;
        let text = self.variables.expand(written, style, &mut used)?;
        let is_known =
            |name: &str| self.variables.get(name).is_some() || self.arguments.contains_key(name);
        for name in used.iter().filter(|name| !is_known(name)) {
            self.budget.spend(suggestion_steps(name, self.variables.names()))?;
            let hint = suggestion(name, "", self.variables.names());
            warn(
                LintRule::UndefinedArgInFrom,
                format!("FROM argument '{name}' is not declared{hint}"),
            );
        }
        if name.is_empty() {
            return Err(format!("base name ({image}) should not be blank"));
        }
        if name.len().max(text.len()) > NAME_BYTES_MAX {
            return Err(format!("base name or platform is longer than {NAME_BYTES_MAX} bytes"));
        }
        if written.is_empty() {
            return Ok(Base { name, platform: options.target_platform.clone(), used });
        }
        let platform = ImagePlatform::parse(&text, &options.build_platform)
            .map_err(|problem| format!("failed to parse platform {written}: {problem}"))?;
        let is_in_name =
            stage.name.contains(&platform.os) || stage.name.contains(&platform.architecture);
        if matches!(written.as_str(), "$TARGETPLATFORM" | "${TARGETPLATFORM}") {
            let message = format!(
                "Setting platform to predefined {written} in FROM is redundant as this is the \
                 default behavior"
            );
            warn(LintRule::RedundantTargetPlatform, message);
        } else if !written.contains('$') && !is_in_name {
            let message = format!("FROM --platform flag should not use constant value {written:?}");
            warn(LintRule::FromPlatformFlagConstDisallowed, message);
        }
        Ok(Base { name, platform, used })
    }
}

fn predefined(options: &PlannerOptions, target: &str) -> Vec<(String, String)> {
    let target = if target.is_empty() { "default" } else { target };
    let mut all = vec![("TARGETSTAGE".to_owned(), target.to_owned())];
    for (side, platform) in
        [("BUILD", &options.build_platform), ("TARGET", &options.target_platform)]
    {
        let ImagePlatform { os, architecture, variant } = platform.clone();
        let values = [platform.to_string(), os, String::new(), architecture, variant];
        let names =
            ["PLATFORM", "OS", "OSVERSION", "ARCH", "VARIANT"].map(|name| format!("{side}{name}"));
        all.extend(names.into_iter().zip(values));
    }
    all
}

const NAME_BYTES_MAX: usize = 1024;
