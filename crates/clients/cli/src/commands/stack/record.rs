//! Stores a deploy's files, inputs and expiry in the cluster, and reads them back.

use std::path::Path;

use compose::{PROFILES_VARIABLE, Project, ReusableInputs};
use docker_api::object::{Stack, StackDeployRequest, StackFiles};
use docker_api::percent_encode;
use http::Method;
use types::RedactedString;
use types::stack::{SOURCE_BYTES_MAX, SourceFile, StackInputs, StackSource, VariableField};

use crate::client::Daemon;
use crate::commands::print;
use crate::compose_files::{is_file, process_environment, read_file};
use crate::error::CliError;
use crate::output::board::ProgressBoard;
use crate::output::printable;

#[derive(clap::Args, Debug)]
pub(super) struct RecordOptions {
    /// Remove the stack this long after its last deploy, such as 3d; `off` cancels that
    #[arg(long, value_name = "DURATION", value_parser = parse_expiry)]
    expires: Option<u64>,
    /// Also delete the stack's volumes when it expires, except external and shared ones
    #[arg(long, requires = "expires")]
    expire_volumes: bool,
    /// Change nothing unless the stack is still at this version, from `stack config --json`
    #[arg(long, value_name = "N")]
    if_version: Option<u64>,
}

fn parse_expiry(text: &str) -> Result<u64, String> {
    match types::parse_duration(text) {
        _ if matches!(text, "never" | types::OFF) => Ok(0),
        Ok(lifetime) if lifetime.0 >= 1_000 => Ok(lifetime.0),
        _ => Err("use a duration of at least 1s, such as 12h or 3d, or off".to_owned()),
    }
}

pub(super) fn path(stack: &str, rest: &str) -> String {
    format!("/shoal/stacks/{}{rest}", percent_encode(stack))
}

/// Returns `None` if the record doesn't exist.
fn optional<T>(result: Result<T, CliError>) -> Result<Option<T>, CliError> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        other => other.map(Some),
    }
}

/// A token that may change only some of the stack's services can't read its record.
pub(super) fn readable<T>(result: Result<T, CliError>) -> Result<Option<T>, CliError> {
    match result {
        Err(error) if error.is_not_found() || error.is_forbidden() => Ok(None),
        other => other.map(Some),
    }
}

impl RecordOptions {
    /// `true` if the deploy is to give the stack an expiry.
    pub(super) fn sets_expiry(&self) -> bool {
        self.expires.is_some_and(|lifetime| lifetime > 0)
    }
}

pub(super) fn request(
    project: &Project,
    fields: &[VariableField],
    options: &RecordOptions,
) -> StackDeployRequest {
    let mut source = source_of(project);
    let inputs =
        Some(inputs_of(project, fields)).filter(|it| source.size() + it.size() <= SOURCE_BYTES_MAX);
    if source.size() > SOURCE_BYTES_MAX {
        source = StackSource::default();
    }

    StackDeployRequest {
        source,
        inputs,
        if_version: options.if_version,
        lifetime_ms: options.expires,
        removes_volumes: options.expire_volumes,
        plan: None,
    }
}

/// Says what the cluster has recorded for a deploy that it has accepted.
pub(super) fn show(board: &ProgressBoard, stack: &Stack, options: &RecordOptions) {
    let sync_state = stack.git.as_ref().map(|git| &git.state);
    if sync_state.is_some_and(|state| *state != docker_api::object::SyncState::Syncing) {
        board.warn("this stack follows Git, so the next deploy from there will undo your changes");
    }
    if !stack.has_source {
        board.warn("the files weren't stored: the limit is 256 KiB, and 64 MiB for all stacks");
    }
    if options.expires.is_none() {
        warn_of_expiry(board, stack);
    } else {
        show_expiry(board, stack);
    }
}

/// An existing stack only gets its expiry once the deploy has succeeded.
pub(super) async fn show_new_expiry(daemon: &mut Daemon, board: &ProgressBoard, stack: &str) {
    if let Ok(Some(stack)) = find(daemon, stack).await {
        show_expiry(board, &stack);
    }
}

fn show_expiry(board: &ProgressBoard, stack: &Stack) {
    if !stack.expires.is_empty() {
        let what = if stack.removes_volumes { "Expires with its volumes" } else { "Expires" };
        board.done(&format!("stack {}", stack.name), &format!("{what}: {}", stack.expires));
    }
}

/// An expiry that this command didn't ask for is shown even with `--quiet`.
pub(super) fn warn_of_expiry(board: &ProgressBoard, stack: &Stack) {
    let Stack { name, expires, .. } = stack;
    if !expires.is_empty() {
        let what = if stack.removes_volumes { "expires with its volumes" } else { "expires" };
        board.warn(&format!("stack {name} {what}: {expires}; `--expires never` cancels that"));
    }
}

/// Reports the success of a deploy that the leader doesn't supervise, during an upgrade.
///
/// The services are deployed by now, so a failure is only an error if the expiry depends on it.
pub(super) async fn finish(
    daemon: &mut Daemon,
    board: &ProgressBoard,
    stack: &str,
    options: &RecordOptions,
) -> Result<(), CliError> {
    let Some(lifetime @ 1..) = options.expires else {
        if let Err(error) = daemon.execute(Method::POST, &path(stack, "/finish")).await {
            board.warn(&format!("cannot mark the deploy as finished: {}", error.message));
        }
        return Ok(());
    };

    let rest = format!("/finish?lifetime={lifetime}&volumes={}", u8::from(options.expire_volumes));
    let finished = daemon.execute(Method::POST, &path(stack, &rest)).await;
    finished.map_err(|it| it.hint("the expiry may not be set: check `shoal stack ls`"))?;
    show_new_expiry(daemon, board, stack).await;
    Ok(())
}

pub(super) async fn find(daemon: &mut Daemon, stack: &str) -> Result<Option<Stack>, CliError> {
    Ok(list(daemon).await?.into_iter().find(|record| record.name == stack))
}

/// Returns `true` if the stack had a record.
pub(super) async fn remove(daemon: &mut Daemon, stack: &str) -> Result<bool, CliError> {
    if find(daemon, stack).await?.is_none() {
        return Ok(false);
    }
    optional(daemon.execute(Method::DELETE, &path(stack, "")).await).map(|_| true)
}

pub(super) async fn list(daemon: &mut Daemon) -> Result<Vec<Stack>, CliError> {
    daemon.get("/shoal/stacks").await
}

pub(super) async fn files(
    daemon: &mut Daemon,
    stack: &str,
    is_previous: bool,
) -> Result<Option<StackFiles>, CliError> {
    let path = path(stack, if is_previous { "/source?previous=1" } else { "/source" });
    let stored = optional(daemon.get::<StackFiles>(&path).await)?;
    Ok(stored.filter(|stored| !stored.source.files.is_empty()))
}

/// Prints a single file exactly, and several as YAML documents under their names.
pub(super) fn print_files(stored: &StackFiles) -> Result<(), CliError> {
    if !stored.is_finished {
        eprintln!("WARNING: the deploy of these files has failed, or hasn't finished yet");
    }
    if stored.is_modified {
        eprintln!("WARNING: the stack has been changed since these files were deployed");
    }
    if let [only] = &stored.source.files[..] {
        return print(&only.content.0);
    }

    stored.source.files.iter().try_for_each(|file| {
        let text = &file.content.0;
        let note = if file.is_included { " (included)" } else { "" };
        let end = if text.ends_with('\n') { "" } else { "\n" };
        print(&format!("--- # {}{note}\n{text}{end}", printable(&file.name)))
    })
}

pub(super) fn relative_name(project: &Project, path: &str) -> String {
    let prefix = format!("{}/", project.dir.trim_end_matches('/'));
    path.strip_prefix(&prefix).unwrap_or(path).to_owned()
}

pub(super) fn source_of(project: &Project) -> StackSource {
    let inputs = &project.inputs;
    let included = inputs.documents.keys().filter(|path| !project.files.contains(path));
    let files = project.files.iter().chain(included).map(|path| SourceFile {
        name: relative_name(project, path),
        content: RedactedString(inputs.documents.get(path).cloned().unwrap_or_default()),
        is_included: !project.files.contains(path),
    });

    let env_files = inputs.env_files.iter().filter(|(_, exists)| **exists);
    StackSource {
        files: files.collect(),
        directory: project.dir.clone(),
        variables: project.used_variables().into_iter().map(str::to_owned).collect(),
        env_files: env_files.map(|(path, _)| relative_name(project, path)).collect(),
    }
}

/// Leaves out everything that may have been decrypted.
fn inputs_of(project: &Project, fields: &[VariableField]) -> StackInputs {
    // A pipe can't be read a second time.
    let read_secret = |path: &str| {
        let content = is_file(Path::new(path)).then(|| read_file(path))?.ok()??;
        String::from_utf8(content).ok()
    };
    let ReusableInputs { mut variables, mut files } = project.reusable_inputs(&read_secret);
    let decrypted = crate::decryption::decrypted_paths();
    files.retain(|path, _| !decrypted.contains(path));
    if !decrypted.is_empty() {
        // The others come from env files, which can refer to each other's values.
        let outer = process_environment();
        variables.retain(|name, _| outer.contains_key(name) || name == PROFILES_VARIABLE);
    }

    let file =
        |(path, text): (String, String)| (relative_name(project, &path), RedactedString(text));
    StackInputs {
        variables: variables.into_iter().map(|(name, it)| (name, RedactedString(it))).collect(),
        files: files.into_iter().map(file).collect(),
        fields: Some(fields.to_vec()),
    }
}
