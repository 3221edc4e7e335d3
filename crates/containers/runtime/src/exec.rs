//! Runs additional processes in a container, for `docker exec`, and attaches to a container's
//! streams.
//!
//! An exec process inherits the container's configuration unless the request overrides it. It exits
//! with the container, and is forgotten when the container is removed.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clock::now_ms;
use futures::future::BoxFuture;
use interfaces::runtime::{ContainerState, RuntimeError};
use interfaces::runtime_errors::{blocking, invalid, io_failed, refused};
use parking_lot::{Mutex, MutexGuard};
use random::random_name;
use shim::files::{self, StateRecord};
use shim::launch::{LaunchExtras, LaunchRecord};
use shim::oci::{ConsoleSize, OciConfig};
use shim::process::ProcessIdentity;
use shim::proto::{AttachOptions, ShimRequest};
use shim::view::{Access, ViewScope};

use crate::attach::{self, InputWriter, OutputReader};
use crate::container::{Container, Phase};
use crate::copy::find_user;
use crate::record::{ContainerRecord, Owner};
use crate::spec::merge_environment;
use crate::{ContainerRuntime, Inner, capability};

/// A command to run in a running container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecConfig {
    pub args: Vec<String>,
    /// Added to the container's environment.
    pub env: Vec<String>,
    /// If empty, the container's working directory is used.
    pub workdir: String,
    pub user: String,
    pub tty: bool,
    pub stdin: bool,
    /// The client does not want this output.
    pub without_stdout: bool,
    pub without_stderr: bool,
    pub privileged: bool,
    /// Rows and columns of the terminal.
    pub window: Option<(u16, u16)>,
    /// Stored for the API, which handles them. Empty means the default keys.
    pub detach_keys: String,
}

/// The configuration and state of an exec instance.
#[derive(Clone, Debug)]
pub struct ExecInfo {
    pub id: String,
    pub container: String,
    pub config: ExecConfig,
    pub state: ContainerState,
}

#[derive(Debug)]
struct Exec {
    container: Arc<Container>,
    config: ExecConfig,
    /// Set once it has been started.
    process: Option<Arc<Container>>,
}

/// The exec instances created since the daemon started. The oldest are forgotten.
#[derive(Debug, Default)]
pub(crate) struct ExecTable(Mutex<BTreeMap<String, Exec>>);

impl ExecTable {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Exec>> {
        self.0.lock()
    }

    /// Returns the exec instances of this run that have not exited.
    pub(crate) fn ids(&self, container: &Container) -> Vec<String> {
        if !container.phase().is_alive() {
            return Vec::new();
        }
        let is_open = |exec: &Exec| {
            std::ptr::eq(&*exec.container, container)
                && exec.process.as_ref().is_none_or(|process| !process.phase().has_ended())
        };
        self.lock().iter().filter(|(_, exec)| is_open(exec)).map(|(id, _)| id.clone()).collect()
    }

    /// Forgets the exec instances of a removed container.
    pub(crate) fn forget(&self, container: &str) {
        self.lock().retain(|_, exec| exec.container.record.id != container);
    }
}

impl ContainerRuntime {
    /// Creates an exec instance for a running container, and returns its ID.
    pub fn create_exec(&self, container: &str, config: ExecConfig) -> Result<String, RuntimeError> {
        let container = self.container(container)?;
        require_joinable(&container)?;
        if config.args.is_empty() {
            return Err(invalid("Cmd", "No exec command specified"));
        }
        // The ID shares bits with the container's, so any manager can find the node from it.
        let id = match container.record.id.parse::<types::TaskId>() {
            Ok(task) => format!("{:032x}{}", task.0.as_u128(), &random_name()[..32]),
            Err(_) => random_name(),
        };
        let mut execs = self.inner.execs.lock();
        if execs.len() >= EXECS_MAX {
            let is_over =
                |exec: &Exec| exec.process.as_ref().is_some_and(|p| p.phase().has_ended());
            let over: Vec<String> = execs
                .iter()
                .filter(|(_, exec)| is_over(exec))
                .map(|(id, _)| id.clone())
                .take(EXECS_MAX / 10)
                .collect();
            over.iter().for_each(|id| drop(execs.remove(id)));
        }
        if execs.len() >= EXECS_MAX {
            let problem =
                format!("the container already has {EXECS_MAX} unfinished exec instances");
            return Err(refused("cannot run a command in the container", problem));
        }
        execs.insert(id.clone(), Exec { container, config, process: None });
        Ok(id)
    }

    /// Fails if the container does not know the user or group.
    pub fn check_user<'a>(
        &'a self,
        container: &'a str,
        user: &'a str,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move {
            let container = self.container(container)?;
            let this = Arc::clone(&container);
            let scope =
                match blocking("cannot find the user", move || Ok(this.is_in_gvisor())).await? {
                    true => ViewScope::Rootfs,
                    false => ViewScope::Mounts(Access::Read),
                };
            let view = self.open_view(&container, scope).await?;
            let user = user.to_owned();
            blocking("cannot find the user", move || {
                let mounted = view;
                find_user(&mounted.root, &user)
                    .map(drop)
                    .map_err(|error| invalid("user", error.to_string()))
            })
            .await
        })
    }

    pub fn inspect_exec(&self, id: &str) -> Result<ExecInfo, RuntimeError> {
        let execs = self.inner.execs.lock();
        let exec = execs.get(id).ok_or_else(|| no_exec(id))?;
        Ok(ExecInfo {
            id: id.to_owned(),
            container: exec.container.record.id.clone(),
            config: exec.config.clone(),
            state: exec.process.as_ref().map_or(ContainerState::Created, |process| process.state()),
        })
    }

    /// Starts an exec instance, and attaches to its streams if requested. If the command cannot be
    /// executed, it exits with 126 or 127, as in Docker.
    pub fn start_exec<'a>(
        &'a self,
        id: &'a str,
        wanted: Option<AttachOptions>,
    ) -> BoxFuture<'a, Result<Option<(OutputReader, InputWriter)>, RuntimeError>> {
        Box::pin(async move {
            let inner = Arc::clone(&self.inner);
            let name = id.to_owned();
            let process = blocking("cannot prepare the command", move || {
                prepare(&inner, &name, wanted.is_some())
            })
            .await?;
            process.launch(&self.inner.binary, 0).await?;
            let settled = |phase: &Phase| !matches!(phase, Phase::Created | Phase::Starting);
            let phase = tokio::time::timeout(START_TIMEOUT, process.wait_for(settled)).await;
            let phase = phase
                .map_err(|_| refused("cannot start the command", "its shim is not responding"))?;
            tokio::spawn(clean_up(Arc::clone(&process)));
            match phase {
                Phase::Failed { error, .. } => return Err(error),
                Phase::Lost => {
                    return Err(refused(
                        "cannot start the command",
                        "its shim exited unexpectedly",
                    ));
                }
                _ => {}
            }
            match wanted {
                Some(wanted) => attach::attach(&process, wanted).await.map(Some),
                None => Ok(None),
            }
        })
    }

    /// Sets the terminal size that an exec process starts with.
    pub fn set_exec_window(&self, id: &str, rows: u16, columns: u16) {
        if let Some(exec) = self.inner.execs.lock().get_mut(id) {
            exec.config.window = Some((rows, columns));
        }
    }

    /// Resizes the terminal of an exec process.
    pub fn resize_exec<'a>(
        &'a self,
        id: &'a str,
        rows: u16,
        columns: u16,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move {
            let process =
                self.inner.execs.lock().get(id).ok_or_else(|| no_exec(id))?.process.clone();
            if let Some(process) = process {
                process.request(ShimRequest::Resize { rows, columns }).await;
            }
            Ok(())
        })
    }

    /// Attaches to the container's main process.
    pub fn attach<'a>(
        &'a self,
        id: &'a str,
        wanted: AttachOptions,
    ) -> BoxFuture<'a, Result<(OutputReader, InputWriter), RuntimeError>> {
        Box::pin(async move { attach::attach(&self.container(id)?, wanted).await })
    }

    pub fn resize<'a>(
        &'a self,
        id: &'a str,
        rows: u16,
        columns: u16,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move {
            self.container(id)?.request(ShimRequest::Resize { rows, columns }).await;
            Ok(())
        })
    }
}

/// Returns the PID of a container in which a process can be started now.
fn require_joinable(container: &Container) -> Result<u32, RuntimeError> {
    let step = "cannot run a command in the container";
    if container.is_paused() {
        return Err(refused(step, format!("container {} is paused", container.name())));
    }
    container.require_running(step)
}

fn no_exec(id: &str) -> RuntimeError {
    RuntimeError::NoExec { id: id.to_owned() }
}

/// Writes the files that the shim needs. The process can then be launched like a container.
fn prepare(inner: &Arc<Inner>, id: &str, attached: bool) -> Result<Arc<Container>, RuntimeError> {
    let mut execs = inner.execs.lock();
    let exec = execs.get_mut(id).ok_or_else(|| no_exec(id))?;
    if exec.process.is_some() {
        return Err(refused(
            "cannot start the command",
            format!("exec command {id} has already run"),
        ));
    }
    let container = &exec.container;
    let record = ContainerRecord {
        id: id.to_owned(),
        // This cgroup doesn't exist, so cleaning up the exec kills nothing in the container.
        cgroup: container.record.cgroup.join("no-group-of-its-own"),
        boot_id: inner.boot_id.clone(),
        created_at_ms: now_ms(),
        tty: exec.config.tty,
        // Like a task, it runs once and takes input from one client.
        owner: Owner::Task,
        ..container.record.clone()
    };
    let process = container.for_exec(inner, record);
    let dir = &process.dir;
    let run_dir = &process.run_dir;
    let read = |name: &str| {
        let path = container.dir.join(name);
        fs::read(&path).map_err(io_failed("cannot read the container's files", &path))
    };
    let wrong =
        |error: serde_json::Error| refused("cannot read the container's files", error.to_string());
    let config: OciConfig = serde_json::from_slice(&read(files::CONFIG)?).map_err(wrong)?;
    let whole: LaunchRecord = serde_json::from_slice(&read(files::LAUNCH)?).map_err(wrong)?;
    let launch = launch(container, &exec.config, &config, whole, run_dir.clone(), attached)?;
    let config = exec_spec(config, &exec.config)?;
    let written = || -> std::io::Result<()> {
        fs::create_dir_all(dir)?;
        fs::create_dir_all(run_dir)?;
        fs::write(dir.join(files::SPEC), serde_json::to_vec(&config)?)?;
        fs::write(dir.join(files::LAUNCH), serde_json::to_vec(&launch)?)
    };
    written().map_err(io_failed("cannot prepare the command", dir))?;
    Ok(Arc::clone(exec.process.insert(Arc::new(process))))
}

fn launch(
    container: &Container,
    wanted: &ExecConfig,
    config: &OciConfig,
    whole: LaunchRecord,
    run_dir: PathBuf,
    attached: bool,
) -> Result<LaunchRecord, RuntimeError> {
    let pid = require_joinable(container)?;
    let state = safefs::read_record::<StateRecord>(&container.run_dir.join(files::STATE));
    let first = match state {
        Ok(Some(state)) if state.container.pid == pid => state.container,
        _ => ProcessIdentity::observe(pid)
            .map_err(io_failed("cannot find the container's main process", &container.run_dir))?,
    };
    let user = &config.process.user;
    let (user, groups) = match wanted.user.as_str() {
        "" => {
            let groups = user.additional_gids.iter().map(ToString::to_string).collect();
            (format!("{}:{}", user.uid, user.gid), groups)
        }
        // As in Docker, the container's `--group-add` applies to every user.
        other => (other.to_owned(), whole.groups.clone()),
    };

    // A variable that the client sets takes precedence over a secret.
    let mut secret_env = whole.more.secret_env.clone();
    secret_env.retain(|(name, _)| {
        wanted.env.iter().all(|it| it.split('=').next() != Some(name.as_str()))
    });

    Ok(LaunchRecord {
        run_dir,
        user,
        groups,
        layers: Vec::new(),
        directories: Vec::new(),
        log_files: 0,
        more: LaunchExtras {
            stdin: wanted.stdin,
            join: Some(first),
            hold: attached,
            secret_env,
            volatile: true,
            shims_group: whole.more.shims_group.clone(),
            runtime: whole.more.runtime.clone(),
            ..LaunchExtras::default()
        },
        ..whole
    })
}

/// Returns the container's configuration with the exec command in place of its own.
fn exec_spec(mut config: OciConfig, wanted: &ExecConfig) -> Result<OciConfig, RuntimeError> {
    if wanted.privileged && config.linux.first_id().is_some() {
        return Err(invalid("--privileged", "not possible in a container with a user namespace"));
    }

    let process = &mut config.process;
    process.args.clone_from(&wanted.args);
    let term = wanted.tty.then(|| "TERM=xterm".to_owned());
    let mut own = std::mem::take(&mut process.env);
    if process.terminal {
        // The container's terminal says nothing about this command's.
        own.retain(|entry| entry != "TERM=xterm");
    }
    // HOME must be the home directory of the exec's user.
    let own = own.into_iter().filter(|entry| wanted.user.is_empty() || !entry.starts_with("HOME="));
    process.env = merge_environment(term.into_iter().chain(own).chain(wanted.env.iter().cloned()));
    if !wanted.workdir.is_empty() {
        process.cwd = PathBuf::from(&wanted.workdir);
        if !process.cwd.is_absolute() {
            return Err(invalid("WorkingDir", format!("{} is not absolute", wanted.workdir)));
        }
    }
    process.terminal = wanted.tty;
    process.console_size =
        wanted.window.map(|(rows, columns)| ConsoleSize { height: rows, width: columns });
    if wanted.privileged {
        let all = capability::resolve(&["ALL".into()], &[]);
        process.capabilities = Some(capability::to_oci_sets(all.unwrap_or_default()));
    }
    Ok(config)
}

/// Removes the files of an exec process after it has exited.
async fn clean_up(process: Arc<Container>) {
    process.wait_for(Phase::has_ended).await;
    let removed = blocking("cannot clean up after an exec", move || {
        let _ = process.wait_for_shim(SHIM_EXIT_TIMEOUT);
        let _ = safefs::remove(&process.dir);
        let _ = safefs::remove(&process.run_dir);
        Ok(())
    });
    let _ = removed.await;
}

/// From spawning the shim until the command has been executed.
const START_TIMEOUT: Duration = Duration::from_secs(50);
const SHIM_EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// How many exec instances a node remembers.
const EXECS_MAX: usize = 10_000;
