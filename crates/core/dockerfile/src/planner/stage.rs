//! Plans one stage, instruction by instruction, including inherited settings, ONBUILD, ARG and the
//! history.
//!
//! Each layer has one history entry, in the same order.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{Planner, ResolvedSource, SCRATCH, StageSelection};
use crate::ImagePlatform;
use crate::budget::{BYTES_PER_STEP, ITEM_STEPS, copy_steps};
use crate::error::{DockerfileError, LineRange, suggestion, suggestion_steps};
use crate::expand::{ExpandStyle, Variables};
use crate::instruction::{Instruction, InstructionKind};
use crate::lines::first_word;
use crate::lint::LintRule;
use crate::parser::{description, description_steps};
use crate::plan::{BuildArg, Change, Copy, HistoryEntry, StepNumber, Work};
use crate::remote::redacted;
use crate::scope::Scope;
use crate::setting::Setting;

#[derive(Clone)]
pub(super) struct StageState {
    pub(super) number: usize,
    pub(super) step: StepNumber,
    pub(super) scope: Scope,
    /// The configuration around `scope.config`.
    pub(super) image: Value,
    pub(super) history: Vec<HistoryEntry>,
    /// Names of its ARGs, those of the stages below included.
    pub(super) args: Vec<String>,
    has_workdir: bool,
    /// Its own steps, which get numbers.
    steps: Vec<StepNumber>,
    /// The last CMD, ENTRYPOINT and HEALTHCHECK.
    singles: BTreeMap<String, LineRange>,
}

impl Planner<'_> {
    pub(super) fn stage(&mut self, number: usize) -> Result<StageState, DockerfileError> {
        if let Some(done) = self.done.get(&number) {
            return Ok(done.clone());
        }
        let stage = &self.file.stages[number];
        let lines = self.file.stages[number].line.lines;
        let weight =
            |item: &StageState| item.scope.expanded_bytes() + item.history.len() * ENTRY_BYTES;
        if self.open.len() >= DEPTH_MAX
            || self.done.values().map(weight).sum::<usize>() > PLAN_BYTES_MAX
        {
            return Err(lines.error(format!(
                "stages depend on each other more than {DEPTH_MAX} deep, or expand to more than \
                 {PLAN_BYTES_MAX} bytes"
            )));
        }
        self.open.insert(number, lines);
        let mut state = self.begin(number).map_err(|error| error.at(lines))?;
        // The stage has searched the others, and keeps a copy of the configuration it inherits.
        let inherited: usize = state.scope.config.values().map(|item| copy_steps(item, 1)).sum();
        let lists = self.done.len() + self.globals.arguments.len() + state.args.len() * ITEM_STEPS;
        let steps = number + lists + inherited + copy_steps(&state.image, 1);
        self.budget.spend(steps).map_err(|problem| lines.error(problem))?;
        if self.named_context(&stage.name).is_none() {
            self.plan.instructions.push((redacted(&stage.line.text), Some(state.step)));
            for instruction in
                take_triggers(&mut state.scope, lines)?.iter().chain(&stage.instructions)
            {
                self.instruction(&mut state, instruction)?;
            }
        }
        self.number_steps(&state);
        self.open.remove(&number);
        self.done.insert(number, state.clone());
        Ok(state)
    }

    fn begin(&mut self, number: usize) -> Result<StageState, DockerfileError> {
        let stage = &self.file.stages[number];
        let base = self.globals.bases[number].clone();
        let used = self.globals.arguments.iter().filter(|(name, _)| base.used.contains(*name));
        self.plan.arguments.extend(used.map(|(name, argument)| (name.clone(), argument.clone())));
        let is_replaced = self.named_context(&stage.name).is_some();
        let base_name = base.name.to_lowercase();
        let parent = self.file.stages[..number].iter().rposition(|other| other.name == base_name);
        let (steps, singles) = Default::default();
        if let Some(parent) = parent.filter(|_| !is_replaced) {
            let mut state = StageState { number, steps, singles, ..self.stage(parent)? };
            state.scope.has_own_command = false;
            return Ok(state);
        }
        let name = if is_replaced { &stage.name } else { &base.name };
        let ResolvedSource { step, image } = self.origin(name, &base.platform, stage.line.lines)?;
        let image = image.unwrap_or_else(|| empty_image(&base.platform));
        let mut scope = Scope::new(
            image["config"].as_object().cloned().unwrap_or_default(),
            self.file.escape,
            self.budget,
        );
        if scope.variables.get("PATH").is_none() {
            scope.set_env(&[("PATH".into(), DEFAULT_PATH.into())])?;
        }
        let (history, args) = Default::default();
        let mut state = StageState {
            number,
            step,
            scope,
            image,
            history,
            args,
            has_workdir: false,
            steps,
            singles,
        };
        match self.plan.steps[step].work {
            Work::Image { .. } => state.steps.push(step),
            Work::Context { .. } => {
                let copy = Copy {
                    sources: vec![self.select(step, "/")],
                    destination: "/".into(),
                    ..Copy::default()
                };
                state.step = SCRATCH;
                self.layer(
                    &mut state,
                    format!("FROM {name}"),
                    stage.line.lines,
                    Change::Copy(copy),
                );
                state
                    .history
                    .push(HistoryEntry { created_by: format!("FROM {name}"), has_layer: true });
            }
            _ => {}
        }
        Ok(state)
    }

    fn instruction(
        &mut self,
        state: &mut StageState,
        instruction: &Instruction,
    ) -> Result<(), DockerfileError> {
        let Instruction { keyword, command, line } = instruction;
        self.open.insert(state.number, line.lines);
        let known: Vec<String> = state.scope.variables.names().map(str::to_owned).collect();
        let name_bytes = self.file.stages[state.number].name.len();
        let known_steps: usize =
            known.iter().map(|name| ITEM_STEPS + name.len() / BYTES_PER_STEP).sum();
        self.budget.record(line.text.len() + name_bytes + known_steps);
        state.scope.pay_for_instruction().map_err(|problem| line.lines.error(problem))?;
        let outcome = match command {
            InstructionKind::From(_) => Err("FROM isn't allowed as an ONBUILD trigger".into()),
            InstructionKind::Arg(args) => {
                self.args(state, instruction, args).map(|shown| (shown, None))
            }
            InstructionKind::Maintainer(name) => {
                state.image["author"] = json!(name);
                Ok((name.clone(), None))
            }
            InstructionKind::Setting(setting) => self.setting(state, instruction, setting),
            InstructionKind::Copy(args) => self.copy(state, instruction, args).map(marked),
            InstructionKind::Run(args) => self.run(state, line, args).map(marked),
        };
        self.report(state, &known, line.lines);
        let (shown, change) = outcome.map_err(|error| error.at(line.lines))?;
        let has_layer = change.is_some();
        if let Some(change) = change {
            let rest = first_word(&line.text).1;
            let text = state
                .scope
                .expand_as(rest, ExpandStyle::Display)
                .unwrap_or_else(|_| rest.to_owned());
            self.layer(state, format!("{keyword} {}", redacted(&text)), line.lines, change);
        }
        if keyword != "ONBUILD" {
            state.scope.charge(shown.len()).map_err(|problem| line.lines.error(problem))?;
            state
                .history
                .push(HistoryEntry { created_by: format!("{keyword} {shown}"), has_layer });
        }
        self.plan.instructions.push((redacted(&line.text), has_layer.then_some(state.step)));
        Ok(())
    }

    fn layer(&mut self, state: &mut StageState, name: String, lines: LineRange, change: Change) {
        state.step = self.add(name, Some(lines), Work::Layer { base: state.step, change });
        state.steps.push(state.step);
        self.plan.steps[state.step].no_cache = match &self.options.no_cache {
            StageSelection::None => false,
            StageSelection::Named(names) => {
                names.iter().any(|name| name.to_lowercase() == self.label(state.number))
            }
            StageSelection::All => true,
        };
    }

    /// Takes the scope's findings; `known` are the variables from before the instruction.
    fn report(&mut self, state: &mut StageState, known: &[String], lines: LineRange) {
        for name in std::mem::take(&mut state.scope.undefined) {
            if self.checks.is_full() || self.budget.spend(state.args.len()).is_err() {
                break;
            }
            if !state.args.contains(&name) {
                self.budget.record(suggestion_steps(&name, known.iter().map(String::as_str)));
                let hint = suggestion(&name, "$", known.iter().map(String::as_str));
                self.checks.warn(
                    LintRule::UndefinedVar,
                    lines,
                    format!("Usage of undefined variable '${name}'{hint}"),
                );
            }
        }
        for (rule, message) in state.scope.findings.drain(..) {
            self.checks.warn(rule, lines, message);
        }
    }

    fn args(
        &mut self,
        state: &mut StageState,
        Instruction { line, .. }: &Instruction,
        args: &[(String, Option<String>)],
    ) -> Result<String, DockerfileError> {
        let env = if self.options.is_legacy { state.scope.list("Env") } else { Vec::new() };
        let env = Variables::from_entries(&env, self.budget);

        let mut shown = Vec::new();
        for (name, default) in args {
            self.budget.spend(ITEM_STEPS + description_steps(line))?;
            self.checks.check_secret_name("ARG", name, line.lines);
            let value = match (self.options.args.get(name), default) {
                (Some(given), _) => Some(given.clone()),
                (None, Some(default)) => Some(state.scope.expand(default)?),
                (None, None) => self.globals.variables.get(name).map(str::to_owned),
            };
            if let Some(value) = &value {
                state.scope.charge(value.len())?;
                state.scope.variables.set(name, env.get(name).unwrap_or(value))?;
            }
            shown.push(
                value.as_ref().map_or_else(|| name.clone(), |value| format!("{name}={value}")),
            );
            state.args.push(name.clone());
            let global = self.globals.arguments.get(name).filter(|_| default.is_none()).cloned();
            let value = value.unwrap_or_default();
            let description = description(line, name).to_owned();
            let own = BuildArg { value, description, lines: line.lines };
            self.plan.arguments.entry(name.clone()).or_insert(global.unwrap_or(own));
        }
        Ok(shown.join(" "))
    }

    fn setting(
        &mut self,
        state: &mut StageState,
        Instruction { keyword, line, .. }: &Instruction,
        setting: &Setting,
    ) -> Result<(String, Option<Change>), DockerfileError> {
        let is_single =
            matches!(setting, Setting::Cmd(_) | Setting::Entrypoint(_) | Setting::Healthcheck(_));
        if is_single && let Some(earlier) = state.singles.insert(keyword.clone(), line.lines) {
            let message = format!(
                "Multiple {keyword} instructions should not be used in the same stage because only \
                 the last one will be used"
            );
            self.checks.warn(LintRule::MultipleInstructionsDisallowed, earlier, message);
        }
        if matches!(setting, Setting::Env(all) | Setting::Label(all) if all.is_legacy) {
            let message = format!(
                "\"{keyword} key=value\" should be used instead of legacy \"{keyword} key \
                 value\" format"
            );
            self.checks.warn(LintRule::LegacyKeyValueFormat, line.lines, message);
        }

        let shown = state.scope.apply(setting)?;
        match setting {
            Setting::Env(all) => {
                all.pairs
                    .iter()
                    .for_each(|(name, _)| self.checks.check_secret_name("ENV", name, line.lines));
            }
            Setting::Cmd(_) => state.scope.set("ArgsEscaped", json!(true)),
            Setting::Volume(paths) if self.options.is_legacy => {
                let mut absolute = Vec::new();
                for path in paths {
                    let path = state.scope.expand(path.trim())?;
                    absolute.push(base::path::clean(&format!("/{path}")));
                }
                return Ok((shown, Some(Change::MakeVolumes { paths: absolute })));
            }
            Setting::Workdir(path) => {
                let path = state.scope.expand(path)?;
                if !std::mem::replace(&mut state.has_workdir, true) && !path.starts_with('/') {
                    let message = format!(
                        "Relative workdir {path:?} can have unexpected results if the base \
                         image changes"
                    );
                    self.checks.warn(LintRule::WorkdirRelativePath, line.lines, message);
                }
                let change = Change::MakeDir {
                    path: shown.clone(),
                    user: state.scope.text("User").to_owned(),
                    epoch: self.plan.epoch,
                };
                return Ok((shown.clone(), (shown != "/").then_some(change)));
            }
            _ => {}
        }
        Ok((shown, None))
    }

    fn number_steps(&mut self, state: &StageState) {
        let label =
            if self.file.stages.len() > 1 { self.label(state.number) + " " } else { String::new() };
        let total = state.steps.len().to_string();
        for (count, step) in (1..).zip(&state.steps) {
            let name = &mut self.plan.steps[*step].name;
            // An image is named for the first stage that begins with it.
            if !name.starts_with('[') {
                *name = format!("[{label}{count:width$}/{total}] {name}", width = total.len());
            }
        }
    }
}

fn marked((shown, change): (String, Change)) -> (String, Option<Change>) {
    (shown + " # buildkit", Some(change))
}

/// Takes the base image's ONBUILD instructions, and attributes them to the FROM line.
fn take_triggers(scope: &mut Scope, lines: LineRange) -> Result<Vec<Instruction>, DockerfileError> {
    let all = Instruction::parse_all(&scope.list("OnBuild").join("\n"));
    let mut all =
        all.map_err(|error| lines.error(format!("ONBUILD in the base image: {error}")))?;
    all.iter_mut().for_each(|trigger| trigger.line.lines = lines);
    scope.config.remove("OnBuild");
    Ok(all)
}

fn empty_image(platform: &ImagePlatform) -> Value {
    let mut image = json!({ "config": { "WorkingDir": "/" } });
    platform.write_to(&mut image);
    image
}

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Planning is recursive.
const DEPTH_MAX: usize = 64;
const PLAN_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Memory of an entry of the history besides its text, about.
const ENTRY_BYTES: usize = 64;
