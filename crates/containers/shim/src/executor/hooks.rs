//! Runs OCI hooks: host programs that set up a device for a container, or clean up after it.
//!
//! Each hook has a timeout. If one fails before the start, the container does not run.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::sys::memfd::{MFdFlags, memfd_create};

use super::{NOT_STARTED, SpawnError, os_text};
use crate::oci::{Hook, OciConfig};

/// The stages at which hooks run, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HookStage {
    /// Runs in the host's namespaces, once the container's namespaces and mounts exist.
    CreateRuntime,
    /// Runs in the container's namespaces, before the root is switched.
    CreateContainer,
    /// Runs inside the container, just before its process starts.
    StartContainer,
    /// Runs on the host after the process has started.
    PostStart,
    /// Runs on the host after the container has exited.
    PostStop,
}

impl HookStage {
    fn hooks(self, config: &OciConfig) -> Vec<&Hook> {
        let hooks = &config.hooks;
        match self {
            // `prestart` is the old name of this stage, and its hooks run first.
            Self::CreateRuntime => hooks.prestart.iter().chain(&hooks.create_runtime).collect(),
            Self::CreateContainer => hooks.create_container.iter().collect(),
            Self::StartContainer => hooks.start_container.iter().collect(),
            Self::PostStart => hooks.poststart.iter().collect(),
            Self::PostStop => hooks.poststop.iter().collect(),
        }
    }

    /// Returns the container's status as the runtime specification names it.
    const fn status(self) -> &'static str {
        match self {
            Self::CreateRuntime | Self::CreateContainer => "creating",
            Self::StartContainer => "created",
            Self::PostStart => "running",
            Self::PostStop => "stopped",
        }
    }

    pub(super) fn has_any(self, config: &OciConfig) -> bool {
        !self.hooks(config).is_empty()
    }
}

/// Returns the total time that the hooks before the start may take.
pub(super) fn timeout_before_start(config: &OciConfig) -> Duration {
    [HookStage::CreateRuntime, HookStage::CreateContainer, HookStage::StartContainer]
        .into_iter()
        .flat_map(|stage| stage.hooks(config))
        .map(timeout)
        .sum()
}

/// Runs the hooks of one stage in order. `pid` is the container's init process as they see it, or
/// zero if there is none.
pub(crate) fn run(stage: HookStage, config: &OciConfig, pid: i32) -> Result<(), SpawnError> {
    let hooks = stage.hooks(config);
    if hooks.is_empty() {
        return Ok(());
    }
    let state = state(stage, config, pid);
    hooks.into_iter().try_for_each(|hook| run_one(hook, &state))
}

/// Returns the container's state, which a hook reads from its stdin.
fn state(stage: HookStage, config: &OciConfig, pid: i32) -> Vec<u8> {
    // The container's directory is named after its ID.
    let bundle = config.root.path.parent().unwrap_or_else(|| "/".as_ref());
    let id = bundle.file_name().unwrap_or_default();
    let mut state = serde_json::json!({
        "ociVersion": config.oci_version,
        "id": id.to_string_lossy(),
        "status": stage.status(),
        "bundle": bundle,
    });
    if !config.annotations.is_empty() {
        state["annotations"] = serde_json::json!(config.annotations);
    }
    if pid > 0 {
        state["pid"] = pid.into();
    }
    state.to_string().into_bytes()
}

fn run_one(hook: &Hook, state: &[u8]) -> Result<(), SpawnError> {
    let name = hook.path.display();
    let failed = |what: &str| SpawnError::new(NOT_STARTED, format!("hook {name}: {what}"));
    let words = |error: io::Error| failed(&os_text(&error));
    // With in-memory files, a hook that writes a lot or reads nothing can't block us.
    let mut input = memory_file().map_err(words)?;
    input.write_all(state).and_then(|()| input.rewind()).map_err(words)?;
    let mut errors = memory_file().map_err(words)?;
    let mut command = Command::new(&hook.path);
    if let Some((zeroth, rest)) = hook.args.split_first() {
        command.arg0(zeroth).args(rest);
    }
    command.env_clear().envs(hook.env.iter().filter_map(|entry| entry.split_once('=')));
    command.stdin(input).stdout(Stdio::null()).stderr(errors.try_clone().map_err(words)?);
    // SAFETY: the function only makes system calls.
    unsafe { command.pre_exec(super::reset_inherited_state) };
    let mut child = command.spawn().map_err(words)?;
    match wait(&mut child, timeout(hook)).map_err(words)? {
        None => Err(failed(&format!("timed out after {} s", timeout(hook).as_secs()))),
        Some(status) if status.success() => Ok(()),
        Some(status) => {
            let mut output = Vec::new();
            let _ = errors
                .rewind()
                .and_then(|()| errors.take(OUTPUT_BYTES_MAX).read_to_end(&mut output));
            Err(failed(&format!("{status}: {}", String::from_utf8_lossy(&output).trim())))
        }
    }
}

/// Returns `None` if the hook timed out and was killed.
fn wait(child: &mut Child, limit: Duration) -> io::Result<Option<ExitStatus>> {
    let started = Instant::now();
    let mut pause = Duration::from_micros(500);
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if started.elapsed() >= limit {
            child.kill()?;
            child.wait()?;
            return Ok(None);
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(POLL_PERIOD_MAX);
    }
}

fn timeout(hook: &Hook) -> Duration {
    hook.timeout.map_or(DEFAULT_TIMEOUT, |seconds| Duration::from_secs(seconds.into()))
}

fn memory_file() -> io::Result<File> {
    Ok(memfd_create(c"hook", MFdFlags::MFD_CLOEXEC)?.into())
}

/// For hooks without a timeout, which the specification leaves unbounded. Rebuilding a library
/// cache on a slow disk takes seconds.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_PERIOD_MAX: Duration = Duration::from_millis(20);

/// How much of a failed hook's output is reported.
const OUTPUT_BYTES_MAX: u64 = 1_024;
