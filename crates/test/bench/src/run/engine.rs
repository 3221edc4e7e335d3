//! Drives the container engines that are compared through one small interface.
//!
//! All of them except runc give a container a writable layer and attach it to their default bridge.

use std::fs::{self, File};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use integration::{Host, program};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::sandbox::Sandbox;
use crate::containers::{BUSYBOX, IMAGE};
use crate::create::poll_until;
use crate::docker::{add_private_paths, cgroup_parent, find_program};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EngineKind {
    Shoal,
    Docker,
    Podman,
    Runc,
    Buildah,
}

impl EngineKind {
    pub(crate) const RUNNERS: [Self; 4] = [Self::Shoal, Self::Docker, Self::Podman, Self::Runc];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Shoal => "shoal",
            Self::Docker => "dockerd",
            Self::Podman => "podman",
            Self::Runc => "runc",
            Self::Buildah => "buildah",
        }
    }
}

pub(crate) struct Engine {
    pub(crate) kind: EngineKind,
    program: PathBuf,
    dir: PathBuf,
    daemon: Option<Child>,
    sandbox: Sandbox,
}

impl Engine {
    /// Returns once it has the image and has run a first container.
    pub(crate) fn start(kind: EngineKind, host: &Host, archive: &Path) -> Result<Self> {
        let program = match kind {
            EngineKind::Shoal => program("shoal", "SHOAL_BIN", false)?.canonicalize()?,
            _ => find_program(kind.name()).context("it is not installed")?,
        };
        let dir = host.data_dir().parent().context("the host has no directory")?.to_owned();
        let mut engine = Self { kind, program, dir, daemon: None, sandbox: Sandbox::new(host)? };
        fs::write(engine.dir.join("containers.conf"), PODMAN_CONFIG)?;
        if kind == EngineKind::Docker {
            engine.link_buildx()?;
        }

        engine.start_daemon()?;
        if kind == EngineKind::Runc {
            engine.create_bundles(&archive.with_file_name("fs"))?;
        } else if kind == EngineKind::Buildah {
            engine.output(
                engine.client().arg("pull").arg(format!("docker-archive:{}", archive.display())),
            )?;
        } else {
            engine.output(engine.client().args(["image", "load", "-q", "-i"]).arg(archive))?;
        }
        if kind != EngineKind::Buildah {
            engine.run_true()?;
        }
        let version = engine.output(engine.sandbox.command(&engine.program).arg("--version"))?;
        println!("engine: {}", version.lines().next().unwrap_or_default());
        Ok(engine)
    }

    /// From version 23, Docker's CLI needs this plugin for BuildKit, and doesn't search `PATH`.
    fn link_buildx(&self) -> Result<()> {
        let Some(buildx) = find_program("docker-buildx") else { return Ok(()) };
        let plugins = self.dir.join("cli-plugins");
        fs::create_dir_all(&plugins)?;
        Ok(std::os::unix::fs::symlink(buildx, plugins.join("docker-buildx"))?)
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.dir.join(if self.kind == EngineKind::Shoal { "run/shoal.sock" } else { "docker.sock" })
    }

    /// Waits until its socket takes connections.
    pub(crate) fn start_daemon(&mut self) -> Result<()> {
        let mut command = self.sandbox.command(&self.program);
        match self.kind {
            EngineKind::Shoal => {
                command.args(["daemon", "--config", "/dev/null"]);
                command.arg("--data-dir").arg(self.dir.join("data"));
                command.arg("--run-dir").arg(self.dir.join("run"));
            }
            EngineKind::Docker => {
                add_private_paths(&mut command, &self.dir)?;
                // Without this option, containers stop with the daemon.
                command.arg("--live-restore");
            }
            EngineKind::Podman | EngineKind::Runc | EngineKind::Buildah => return Ok(()),
        }
        let mut daemon = self.logged(&mut command)?.spawn()?;
        let listens = poll_until("the daemon's socket", || {
            ensure!(daemon.try_wait()?.is_none(), "the daemon exited: {}", self.log_tail());
            Ok(UnixStream::connect(self.socket()).is_ok())
        });
        self.daemon = Some(daemon);
        listens
    }

    /// Returns `false` for an engine that has no daemon.
    pub(crate) fn stop_daemon(&mut self) -> Result<bool> {
        let Some(mut daemon) = self.daemon.take() else { return Ok(false) };
        if daemon.try_wait()?.is_none() {
            kill(Pid::from_raw(daemon.id().try_into()?), Signal::SIGTERM)?;
        }
        poll_until("the daemon to exit", || Ok(daemon.try_wait()?.is_some())).map(|()| true)
    }

    fn client(&self) -> Command {
        let mut command = match self.kind {
            EngineKind::Shoal => Command::new(&self.program),
            EngineKind::Docker => Command::new("docker"),
            EngineKind::Podman | EngineKind::Runc | EngineKind::Buildah => {
                self.sandbox.command(&self.program)
            }
        };
        match self.kind {
            EngineKind::Shoal | EngineKind::Docker => {
                command.env("DOCKER_CONFIG", &self.dir).env_remove("DOCKER_CONTEXT");
                command.arg("-H").arg(format!("unix://{}", self.socket().display()));
            }
            EngineKind::Podman | EngineKind::Buildah => {
                command.env("CONTAINERS_CONF_OVERRIDE", self.dir.join("containers.conf"));
                command.env_remove("CONTAINER_HOST").env_remove("CONTAINER_CONNECTION");
                command.arg("--root").arg(self.dir.join("data"));
            }
            EngineKind::Runc => {}
        }
        command
    }

    /// runc has no images: a bundle for each program.
    fn create_bundles(&self, root: &Path) -> Result<()> {
        for args in [TRUE, SLEEP] {
            let bundle = self.dir.join(args[1]);
            fs::create_dir(&bundle)?;
            self.output(self.client().args(["spec", "--bundle"]).arg(&bundle))?;
            let path = bundle.join("config.json");
            let mut config: Value = serde_json::from_slice(&fs::read(&path)?)?;
            config["process"]["terminal"] = json!(false);
            config["process"]["args"] = json!(args);
            config["root"]["path"] = json!(root);
            fs::write(path, config.to_string())?;
        }
        Ok(())
    }

    /// `mode` is `--rm` or `-d`.
    fn run(&self, mode: &str, number: usize, args: &[&str]) -> Command {
        let mut command = self.client();
        command.arg("run");
        if self.kind == EngineKind::Podman {
            command.args(["--cgroup-parent", &cgroup_parent()]);
        }
        if self.kind == EngineKind::Runc {
            command.args((mode == "-d").then_some(mode));
            command.arg("--bundle").arg(self.dir.join(args[1]));
            command.arg(format!("shoal-bench-{}-{number}", std::process::id()));
        } else {
            command.args([mode, "--pull", "never", IMAGE]).args(args);
        }
        command
    }

    pub(crate) fn run_true(&self) -> Result<()> {
        self.output(&mut self.run("--rm", 0, TRUE)).map(drop)
    }

    pub(crate) fn build(&self, context: &Path) -> Result<()> {
        let mut command = self.client();
        command.env("DOCKER_BUILDKIT", "1").args(["build", "-q", "-t", "built"]);
        if self.kind == EngineKind::Buildah {
            // Its package has no helper for networks.
            command.args([
                "--layers",
                "--pull=never",
                "--network=host",
                "--cgroup-parent",
                &cgroup_parent(),
            ]);
        }
        self.output(command.arg(context)).map(drop)
    }

    pub(crate) fn run_at_once(&self, count: usize) -> Result<()> {
        let spawn = |number| Ok(self.logged(&mut self.run("-d", number, SLEEP))?.spawn()?);
        let mut failed = 0;
        for mut client in (0..count).map(spawn).collect::<Result<Vec<Child>>>()? {
            failed += usize::from(!client.wait()?.success());
        }
        ensure!(failed == 0, "{failed} containers did not start: {}", self.log_tail());
        Ok(())
    }

    pub(crate) fn running(&self) -> Result<Vec<String>> {
        let list = if self.kind == EngineKind::Runc { "list" } else { "ps" };
        Ok(self.output(self.client().args([list, "-q"]))?.lines().map(str::to_owned).collect())
    }

    pub(crate) fn remove_all(&self) -> Result<()> {
        let (words, at_once): (&[&str], _) = match self.kind {
            EngineKind::Shoal | EngineKind::Docker => (&["rm", "-f"], usize::MAX),
            EngineKind::Podman => (&["rm", "-f", "-t", "0"], usize::MAX),
            EngineKind::Runc => (&["delete", "-f"], 1),
            EngineKind::Buildah => (&["rm"], usize::MAX),
        };
        let remove = |ids| self.output(self.client().args(words).args(ids)).map(drop);
        self.running()?.chunks(at_once).try_for_each(remove)
    }

    /// No pipes: a detached container of runc would keep them open.
    fn logged<'a>(&self, command: &'a mut Command) -> Result<&'a mut Command> {
        let log = File::options().create(true).append(true).open(self.dir.join("log"))?;
        Ok(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log))
    }

    fn output(&self, command: &mut Command) -> Result<String> {
        let output = self.logged(command)?.stdout(Stdio::piped()).output()?;
        ensure!(output.status.success(), "{command:?}: {}", self.log_tail());
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn log_tail(&self) -> String {
        let log = fs::read_to_string(self.dir.join("log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(3)..].join("\n")
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        // The lab kills anything that is left.
        drop(self.remove_all());
        drop(self.stop_daemon());
        let own = format!(".*{}\\(/.*\\)?", cgroup_parent());
        let empty_cgroups = ["/sys/fs/cgroup", "-type", "d", "-regex", &own, "-delete"];
        drop(self.output(Command::new("find").args(empty_cgroups)));
    }
}

const TRUE: &[&str] = &[BUSYBOX, "true"];
const SLEEP: &[&str] = &[BUSYBOX, "sleep", "1000"];
/// The sandbox has no systemd, and an unpacked podman has its helpers beside it.
const PODMAN_CONFIG: &str = r#"
[containers]
log_driver = "k8s-file"
default_ulimits = []
[network]
network_backend = "netavark"
network_config_dir = "/run/networks"
firewall_driver = "nftables"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
helper_binaries_dir = ["$BINDIR/../lib/podman", "$BINDIR/../libexec/podman"]
"#;
