//! Build checks: warnings about a Dockerfile that works but is probably not what was meant,
//! configured with `# check=`.
//!
//! Each warning is kept once, however often the file is planned.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::{DockerfileError, LineRange};
use crate::flags::parse_bool;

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
        for part in text.split(';').map(str::trim).filter(|part| !part.is_empty()) {
            let wrong =
                || format!("invalid check option {part:?}: use skip=, experimental= or error=true");
            let (key, value) = part.split_once('=').ok_or_else(wrong)?;
            let list = value.split(',').map(|name| name.trim().to_owned());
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
