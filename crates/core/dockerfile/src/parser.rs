//! Parses a whole Dockerfile into stages, and runs the checks that need only its text. A parsed
//! file has at least one stage.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::{DockerfileError, LineRange};
use crate::instruction::{FromArgs, Instruction, InstructionKind};
use crate::lines::{self, Directives, LogicalLine, first_word};
use crate::lint::{LintRule, Linter};

pub const FILE_BYTES_MAX: usize = 4 * 1024 * 1024;

#[derive(Clone, Debug)]
pub struct Dockerfile {
    pub(crate) escape: char,
    /// The ARGs before the first FROM.
    pub(crate) globals: Vec<Instruction>,
    pub(crate) stages: Vec<Stage>,
}

#[derive(Clone, Debug)]
pub(crate) struct Stage {
    /// In lower case; empty without `AS`.
    pub(crate) name: String,
    pub(crate) from: FromArgs,
    pub(crate) line: LogicalLine,
    pub(crate) instructions: Vec<Instruction>,
}

impl Dockerfile {
    /// `args` are the build arguments, two of which replace directives.
    ///
    /// # Errors
    /// The first one in the text.
    pub fn parse(
        text: &str,
        args: &BTreeMap<String, String>,
        checks: &mut Linter,
    ) -> Result<Self, DockerfileError> {
        if text.is_empty() {
            return Err("the Dockerfile cannot be empty".into());
        }
        if text.len() > FILE_BYTES_MAX {
            return Err(format!("the Dockerfile is larger than {FILE_BYTES_MAX} bytes").into());
        }
        let directives = Directives::parse(text)?;
        let chosen = |arg: &str, name| {
            args.get(arg).map(|value| (value.as_str(), LineRange::one(0))).or(directives.get(name))
        };
        if let Some((frontend, lines)) = chosen("BUILDKIT_SYNTAX", "syntax") {
            check_frontend(frontend).map_err(|problem| lines.error(problem))?;
        }
        if let Some((config, lines)) = chosen("BUILDKIT_DOCKERFILE_CHECK", "check") {
            checks.configure(config).map_err(|problem| lines.error(problem))?;
        }
        let lines = lines::split(text, &directives)?;
        if lines.is_empty() {
            return Err(
                LineRange::one(text.lines().count() as u32).error("file with no instructions")
            );
        }
        let escape = directives.escape();
        let mut all = Vec::new();
        // Each is checked at once, so that the warnings above a syntax error are reported too.
        for line in lines {
            let instruction = Instruction::parse(line, escape)?;
            check_instruction(&instruction, checks);
            all.push(instruction);
        }
        check_casing(&all, checks);
        let file = Self::assemble(all, escape)?;
        file.check_names(checks);
        Ok(file)
    }

    fn assemble(all: Vec<Instruction>, escape: char) -> Result<Self, DockerfileError> {
        let mut globals = Vec::new();
        let mut stages = Vec::<Stage>::new();
        for instruction in all {
            match (&instruction.command, stages.last_mut()) {
                (InstructionKind::From(from), _) => stages.push(Stage {
                    name: from
                        .alias
                        .as_ref()
                        .map(|(_, name)| name.to_lowercase())
                        .unwrap_or_default(),
                    from: from.clone(),
                    line: instruction.line,
                    instructions: Vec::new(),
                }),
                (_, Some(stage)) => stage.instructions.push(instruction),
                (InstructionKind::Arg(_), None) => globals.push(instruction),
                _ => return Err(instruction.line.lines.error("no build stage in current context")),
            }
        }
        if stages.is_empty() {
            return Err("dockerfile contains no stages to build".into());
        }
        for instruction in stages.iter().flat_map(|stage| &stage.instructions) {
            let InstructionKind::Copy(copy) = &instruction.command else { continue };
            if copy.from.contains('$') {
                return Err(
                    "variable expansion is not supported for --from, define a new stage with \
                            FROM using ARG from global scope as a workaround"
                        .into(),
                );
            }
            if copy.from.parse().is_ok_and(|number: usize| number >= stages.len()) {
                return Err(format!("invalid stage index {}", copy.from).into());
            }
        }
        Ok(Self { escape, globals, stages })
    }

    /// The names of all ARG instructions, in any stage.
    pub(crate) fn declared_args(&self) -> BTreeSet<&str> {
        let all = self.stages.iter().flat_map(|stage| &stage.instructions).chain(&self.globals);
        let args = all.flat_map(|instruction| match &instruction.command {
            InstructionKind::Arg(args) => args.as_slice(),
            _ => &[],
        });
        args.map(|(name, _)| name.as_str()).collect()
    }

    fn check_names(&self, checks: &mut Linter) {
        let mut seen = BTreeSet::new();
        for Stage { name, line, .. } in self.stages.iter().filter(|stage| !stage.name.is_empty()) {
            if name == "context" || name == "scratch" {
                let message =
                    format!("Stage name should not use the same name as reserved stage {name:?}");
                checks.warn(LintRule::ReservedStageName, line.lines, message);
            }
            if !seen.insert(name) {
                let message =
                    format!("Duplicate stage name {name:?}, stage names should be unique");
                checks.warn(LintRule::DuplicateStageName, line.lines, message);
            }
        }
    }
}

/// This parser stands in for Docker's own frontend, also when it is named through a mirror.
fn check_frontend(name: &str) -> Result<(), String> {
    let path = types::ImageName::parse(first_word(name).0).map(|name| format!("/{}", name.path));
    let is_dockers =
        |path: String| path.trim_end_matches("-upstream").ends_with("/docker/dockerfile");
    if name == "dockerfile.v0" || path.is_ok_and(is_dockers) {
        return Ok(());
    }
    Err(format!("Shoal uses its built-in Dockerfile frontend; # syntax={name} is not supported"))
}

/// The comment above an instruction that begins with `name`, without it.
pub(crate) fn description<'a>(line: &'a LogicalLine, name: &str) -> &'a str {
    let mut all = line.comments.iter().map(|comment| first_word(comment));
    all.find(|(first, _)| *first == name).map_or("", |(_, rest)| rest)
}

/// The most steps that [`description`] takes.
pub(crate) fn description_steps(line: &LogicalLine) -> usize {
    line.comments.iter().map(|comment| 1 + comment.len()).sum()
}

fn check_instruction(Instruction { keyword, command, line }: &Instruction, checks: &mut Linter) {
    for config in line.comments.iter().filter_map(|comment| comment.strip_prefix("check=")) {
        checks.configure_line(line.lines, config);
    }
    if line.has_empty_continuation {
        checks.warn(
            LintRule::NoEmptyContinuation,
            LineRange::one(line.lines.last),
            "Empty continuation line",
        );
    }
    let mut warn = |rule, message: String| checks.warn(rule, line.lines, message);
    let mut defined = Vec::new();
    match command {
        InstructionKind::From(FromArgs { alias: Some((word, name)), .. }) => {
            defined.push(name);
            if *name != name.to_lowercase() {
                warn(LintRule::StageNameCasing, format!("Stage name '{name}' should be lowercase"));
            }
            let from = first_word(&line.text).0;
            if from == "FROM" && word != "AS" || from == "from" && word != "as" {
                warn(
                    LintRule::FromAsCasing,
                    format!("'{word}' and '{from}' keywords' casing do not match"),
                );
            }
        }
        InstructionKind::Arg(args) => defined.extend(args.iter().map(|(name, _)| name)),
        InstructionKind::Maintainer(_) => warn(
            LintRule::MaintainerDeprecated,
            "Maintainer instruction is deprecated in favor of using label".into(),
        ),
        _ => {}
    }
    if let (Some(name), Some(comment)) = (defined.first(), line.comments.last())
        && let (subject, _) = first_word(comment)
        && !defined.iter().any(|name| *name == subject)
    {
        let message =
            format!("Comment for {keyword} should follow the format: `# {name} <description>`");
        warn(LintRule::InvalidDefinitionDescription, message);
    }
}

fn check_casing(all: &[Instruction], checks: &mut Linter) {
    let words = all.iter().map(|item| (first_word(&item.line.text).0, item.line.lines));
    let count =
        |cased: fn(&str) -> String| words.clone().filter(|(word, _)| cased(word) == *word).count();
    let (case, cased): (_, fn(&str) -> String) =
        match count(str::to_lowercase) > count(str::to_uppercase) {
            true => ("lowercase", str::to_lowercase),
            false => ("uppercase", str::to_uppercase),
        };
    for (word, lines) in words.filter(|(word, _)| cased(word) != *word) {
        let message =
            format!("Command '{word}' should match the case of the command majority ({case})");
        checks.warn(LintRule::ConsistentInstructionCasing, lines, message);
    }
}
