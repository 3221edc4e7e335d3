//! Runs a private Docker Swarm to compare with.
//!
//! It has its own network namespace, socket, data directory and cgroups, and uses nothing of the
//! machine's own Docker. All of that is removed when it is dropped, even after a failure.

use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, bail};
use integration::{Host, IMAGE, Lab};

use crate::create::{Swarm, poll_until};

/// One manager, with the image loaded.
pub(crate) struct Docker {
    daemon: Child,
    folder: PathBuf,
    /// Dropped last, because it kills and removes whatever is left.
    lab: Lab,
}

impl Docker {
    /// `archives` is where a lab of ours has put the image.
    pub(crate) fn start(archives: &Path) -> Result<Self> {
        for program in ["dockerd", "docker"] {
            if find_program(program).is_none() {
                bail!("{program} is not installed: it is in the package docker.io");
            }
        }
        let lab = Lab::new(1)?;
        let dir = lab.folder().join("docker");
        fs::create_dir_all(&dir)?;
        let daemon = spawn(lab.host(1), &dir).context("cannot start dockerd")?;
        let mut docker = Self { daemon, folder: dir, lab };
        docker.init_swarm(&archives.join("whoami.tar")).map_err(|error| {
            let log = fs::read_to_string(docker.folder.join("log")).unwrap_or_default();
            let last = log.lines().last().unwrap_or_default().to_owned();
            error.context(format!("dockerd's last output: {last}"))
        })?;
        Ok(docker)
    }

    fn init_swarm(&mut self, archive: &Path) -> Result<()> {
        poll_until("a response from dockerd", || {
            if let Some(status) = self.daemon.try_wait()? {
                bail!("dockerd exited with {status}");
            }
            Ok(self.docker(&["version"]).is_ok())
        })?;
        let address = self.lab.host(1).address();
        self.docker(&["swarm", "init", "--advertise-addr", address])?;
        let archive = archive.to_str().context("the directory's name is not UTF-8")?;
        self.docker(&["load", "-q", "-i", archive]).map(drop)
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// The daemon's process, which also serves DNS.
    pub(crate) fn pid(&self) -> Result<u32> {
        let text = fs::read_to_string(self.folder.join("pid"))?;
        text.trim().parse().with_context(|| format!("`{text}` is not a process ID"))
    }

    pub(crate) fn docker(&self, args: &[&str]) -> Result<String> {
        let url = format!("unix://{}", self.folder.join("docker.sock").display());
        let output = Command::new("docker")
            .args(["-H", &url])
            .args(args)
            .env_remove("DOCKER_CONTEXT")
            .stdin(Stdio::null())
            .output()?;
        if !output.status.success() {
            let error = String::from_utf8_lossy(&output.stderr).into_owned();
            bail!("`docker {}`: {}", args.join(" "), error.trim());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

pub(crate) fn find_program(program: &str) -> Option<PathBuf> {
    let paths = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&paths).map(|dir| dir.join(program)).find(|path| path.exists())
}

fn spawn(host: &Host, dir: &Path) -> Result<Child> {
    let log = File::create(dir.join("log"))?;
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/{}", host.namespace())).arg("dockerd");
    add_private_paths(&mut command, dir)?;
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
    Ok(command.spawn()?)
}

/// Adds the options that keep a dockerd in `folder`.
pub(crate) fn add_private_paths(command: &mut Command, dir: &Path) -> Result<()> {
    let config = dir.join("daemon.json");
    // Ignore the machine's /etc/docker/daemon.json.
    fs::write(&config, "{}")?;
    command.arg("--config-file").arg(config);
    command.arg("--data-root").arg(dir.join("data"));
    command.arg("--exec-root").arg(dir.join("exec"));
    command.arg("--pidfile").arg(dir.join("pid"));
    command.arg("--host").arg(format!("unix://{}", dir.join("docker.sock").display()));
    command.arg("--cgroup-parent").arg(cgroup_parent());
    // No firewall rules are needed: the namespace is private and no port is published.
    command.args(["--iptables=false", "--ip6tables=false"]);
    Ok(())
}

pub(crate) fn cgroup_parent() -> String {
    format!("/shoal-bench-{}", std::process::id())
}

impl Swarm for Docker {
    fn create(&self, name: &str, replicas: usize) -> Result<()> {
        let count = replicas.to_string();
        // There is no registry to ask for the image's digest.
        let options = ["service", "create", "--no-resolve-image", "-d", "-q", "--name", name];
        self.docker(&[&options[..], &["--replicas", &count, IMAGE]].concat()).map(drop)
    }

    fn running(&self, name: &str) -> Result<usize> {
        let listed = self.docker(&["service", "ps", "--format", "{{.CurrentState}}", name])?;
        Ok(listed.lines().filter(|line| line.starts_with("Running")).count())
    }

    fn remove(&self, name: &str) -> Result<()> {
        self.docker(&["service", "rm", name])?;
        poll_until("Docker's containers to exit", || Ok(self.docker(&["ps", "-q"])?.is_empty()))
    }
}

impl Drop for Docker {
    fn drop(&mut self) {
        drop(self.docker(&["swarm", "leave", "--force"]));
        // On SIGTERM, dockerd stops its own containerd. The lab kills anything that is left.
        let mut pid = String::new();
        let read = File::open(self.folder.join("pid")).and_then(|mut f| f.read_to_string(&mut pid));
        if read.is_ok() {
            drop(Command::new("kill").arg(pid.trim()).status());
            drop(poll_until("dockerd to exit", || Ok(self.daemon.try_wait()?.is_some())));
        }
        drop(self.daemon.kill());
        drop(self.daemon.wait());
    }
}
