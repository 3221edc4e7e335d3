//! Tracks the variables and the image config through a stage, and words each setting for the
//! history.
//!
//! ENV changes both the config and the variables. ARG changes only the variables.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use crate::budget::{BYTES_PER_STEP, PlanningBudget, copy_steps};
use crate::expand::{ExpandStyle, Variables};
use crate::instruction::{Instruction, InstructionKind};
use crate::lines::{self, Directives, first_word};
use crate::lint::LintRule;
use crate::setting::{CommandLine, EMPTY_VOLUME, Healthcheck, Pairs, Setting};

/// The instructions that `--change` takes.
const CHANGES: &str =
    "CMD ENTRYPOINT ENV EXPOSE HEALTHCHECK LABEL ONBUILD STOPSIGNAL USER VOLUME WORKDIR";

#[derive(Clone, Debug)]
pub(crate) struct Scope {
    /// The `config` object of the image.
    pub(crate) config: Map<String, Value>,
    pub(crate) variables: Variables,
    /// A new entrypoint drops only an inherited command.
    pub(crate) has_own_command: bool,
    /// Variables that were asked for and not set, and broken rules, until the planner takes them.
    pub(crate) undefined: BTreeSet<String>,
    pub(crate) findings: Vec<(LintRule, String)>,
    escape: char,
    expanded_bytes: usize,
    budget: PlanningBudget,
}

/// Applies the `--change` instructions of `commit` and `import` to an image's `config` object.
///
/// # Errors
/// One is malformed, or would need a build.
pub fn apply_changes(config: &mut Map<String, Value>, changes: &[String]) -> Result<(), String> {
    let mut scope = Scope::new(config.clone(), '\\', &PlanningBudget::default());
    let lines = lines::split(&changes.join("\n"), &Directives::default());
    for line in lines.map_err(|error| error.message)? {
        let word = first_word(&line.text).0;
        let rejection = format!("{word} is not a valid change command");
        if !CHANGES.split(' ').any(|keyword| keyword.eq_ignore_ascii_case(word)) {
            return Err(rejection);
        }
        match Instruction::parse(line, '\\').map_err(|error| error.message)?.command {
            InstructionKind::Setting(setting) => {
                scope.pay_for_instruction()?;
                scope.apply(&setting)?
            }
            _ => return Err(rejection),
        };
    }
    *config = scope.config;
    Ok(())
}

impl Scope {
    pub(crate) fn new(config: Map<String, Value>, escape: char, budget: &PlanningBudget) -> Self {
        let mut scope = Self {
            config,
            variables: Variables::from_entries(&[], budget),
            has_own_command: false,
            undefined: BTreeSet::new(),
            findings: Vec::new(),
            escape,
            expanded_bytes: 0,
            budget: budget.clone(),
        };
        scope.variables = Variables::from_entries(&scope.list("Env"), budget);
        scope
    }

    pub(crate) fn expand(&mut self, text: &str) -> Result<String, String> {
        self.expand_as(text, ExpandStyle::Word)
    }

    pub(crate) fn expand_as(&mut self, text: &str, style: ExpandStyle) -> Result<String, String> {
        let mut used = BTreeSet::new();
        let escape = if style == ExpandStyle::Heredoc { '\\' } else { self.escape };
        let expanded = self.variables.expand(text, (style, escape), &mut used);
        used.retain(|name| style != ExpandStyle::Display && self.variables.get(name).is_none());
        self.undefined.extend(used);
        self.charge(expanded.as_ref().map_or(0, String::len))?;
        expanded
    }

    /// Counts the text that a stage produces, since a short file can expand long values very often.
    pub(crate) fn charge(&mut self, bytes: usize) -> Result<(), String> {
        self.budget.spend(bytes / BYTES_PER_STEP)?;
        self.expanded_bytes += bytes;
        match self.expanded_bytes > EXPANDED_BYTES_MAX {
            true => Err(format!("the instructions expand to more than {EXPANDED_BYTES_MAX} bytes")),
            false => Ok(()),
        }
    }

    /// Pays for the parts of the configuration that an instruction may copy.
    pub(crate) fn pay_for_instruction(&self) -> Result<(), String> {
        let lists = ["Env", "OnBuild", "Shell"].iter().filter_map(|key| self.config.get(*key));
        let steps: usize = lists.map(|list| copy_steps(list, BYTES_PER_STEP)).sum();
        self.budget.spend(steps + self.text("User").len())
    }

    pub(crate) fn expanded_bytes(&self) -> usize {
        self.expanded_bytes
    }

    pub(crate) fn list(&self, key: &str) -> Vec<String> {
        serde_json::from_value(self.config.get(key).cloned().unwrap_or_default())
            .unwrap_or_default()
    }

    pub(crate) fn text(&self, key: &str) -> &str {
        self.config.get(key).and_then(Value::as_str).unwrap_or_default()
    }

    /// A path as seen from the working directory.
    pub(crate) fn absolute(&self, path: &str) -> String {
        self.budget.record(self.text("WorkingDir").len());
        base::path::clean(&base::path::join(&format!("/{}", self.text("WorkingDir")), path))
    }

    pub(crate) fn arguments(&self, command: &CommandLine) -> Vec<String> {
        match (command, self.list("Shell")) {
            (CommandLine::Exec(words), _) => words.clone(),
            (CommandLine::Shell(text), shell) if shell.is_empty() => {
                vec!["/bin/sh".into(), "-c".into(), text.clone()]
            }
            (CommandLine::Shell(text), shell) => [shell, vec![text.clone()]].concat(),
        }
    }

    pub(crate) fn set_env(&mut self, pairs: &[(String, String)]) -> Result<(), String> {
        let mut env = Variables::from_entries(&self.list("Env"), &self.budget);
        for (name, value) in pairs {
            env.set(name, value)?;
            self.variables.set(name, value)?;
        }
        self.set("Env", json!(env.entries()));
        Ok(())
    }

    /// Adds keys to an object of the configuration.
    pub(crate) fn extend<'a>(
        &mut self,
        key: &str,
        more: impl Iterator<Item = (&'a String, Value)>,
    ) {
        let mut all = match self.config.remove(key) {
            Some(Value::Object(all)) => all,
            _ => Map::new(),
        };
        all.extend(more.map(|(name, value)| (name.clone(), value)));
        self.set(key, all.into());
    }

    /// Returns the arguments as the history shows them.
    pub(crate) fn apply(&mut self, setting: &Setting) -> Result<String, String> {
        Ok(match setting {
            Setting::Env(all) => {
                let (pairs, shown) = self.pairs(all)?;
                self.set_env(&pairs)?;
                shown
            }
            Setting::Label(all) => {
                let (pairs, shown) = self.pairs(all)?;
                self.extend("Labels", pairs.iter().map(|(name, value)| (name, json!(value))));
                shown
            }
            Setting::Cmd(command) => {
                self.has_own_command = true;
                self.set_command("Cmd", command)
            }
            Setting::Entrypoint(command) => {
                if !self.has_own_command {
                    self.config.remove("Cmd");
                }
                self.set_command("Entrypoint", command)
            }
            Setting::Expose(words) => {
                let mut ports = BTreeSet::new();
                let expanded = self.expand(&words.join(" "))?;
                // BuildKit doesn't check this instruction for undefined variables.
                self.undefined.clear();
                for word in expanded.split_whitespace() {
                    ports.extend(self.ports(word)?);
                }
                self.add_to_set("ExposedPorts", &Vec::from_iter(ports))
            }
            Setting::Volume(paths) => {
                let paths = paths.iter().map(|path| self.expand(path.trim()));
                match paths.collect::<Result<Vec<_>, _>>()? {
                    paths if paths.contains(&String::new()) => return Err(EMPTY_VOLUME.into()),
                    paths => self.add_to_set("Volumes", &paths),
                }
            }
            Setting::User(user) => self.expand(user).map(|user| self.set_text("User", user))?,
            Setting::Workdir(path) => {
                self.expand(path).map(|path| self.set_text("WorkingDir", self.absolute(&path)))?
            }
            Setting::StopSignal(signal) => match self.expand(signal)? {
                signal if types::signal_number(&signal).is_some() => {
                    self.set_text("StopSignal", signal)
                }
                signal => return Err(format!("invalid signal: {signal}")),
            },
            Setting::Shell(words) => {
                self.set("Shell", json!(words));
                format!("[{}]", words.join(" "))
            }
            Setting::Healthcheck(check) => self.set_healthcheck(check),
            Setting::Onbuild(text) => {
                self.set("OnBuild", json!([self.list("OnBuild"), vec![text.clone()]].concat()));
                text.clone()
            }
        })
    }

    /// An empty value removes the key.
    pub(crate) fn set(&mut self, key: &str, value: Value) {
        if [json!(""), json!([]), json!({})].contains(&value) {
            self.config.remove(key);
        } else {
            self.config.insert(key.to_owned(), value);
        }
    }

    fn set_text(&mut self, key: &str, text: String) -> String {
        self.set(key, json!(text));
        text
    }

    fn add_to_set(&mut self, key: &str, names: &[String]) -> String {
        self.extend(key, names.iter().map(|name| (name, json!({}))));
        format!("[{}]", names.join(" "))
    }

    fn pairs(&mut self, all: &Pairs) -> Result<(Vec<(String, String)>, String), String> {
        let pair = |(name, value): &(String, String)| match self.expand(name)? {
            name if name.is_empty() => Err("names can not be blank".to_owned()),
            name => Ok((name, self.expand(value)?)),
        };
        let pairs = all.pairs.iter().map(pair).collect::<Result<Vec<_>, _>>()?;
        let shown: Vec<String> =
            pairs.iter().map(|(name, value)| format!("{name}={value}")).collect();
        Ok((pairs, shown.join(" ")))
    }

    fn set_command(&mut self, key: &str, command: &CommandLine) -> String {
        if matches!(command, CommandLine::Shell(_)) && self.list("Shell").is_empty() {
            let message = format!(
                "JSON arguments recommended for {} to prevent unintended behavior related to \
                 OS signals",
                key.to_uppercase()
            );
            self.findings.push((LintRule::JSONArgsRecommended, message));
        }
        let words = match command {
            CommandLine::Shell(text) if text.is_empty() => Vec::new(),
            _ => self.arguments(command),
        };
        self.set(key, json!(words));
        format!("[{}]", words.iter().map(|word| format!("{word:?}")).collect::<Vec<_>>().join(" "))
    }

    fn set_healthcheck(&mut self, Healthcheck { test, periods, retries }: &Healthcheck) -> String {
        let mut check = json!({ "Test": test });
        let mut shown = format!("Test:[{}]", test.join(" "));
        for (key, period) in
            ["Interval", "Timeout", "StartPeriod", "StartInterval"].iter().zip(periods)
        {
            shown += &format!(" {key}:{}", types::format_go_duration(*period));
            if period.0 > 0 {
                check[key] = json!(period.0.saturating_mul(1_000_000));
            }
        }
        if *retries > 0 {
            check["Retries"] = json!(retries);
        }
        self.set("Healthcheck", check);
        format!("{{{shown} Retries:{retries}}}")
    }

    fn ports(&mut self, word: &str) -> Result<Vec<String>, String> {
        let own = word.rsplit(':').next().unwrap_or_default();
        if own != word {
            let message = format!(
                "EXPOSE instruction should not define an IP address or host-port mapping, \
                 found '{word}'"
            );
            self.findings.push((LintRule::ExposeInvalidFormat, message));
        }
        let (range, written) =
            own.trim_end_matches('/').split_once('/').unwrap_or((own.trim_end_matches('/'), "tcp"));
        let protocol = written.to_lowercase();
        if !["tcp", "udp", "sctp"].contains(&protocol.as_str()) {
            return Err(format!("invalid proto: {written}"));
        }
        if protocol != written {
            let message =
                format!("Defined protocol '{word}' in EXPOSE instruction should be lowercase");
            self.findings.push((LintRule::ExposeProtoCasing, message));
        }
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        match (first.parse::<u16>(), last.parse::<u16>()) {
            (Ok(first), Ok(last)) if first <= last => {
                self.charge(usize::from(last - first) * PORT_BYTES)?;
                Ok((first..=last).map(|port| format!("{port}/{protocol}")).collect())
            }
            _ => Err(format!("invalid containerPort: {range}")),
        }
    }
}

const EXPANDED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Memory of one exposed port, about.
const PORT_BYTES: usize = 64;
