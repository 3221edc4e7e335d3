//! Build checks: warnings about a Dockerfile that works but is probably not what was meant,
//! configured with `# check=`.
//!
//! Each warning is kept once, however often the file is planned.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::{DockerfileError, LineRange};
use crate::flags::parse_bool;
use crate::lines::first_word;

/// Named as in Docker's documentation, because users write these names in `# check=skip=`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LintRule {
    ConsistentInstructionCasing,
    CopyIgnoredFile,
    DuplicateStageName,
    ExposeInvalidFormat,
    ExposeProtoCasing,
    FromAsCasing,
    FromPlatformFlagConstDisallowed,
    InvalidBaseImagePlatform,
    InvalidDefaultArgInFrom,
    InvalidDefinitionDescription,
    JSONArgsRecommended,
    LegacyKeyValueFormat,
    MaintainerDeprecated,
    MultipleInstructionsDisallowed,
    NoEmptyContinuation,
    RedundantTargetPlatform,
    ReservedStageName,
    SecretsUsedInArgOrEnv,
    StageNameCasing,
    UndefinedArgInFrom,
    UndefinedVar,
    WorkdirRelativePath,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LintWarning {
    pub lines: LineRange,
    pub rule: LintRule,
    pub message: String,
}

/// Collects the warnings for one Dockerfile.
#[derive(Clone, Debug, Default)]
pub struct Linter {
    config: LintConfig,
    /// From a `# check=` above one instruction, by its first line.
    local: BTreeMap<u32, LintConfig>,
    warnings: BTreeSet<LintWarning>,
}

#[derive(Clone, Debug, Default)]
struct LintConfig {
    skipped: BTreeSet<String>,
    experimental: BTreeSet<String>,
    is_error: bool,
}

impl LintRule {
    #[must_use]
    pub fn name(self) -> String {
        format!("{self:?}")
    }

    /// The summary in Docker's documentation.
    #[must_use]
    pub const fn description(self) -> &'static str {
        match self {
            Self::ConsistentInstructionCasing => {
                "All commands within the Dockerfile should use the same casing (either upper or \
                 lower)"
            }
            Self::CopyIgnoredFile => "Attempting to Copy file that is excluded by .dockerignore",
            Self::DuplicateStageName => "Stage names should be unique",
            Self::ExposeInvalidFormat => {
                "IP address and host-port mapping should not be used in EXPOSE instruction. This \
                 will become an error in a future release"
            }
            Self::ExposeProtoCasing => "Protocol in EXPOSE instruction should be lowercase",
            Self::FromAsCasing => "The 'as' keyword should match the case of the 'from' keyword",
            Self::FromPlatformFlagConstDisallowed => {
                "FROM --platform flag should not use a constant value"
            }
            Self::InvalidBaseImagePlatform => {
                "Base image platform does not match expected target platform"
            }
            Self::InvalidDefaultArgInFrom => {
                "Default value for global ARG results in an empty or invalid base image name"
            }
            Self::InvalidDefinitionDescription => {
                "Comment for build stage or argument should follow the format: `# <arg/stage \
                 name> <description>`. If this is not intended to be a description comment, add \
                 an empty line or comment between the instruction and the comment."
            }
            Self::JSONArgsRecommended => {
                "JSON arguments recommended for ENTRYPOINT/CMD to prevent unintended behavior \
                 related to OS signals"
            }
            Self::LegacyKeyValueFormat => {
                "Legacy key/value format with whitespace separator should not be used"
            }
            Self::MaintainerDeprecated => {
                "The MAINTAINER instruction is deprecated, use a label instead to define an image \
                 author"
            }
            Self::MultipleInstructionsDisallowed => {
                "Multiple instructions of the same type should not be used in the same stage"
            }
            Self::NoEmptyContinuation => {
                "Empty continuation lines will become errors in a future release"
            }
            Self::RedundantTargetPlatform => {
                "Setting platform to predefined $TARGETPLATFORM in FROM is redundant as this is \
                 the default behavior"
            }
            Self::ReservedStageName => "Reserved words should not be used as stage names",
            Self::SecretsUsedInArgOrEnv => {
                "Sensitive data should not be used in the ARG or ENV commands"
            }
            Self::StageNameCasing => "Stage names should be lowercase",
            Self::UndefinedArgInFrom => "FROM command must use declared ARGs",
            Self::UndefinedVar => "Variables should be defined before their use",
            Self::WorkdirRelativePath => {
                "Relative workdir without an absolute workdir declared within the build can have \
                 unexpected results if the base image changes"
            }
        }
    }

    #[must_use]
    pub fn url(self) -> String {
        let name = self.name().replace("JSON", "Json");
        let part =
            |c: char| c.is_uppercase().then_some('-').into_iter().chain([c.to_ascii_lowercase()]);
        let slug: String = name.chars().flat_map(part).skip(1).collect();
        format!("https://docs.docker.com/go/dockerfile/rule/{slug}/")
    }
}

impl std::fmt::Display for LintWarning {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {} (line {})", self.rule.name(), self.message, self.lines.first)
    }
}

impl Linter {
    /// In the order of their lines.
    pub fn warnings(&self) -> impl Iterator<Item = &LintWarning> {
        self.warnings.iter()
    }

    /// Fails if there are warnings and the file sets `error=true`.
    pub fn verdict(&self) -> Result<(), DockerfileError> {
        let rules: BTreeSet<String> = self.warnings().map(|warning| warning.rule.name()).collect();
        if !self.config.is_error || rules.is_empty() {
            return Ok(());
        }
        Err(format!("lint violation found for rules: {}", Vec::from_iter(rules).join(", ")).into())
    }

    pub(crate) fn configure(&mut self, text: &str) -> Result<(), String> {
        self.config = LintConfig::parse(text)?;
        Ok(())
    }

    pub(crate) fn configure_line(&mut self, lines: LineRange, text: &str) {
        // A comment that only looks like one is no reason to fail.
        self.local.extend(LintConfig::parse(text).map(|config| (lines.first, config)));
    }

    pub(crate) fn warn(&mut self, rule: LintRule, lines: LineRange, message: impl Into<String>) {
        let names = |list: &BTreeSet<String>| list.contains("all") || list.contains(&rule.name());
        let mut configs = self.local.get(&lines.first).into_iter().chain([&self.config]);
        let is_on = match rule {
            LintRule::InvalidDefinitionDescription => {
                configs.any(|config| names(&config.experimental))
            }
            _ => !configs.any(|config| names(&config.skipped)),
        };
        if is_on && !self.is_full() {
            self.warnings.insert(LintWarning { lines, rule, message: message.into() });
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.warnings.len() >= WARNINGS_MAX
    }

    pub(crate) fn check_secret_name(&mut self, keyword: &str, name: &str, lines: LineRange) {
        let lower = name.to_lowercase();
        let has =
            |words: &str| lower.split('_').any(|part| words.split(' ').any(|word| word == part));
        if has(SECRET_WORDS) && !has("public file version") {
            let message = format!(
                "Do not use ARG or ENV instructions for sensitive data ({keyword} {name:?})"
            );
            self.warn(LintRule::SecretsUsedInArgOrEnv, lines, message);
        }
    }
}

impl LintConfig {
    fn parse(text: &str) -> Result<Self, String> {
        let mut config = Self::default();
        // A reason may follow the options.
        let text = text.split(['/', '#']).next().unwrap_or_default();
        for part in text.split(';').map(str::trim).filter(|part| !part.is_empty()) {
            let wrong =
                || format!("invalid check option {part:?}: use skip=, experimental= or error=true");
            let (key, value) = part.split_once('=').ok_or_else(wrong)?;
            let list = value.split(',').map(|name| first_word(name.trim()).0.to_owned());
            match key.trim() {
                "skip" => config.skipped.extend(list),
                "experimental" => config.experimental.extend(list),
                "error" => config.is_error = parse_bool(value.trim()).ok_or_else(wrong)?,
                _ => return Err(wrong()),
            }
        }
        Ok(config)
    }
}

const SECRET_WORDS: &str =
    "apikey auth credential credentials key password pword passwd secret token";
const WARNINGS_MAX: usize = 200;
