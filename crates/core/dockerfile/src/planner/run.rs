//! Plans RUN: its command line, environment and mounts.
//!
//! Proxy arguments that no ARG declares stay out of the cache key and the history.

use super::copy::file_name;
use super::{Planner, StageState};
use crate::ImagePlatform;
use crate::error::DockerfileError;
use crate::flags::parse_bool;
use crate::instruction::RunArgs;
use crate::lines::{Heredoc, LogicalLine, join_heredoc_words, with_heredocs};
use crate::plan::{Change, Mount, MountKind, Run, Work};
use crate::setting::CommandLine;

impl Planner<'_> {
    /// Returns the arguments for the history, too.
    pub(super) fn run(
        &mut self,
        state: &mut StageState,
        line: &LogicalLine,
        args: &RunArgs,
    ) -> Result<(String, Change), DockerfileError> {
        let platform = ImagePlatform::from_image_config(&state.image);
        let own = &self.options.build_platform;
        let mut runnable = self.options.foreign_platforms.iter().chain([own]);
        if !runnable.any(|runnable| platform.matches_ignoring_variant(runnable)) {
            return Err(format!(
                "this node is {own} and cannot run {platform} binaries: install an emulator such \
                 as qemu-user-static, build on a node with that platform, or use FROM \
                 --platform=$BUILDPLATFORM"
            )
            .into());
        }
        let mut mounts = self.mounts(state, line, args)?;
        let command = self.script(line, &args.command, &mut mounts);
        let scope = &state.scope;
        let given = &self.options.args;
        let run = Run {
            args: scope.arguments(&command),
            env: scope.variables.entries(),
            proxy_env: given.iter().flat_map(|(name, value)| proxy_entries(name, value)).collect(),
            workdir: scope.absolute("."),
            user: scope.text("User").to_owned(),
            hostname: given
                .get("BUILDKIT_SANDBOX_HOSTNAME")
                .map_or("buildkitsandbox", String::as_str)
                .to_owned(),
            mounts,
            network: match args.network.as_str() {
                "" | "default" => self.options.network.clone(),
                own => own.to_owned(),
            },
            insecure: args.insecure,
            devices: args
                .devices
                .iter()
                .map(|text| parse_device(text))
                .collect::<Result<_, _>>()?,
        };
        if run.args.is_empty() {
            return Err("RUN has no command: name a program in the list".into());
        }
        let mut shown =
            Vec::from_iter((!state.args.is_empty()).then(|| format!("|{}", state.args.len())));
        for name in &state.args {
            let entry = format!("{name}={}", state.scope.variables.get(name).unwrap_or_default());
            state.scope.charge(entry.len())?;
            shown.push(entry);
        }
        state.scope.charge(run.env.iter().map(String::len).sum())?;
        Ok(([shown, run.args.clone()].concat().join(" "), Change::Run(run)))
    }

    fn mounts(
        &mut self,
        state: &mut StageState,
        line: &LogicalLine,
        args: &RunArgs,
    ) -> Result<Vec<Mount>, DockerfileError> {
        let mut mounts = Vec::new();
        let mut agents = 0;
        for spec in &args.mounts {
            let options = spec.expand(&mut state.scope)?;
            let step =
                options.has_source().then(|| self.source(options.get("from"), state, line.lines));
            let source = step.transpose()?.map(|step| self.select(step, options.get("source")));
            let mut mount = options.resolve(&state.scope, source, agents)?;
            match (&mut mount.kind, self.options.args.get("BUILDKIT_CACHE_MOUNT_NS")) {
                (MountKind::Cache { id, .. }, Some(namespace)) => *id = format!("{namespace}/{id}"),
                (MountKind::Ssh { .. }, _) => agents += 1,
                _ => {}
            }
            mounts.push(mount);
        }
        Ok(mounts)
    }

    /// A heredoc alone is the script; with `#!` it is a program. Other heredocs are the shell's.
    fn script(
        &mut self,
        line: &LogicalLine,
        command: &CommandLine,
        mounts: &mut Vec<Mount>,
    ) -> CommandLine {
        let CommandLine::Shell(text) = command else { return command.clone() };
        let is_alone = join_heredoc_words(text.split_whitespace()).len() == 1
            && Heredoc::opened_by(text).is_some();
        CommandLine::Shell(match &line.heredocs[..] {
            [heredoc] if is_alone && heredoc.body().starts_with("#!") => {
                let name = file_name(&heredoc.name);
                let path = format!("{SCRIPTS}/{name}");
                let work = Work::Inline { name, content: heredoc.body(), mode: 0o755 };
                let step = self.add(String::new(), Some(line.lines), work);
                let kind = MountKind::Bind(self.select(step, "/"));
                mounts.push(Mount { target: SCRIPTS.into(), read_only: true, kind });
                path
            }
            [heredoc] if is_alone => heredoc.body(),
            all => with_heredocs(text, all),
        })
    }
}

/// Programs read either spelling.
pub(super) fn proxy_entries(name: &str, value: &str) -> Vec<String> {
    let names = [name.to_uppercase(), name.to_lowercase()];
    match names[1].strip_suffix("_proxy") {
        Some("http" | "https" | "ftp" | "no" | "all") => {
            names.map(|name| format!("{name}={value}")).to_vec()
        }
        _ => Vec::new(),
    }
}

/// `NAME[,required]`; a CDI name holds a `=` of its own.
fn parse_device(text: &str) -> Result<(String, bool), String> {
    let mut name = None;
    let mut required = false;
    let wrong = || format!("invalid device {text:?}: use vendor.com/class=name[,required]");
    for field in text.split(',') {
        match field.split_once('=').unwrap_or((field, "true")) {
            ("required", value) => required = parse_bool(value).ok_or_else(wrong)?,
            _ if name.is_some() => return Err(wrong()),
            _ => name = Some(field.strip_prefix("name=").unwrap_or(field)),
        }
    }
    Ok((name.filter(|name| !name.is_empty()).ok_or_else(wrong)?.to_owned(), required))
}

const SCRIPTS: &str = "/dev/pipes";
